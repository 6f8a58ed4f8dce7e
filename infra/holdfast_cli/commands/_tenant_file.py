"""Reads the file of ``holdfast tenant apply``, and checks all that can be checked without a cluster."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final

from msgspec.structs import asdict

from holdfast_common.protocol.admin.requests import SetTenant
from holdfast_common.protocol.admin.validation import normalize_pool_name, normalize_request, suggesting_tenant_id
from holdfast_common.protocol.errors import InvalidArgument, NotFound
from holdfast_common.protocol.limits import DISPLAY_BYTES_MAX
from holdfast_common.protocol.redact import quoted
from holdfast_common.protocol.tenant_rules import (
    DISPLAY_LABEL,
    QUOTA_RANGES,
    apply_plan,
    check_label,
    check_plan_name,
    check_quota,
    check_tenant_id,
    check_weight,
    find_plan,
    with_burst,
)
from holdfast_common.protocol.tenants import DEFAULT_PLAN, PLANS, Plan, Quotas
from holdfast_common.protocol.text.toml import suggest_name

_EXAMPLES: Final = {
    "tenants": "write each tenant as a table, such as [tenants.shop]",
    "plans": "write each plan as a table, such as [plans.gold]",
}
"""The advice for each section of the file."""
_PLAN_FIELDS: Final = ("base", "weight", "quotas")
_FIELDS: Final = ("display", "plan", "weight", "quotas")
"""The fields that messages list. ``pool`` is left out, because most clusters have only one."""
_NOT_IN_THE_FILE: Final = {
    **dict.fromkeys(
        ("key", "keys", "api_key", "api_keys"), "create API keys with 'holdfast key create' and its option --tenant"
    ),
    **dict.fromkeys(("state", "suspended"), "use 'holdfast tenant suspend' or 'holdfast tenant resume'"),
    **dict.fromkeys(("id", "tenant"), "the id is the name of the table"),
    **dict.fromkeys(("number", "version", "created_ms", "changed_ms"), "the cluster sets it"),
    "name": "the human-readable name is called display",
}


@dataclass(slots=True)
class Entry:
    """The settings of one tenant, or of one plan, whose ``plan`` is its base. Those that the file omits are None."""

    id: str
    display: str | None = None
    plan: str | None = None
    weight: int | None = None
    pool: str | None = None
    quotas: dict[str, int] = field(default_factory=dict)
    own_plan: Plan | None = None
    """The values of ``plan``, if the file defines it."""

    def limits(self) -> tuple[int | None, dict[str, int]]:
        """Return the weight and quotas to send. They include those of the file's own plan, which routers lack."""
        if self.own_plan is None:
            return self.weight, self.quotas
        return self.weight or self.own_plan.weight, asdict(self.own_plan.quotas) | with_burst(self.quotas)


def quota_name(text: str) -> str:
    """Return the name of a quota in its normal form."""
    return text.strip().lower().replace("-", "_")


class TenantFile:
    """The entries of a file, without their invalid fields, and a message for each error."""

    def __init__(self, document: dict[str, Any]) -> None:
        self.entries: dict[str, Entry] = {}
        self.errors: list[str] = []
        self._plans = dict(PLANS)
        for name, tables in document.items():
            if name not in _EXAMPLES:
                advice = _EXAMPLES["plans" if name.lower().startswith("plan") else "tenants"]
                self.errors.append(f"{quoted(name)} is outside [tenants]: {advice}")
            elif not isinstance(tables, dict):
                self.errors.append(f"{name} must be a table, got {_describe(tables)}: {_EXAMPLES[name]}")
        for section, read in (("plans", self._read_plan), ("tenants", self._read_entry)):
            if isinstance(tables := document.get(section), dict):
                for name, table in tables.items():
                    read(name, table)

    def reject(self, name: str, reason: object, section: str = "tenants") -> None:
        self.errors.append(f"{section.removesuffix('s')} {quoted(name)}: {reason}")

    def _read_plan(self, name: str, table: object) -> None:
        """Add a plan even if some of its fields are invalid, so that its tenants cause no further errors."""
        entry = Entry(name)
        is_named = self._attempt("plans", name, partial(_set_plan_name, entry, self._plans))
        self._read_fields("plans", name, table, entry, _set_plan_field)
        if is_named:
            weight, quotas = apply_plan(entry.plan or DEFAULT_PLAN, entry.weight, entry.quotas)
            self._plans[entry.id] = Plan(weight=weight, quotas=Quotas(**quotas))

    def _read_entry(self, tenant: str, table: object) -> None:
        entry = Entry(tenant)
        is_named = isinstance(table, dict) and self._attempt("tenants", tenant, partial(_set_id, entry))
        if is_named and self.entries.setdefault(entry.id, entry) is not entry:
            self.reject(tenant, f"the file has {entry.id} twice: merge the two entries")
        self._read_fields("tenants", tenant, table, entry, partial(_set_field, self._plans))

    def _read_fields(
        self, section: str, title: str, table: object, entry: Entry, set_field: Callable[[Entry, str, Any], None]
    ) -> None:
        if not isinstance(table, dict):
            self.reject(title, f"the entry must be a table, got {_describe(table)}: {_EXAMPLES[section]}", section)
            return
        for name, value in table.items():
            if name == "quotas" and isinstance(value, dict):
                for quota, limit in value.items():
                    self._attempt(section, title, partial(_set_quota, section, entry, quota, limit))
            else:
                self._attempt(section, title, partial(set_field, entry, name, value))

    def _attempt(self, section: str, title: str, step: Callable[[], None]) -> bool:
        try:
            step()
        except (InvalidArgument, NotFound) as error:
            self.reject(title, error, section)
            return False
        return True


def _normalized(tenant: str = "any", **fields: Any) -> SetTenant:
    """Clean and check fields as the admin client does for ``tenant set``."""
    request = normalize_request(SetTenant(tenant, **fields))
    assert isinstance(request, SetTenant)
    return request


def _set_id(entry: Entry) -> None:
    entry.id = _normalized(entry.id).tenant
    with suggesting_tenant_id(entry.id):
        check_tenant_id(entry.id)


def _plan_name(name: str, value: Any) -> str:
    return _normalized(plan=_typed(name, value, str)).plan or ""


def _set_plan_name(entry: Entry, plans: dict[str, Plan]) -> None:
    entry.id = _plan_name("name", entry.id)
    check_plan_name(entry.id)
    if entry.id in PLANS:
        raise InvalidArgument(f'a built-in plan cannot be changed: choose another name, and add base = "{entry.id}"')
    if entry.id in plans:
        raise InvalidArgument(f"the file has {entry.id} twice: merge the two entries")


def _set_plan_field(entry: Entry, name: str, value: Any) -> None:
    if name == "base":
        if (base := _plan_name(name, value)) not in PLANS:
            raise InvalidArgument(f"base must be one of {', '.join(PLANS)}, got {quoted(value)}")
        entry.plan = base
    elif name in _PLAN_FIELDS:
        _set_field(PLANS, entry, name, value)
    else:
        raise InvalidArgument(_suggest_field(name, _PLAN_FIELDS))


def _set_field(plans: dict[str, Plan], entry: Entry, name: str, value: Any) -> None:
    if name == "display":
        _normalized(display=_typed(name, value, str))
        check_label(DISPLAY_LABEL, value, DISPLAY_BYTES_MAX)
        entry.display = value or entry.id
    elif name == "plan":
        plan = find_plan(plan_name := _plan_name(name, value), plans)
        entry.plan, entry.own_plan = plan_name, None if plan_name in PLANS else plan
    elif name == "weight":
        check_weight(_typed(name, value, int))
        entry.weight = value
    elif name == "pool":
        entry.pool = normalize_pool_name(_typed(name, value, str))
    elif name == "quotas":
        raise InvalidArgument(f"quotas must be a table such as {{ held = 5000 }}, got {_describe(value)}")
    else:
        raise InvalidArgument(_explain_unknown_field(entry.id, name, value))


def _set_quota(section: str, entry: Entry, text: str, value: Any) -> None:
    name = quota_name(text)
    if name in (_PLAN_FIELDS if section == "plans" else (*_FIELDS, "pool")):
        raise InvalidArgument(f"{name} is not a quota: move it directly below [{section}.{entry.id}]")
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
    return _suggest_field(text, _FIELDS, "pool")


def _suggest_field(text: str, fields: tuple[str, ...], *unlisted: str) -> str:
    name = quota_name(text)
    hint = suggest_name(
        name, [*fields, *unlisted, *QUOTA_RANGES], lambda known: f"quotas.{known}" if known in QUOTA_RANGES else known
    )
    return f"there is no field {quoted(text)}{hint if hint.endswith('?') else suggest_name(name, fields)}"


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
