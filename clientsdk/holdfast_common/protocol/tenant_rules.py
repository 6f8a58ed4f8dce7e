"""The rules for a tenant's settings, which the meta machine, routers and ``holdfast tenant apply`` share.

The meta machine stores the messages of the ``check_`` functions. Changing one, or what it accepts, needs a new level.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final

from msgspec.structs import asdict

from .errors import InvalidArgument
from .limits import (
    METADATA_BYTES_MAX,
    PLAN_BYTES_MAX,
    QUOTA_MAX,
    TENANT_ID_CHARS_MAX,
    TTL_MS_MAX,
    TTL_MS_MIN,
    WAITERS_PER_LOCK_MAX,
    WEIGHT_MAX,
)
from .names import has_control_character
from .redact import quoted
from .tenants import PLANS, Plan, Quotas

ID_PATTERN: Final = re.compile(r"[a-z0-9][a-z0-9-]*")
DISPLAY_LABEL: Final = "a tenant's display name"
BURST_PER_RATE: Final = 2
"""The ratio of burst to rate in every plan."""
QUOTA_RANGES: Final[dict[str, tuple[int, int]]] = {
    "rate": (1, QUOTA_MAX),
    "burst": (1, QUOTA_MAX),
    "in_flight": (1, QUOTA_MAX),
    "held": (0, QUOTA_MAX),
    "sessions": (0, QUOTA_MAX),
    "waiters": (0, QUOTA_MAX),
    "waiters_per_lock": (0, WAITERS_PER_LOCK_MAX),
    "ttl_ms": (TTL_MS_MIN, TTL_MS_MAX),
    "metadata_bytes": (0, METADATA_BYTES_MAX),
}


def check_tenant_id(text: str) -> None:
    """Raise :class:`InvalidArgument` if the tenant id is invalid."""
    if len(text) > TENANT_ID_CHARS_MAX or ID_PATTERN.fullmatch(text) is None:
        raise InvalidArgument(f"a tenant's id is 1 to {TENANT_ID_CHARS_MAX} of a-z, 0-9 and hyphen, a hyphen not first")


def check_label(label: str, text: str, bytes_max: int) -> None:
    """Raise :class:`InvalidArgument` unless the text is a valid label from level 5 on."""
    if (size := len(text.encode())) > bytes_max:
        raise InvalidArgument(f"{label} must have at most {bytes_max} bytes as UTF-8, got {size}")
    if has_control_character(text):
        raise InvalidArgument(f"{label} must not contain control characters")


def check_weight(weight: int) -> None:
    if not 1 <= weight <= WEIGHT_MAX:
        raise InvalidArgument(f"a weight is 1 to {WEIGHT_MAX}, not {weight}")


def check_quota(name: str, value: int) -> None:
    low, high = QUOTA_RANGES[name]
    if not low <= value <= high:
        raise InvalidArgument(f"quota {name} is {low} to {high}, not {value}")


def check_quotas(quotas: Quotas) -> None:
    for name in QUOTA_RANGES:
        check_quota(name, getattr(quotas, name))


def find_plan(name: str, plans: Mapping[str, Plan] = PLANS) -> Plan:
    if name not in plans:
        raise InvalidArgument(
            f"there is no plan {name!r}: plans are {', '.join(plans)}. To use a plan of your own, define it as "
            "[plans.NAME] in the file for 'holdfast tenant apply', and set the tenant's plan in that file"
        )
    return plans[name]


def check_plan_name(name: str) -> None:
    if len(name) > PLAN_BYTES_MAX or ID_PATTERN.fullmatch(name) is None:
        raise InvalidArgument(
            f"a plan's name must be 1 to {PLAN_BYTES_MAX} of a-z, 0-9 and hyphens, got {quoted(name)}"
        )


def apply_plan(name: str, weight: int | None, quotas: Mapping[str, int]) -> tuple[int, dict[str, int]]:
    """Return the weight and all quotas of a plan, except where others are given.

    The cluster stores only the name of an operator's own plan, so all values must be given with such a name.
    """
    if weight is not None and quotas.keys() >= QUOTA_RANGES.keys():
        check_plan_name(name)
        return weight, dict(quotas)
    plan = find_plan(name)
    return plan.weight if weight is None else weight, asdict(plan.quotas) | with_burst(quotas)


def with_burst(quotas: Mapping[str, int]) -> dict[str, int]:
    """Add the default burst to quotas that have a rate but no burst."""
    if "rate" not in quotas or "burst" in quotas:
        return dict(quotas)
    return {**quotas, "burst": min(BURST_PER_RATE * quotas["rate"], QUOTA_MAX)}


def is_default_burst(burst: int, rate: int, plan: str) -> bool:
    """Return whether a tenant's burst is the default for its rate or, as earlier releases stored it, for its plan."""
    return burst == BURST_PER_RATE * rate or (plan in PLANS and burst == PLANS[plan].quotas.burst)
