"""The usage reports about tenants and keys that servers exchange from level 4 on."""

from __future__ import annotations

from typing import Annotated, Final

from msgspec import Meta, Struct

from .frames import Totals, decoder
from .limits import CALLER_CHARS_MAX, TOKEN_MAX

REPORT_EVERY_MS: Final = 5_000
KEYS_PER_REPORT_MAX: Final = 500
ADDRESSES_MAX: Final = 8
"""The number of recent client addresses that are kept for each key."""
REVOKED_KEYS_MAX: Final = 8
"""The number of revoked keys per tenant whose usage is kept. The most recently used ones are kept."""
REPORTERS_MAX: Final = 1024
"""The maximum number of routers for which the meta group remembers the last usage report."""
TENANTS_PER_READ_MAX: Final = 100

ROUTER_REFUSALS: Final = ("rate", "in_flight", "administration", "overloaded", "forbidden")
GROUP_REFUSALS: Final = ("held", "waiters", "sessions", "waiters_per_lock", "ttl_ms", "metadata_bytes")
COUNTED: Final = ("reads", "writes", "administration", *ROUTER_REFUSALS)
"""The meaning of each position in ``Counts``: first the admitted requests, then the rejected ones."""

_Count = Annotated[int, Meta(ge=0, le=TOKEN_MAX)]
_Text = Annotated[str, Meta(max_length=CALLER_CHARS_MAX)]
Counts = Annotated[tuple[_Count, ...], Meta(min_length=len(COUNTED), max_length=len(COUNTED))]
NO_COUNTS: Final = (0,) * len(COUNTED)


class KeyCounts(Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    key: _Text
    counts: Counts
    addresses: Annotated[dict[_Text, _Count], Meta(min_length=1, max_length=ADDRESSES_MAX)]
    """The time at which each address was last seen, in Unix milliseconds by a router's clock."""

    @property
    def last_used_ms(self) -> int:
        return max(self.addresses.values())


class TenantReport(Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    tenant: int
    rate: _Count
    """The recent operations per second through this router."""
    keys: list[KeyCounts]
    """The counts of each key since the router's last report."""


class RouterReport(Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """The payload of METER. A router resends a report unchanged until it gets a response, then increments ``seq``."""

    router: _Text
    """An id of the router process, which changes with every restart."""
    seq: _Count
    tenants: list[TenantReport]


WITH_KEYS: Final = 1
"""A flag in the lease column of a USAGE read in the meta group: fill in ``Reported.keys``."""


class Reported(Struct, array_like=True, frozen=True):
    """The result of USAGE in the meta group: the sum of all routers' reports about a tenant."""

    counts: Counts
    rate: int
    keys: list[KeyCounts]


class GroupUsage(Struct, array_like=True, frozen=True):
    """The result of USAGE in a lock group."""

    totals: Totals
    used: tuple[int, int, int]
    """The current numbers of held locks, waiters and sessions."""


decode_router_report = decoder(RouterReport)
