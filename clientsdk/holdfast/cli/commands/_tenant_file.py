"""Reads the file of ``holdfast tenant apply``, and checks all that can be checked without a cluster."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final

from holdfast.protocol._tenant_rules import (
    DISPLAY_LABEL,
    QUOTA_RANGES,
    check_label,
    check_quota,
    check_tenant_id,
    check_weight,
    find_plan,
)
from holdfast.protocol.admin.requests import SetTenant
from holdfast.protocol.admin.validation import normalize_pool_name, normalize_request
from holdfast.protocol.errors import InvalidArgument, NotFound
from holdfast.protocol.limits import DISPLAY_BYTES_MAX
from holdfast.protocol.redact import quoted
from holdfast.protocol.text._toml import suggest_name

_EXAMPLE: Final = "write each tenant as a table, such as [tenants.shop]"
_FIELDS: Final = ("display", "plan", "weight", "quotas")
"""The fields that messages list. ``pool`` is left out, because most clusters have only one."""
_NOT_IN_THE_FILE: Final = {
    **dict.fromkeys(("key", "keys", "api_key", "api_keys"), "create API keys with 'holdfast key create'"),
    **dict.fromkeys(("state", "suspended"), "use 'holdfast tenant suspend' or 'holdfast tenant resume'"),
    **dict.fromkeys(("id", "tenant"), "the id is the name of the table"),
    **dict.fromkeys(("number", "version", "created_ms", "changed_ms"), "the cluster sets it"),
    "name": "the human-readable name is called display",
}


@dataclass(slots=True)
class Entry:
    """The settings of one tenant. Those that the file omits are None."""

    id: str
    display: str | None = None
    plan: str | None = None
    weight: int | None = None
    pool: str | None = None
    quotas: dict[str, int] = field(default_factory=dict)


def quota_name(text: str) -> str:
    """Return the name of a quota in its normal form."""
    return text.strip().lower().replace("-", "_")


class TenantFile:
    """The entries of a file, without their invalid fields, and a message for each error."""

    def __init__(self, document: dict[str, Any]) -> None:
        self.entries: dict[str, Entry] = {}
        self.errors: list[str] = []
        for name, tables in document.items():
            if name != "tenants":
                self.errors.append(f"{quoted(name)} is outside [tenants]: {_EXAMPLE}")
            elif not isinstance(tables, dict):
                self.errors.append(f"tenants must be a table, got {_describe(tables)}: {_EXAMPLE}")
            else:
                for tenant, table in tables.items():
                    self._read_entry(tenant, table)

    def reject(self, tenant: str, reason: object) -> None:
        self.errors.append(f"tenant {quoted(tenant)}: {reason}")

    def _read_entry(self, tenant: str, table: object) -> None:
        if not isinstance(table, dict):
            self.reject(tenant, f"the entry must be a table, got {_describe(table)}: {_EXAMPLE}")
            return
        entry = Entry(tenant)
        if self._attempt(tenant, partial(_set_id, entry)) and self.entries.setdefault(entry.id, entry) is not entry:
            self.reject(tenant, f"the file has {entry.id} twice: merge the two entries")
        for name, value in table.items():
            if name == "quotas" and isinstance(value, dict):
                for quota, limit in value.items():
                    self._attempt(tenant, partial(_set_quota, entry, quota, limit))
            else:
                self._attempt(tenant, partial(_set_field, entry, name, value))

    def _attempt(self, tenant: str, step: Callable[[], None]) -> bool:
        try:
            step()
        except (InvalidArgument, NotFound) as error:
            self.reject(tenant, error)
            return False
        return True


def _normalized(tenant: str = "any", **fields: Any) -> SetTenant:
    """Clean and check fields as the admin client does for ``tenant set``."""
    request = normalize_request(SetTenant(tenant, **fields))
    assert isinstance(request, SetTenant)
    return request


def _set_id(entry: Entry) -> None:
    entry.id = _normalized(entry.id).tenant
    check_tenant_id(entry.id)


def _set_field(entry: Entry, name: str, value: Any) -> None:
    if name == "display":
        _normalized(display=_typed(name, value, str))
        check_label(DISPLAY_LABEL, value, DISPLAY_BYTES_MAX)
        entry.display = value or entry.id
    elif name == "plan":
        plan = _normalized(plan=_typed(name, value, str)).plan or ""
        find_plan(plan)
        entry.plan = plan
    elif name == "weight":
        check_weight(_typed(name, value, int))
        entry.weight = value
    elif name == "pool":
        entry.pool = normalize_pool_name(_typed(name, value, str))
    elif name == "quotas":
        raise InvalidArgument(f"quotas must be a table such as {{ held = 5000 }}, got {_describe(value)}")
    else:
        raise InvalidArgument(_explain_unknown_field(entry.id, name, value))


def _set_quota(entry: Entry, text: str, value: Any) -> None:
    name = quota_name(text)
    if name in (*_FIELDS, "pool"):
        raise InvalidArgument(f"{name} is not a quota: move it directly below [tenants.{entry.id}]")
    if name not in QUOTA_RANGES:
        raise InvalidArgument(f"there is no quota {quoted(text)}{suggest_name(name, QUOTA_RANGES)}")
    if name in entry.quotas:
        raise InvalidArgument(f"quota {name} is given twice: remove one")
    check_quota(name, _typed(f"quota {name}", value, int))
    entry.quotas[name] = value


def _explain_unknown_field(tenant: str, text: str, value: object) -> str:
    name = quota_name(text)
    if name in _NOT_IN_THE_FILE:
        return f"{text} does not belong in the file: {_NOT_IN_THE_FILE[name]}"
    if isinstance(value, dict) and not suggest_name(name, ["quotas"]).endswith("?"):
        # TOML reads [tenants.shop.eu] as a table inside that of the tenant shop.
        return f"an id must not contain dots, got {quoted(f'{tenant}.{text}')}: use a hyphen instead"
    hint = suggest_name(
        name, [*_FIELDS, "pool", *QUOTA_RANGES], lambda known: f"quotas.{known}" if known in QUOTA_RANGES else known
    )
    return f"there is no field {quoted(text)}{hint if hint.endswith('?') else suggest_name(name, _FIELDS)}"


def _typed(name: str, value: Any, kind: type[str | int]) -> Any:
    if type(value) is not kind:
        expected = "a quoted string" if kind is str else "an integer without quotes"
        raise InvalidArgument(f"{name} must be {expected}, got {_describe(value)}")
    return value


def _describe(value: object) -> str:
    """Show a value as the file has it."""
    if isinstance(value, dict | list):
        return "a table" if isinstance(value, dict) else "a list"
    return quoted(value) if isinstance(value, str) else str(value).lower()
