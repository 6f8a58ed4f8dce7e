"""What tenants and their keys have used, as servers tell each other. From level 4 on."""

from __future__ import annotations

from typing import Annotated, Final

from msgspec import Meta, Struct

from .frames import Totals, decoder
from .limits import CALLER_CHARS_MAX, TOKEN_MAX

REPORT_EVERY_MS: Final = 5_000
KEYS_PER_REPORT_MAX: Final = 500
ADDRESSES_MAX: Final = 8
"""The latest addresses of a key that are kept."""
REVOKED_KEYS_MAX: Final = 8
"""Revoked keys of a tenant whose use is kept: those that were used last."""
REPORTERS_MAX: Final = 1024
"""Routers whose last report the meta group remembers."""
TENANTS_PER_READ_MAX: Final = 100

ROUTER_REFUSALS: Final = ("rate", "in_flight", "administration", "overloaded", "forbidden")
GROUP_REFUSALS: Final = ("held", "waiters", "sessions", "waiters_per_lock", "ttl_ms", "metadata_bytes")
COUNTED: Final = ("reads", "writes", "administration", *ROUTER_REFUSALS)
"""The positions of ``Counts``: what was admitted, then what was refused."""

_Count = Annotated[int, Meta(ge=0, le=TOKEN_MAX)]
_Text = Annotated[str, Meta(max_length=CALLER_CHARS_MAX)]
Counts = Annotated[tuple[_Count, ...], Meta(min_length=len(COUNTED), max_length=len(COUNTED))]
NO_COUNTS: Final = (0,) * len(COUNTED)


class KeyCounts(Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    key: _Text
    counts: Counts
    addresses: Annotated[dict[_Text, _Count], Meta(min_length=1, max_length=ADDRESSES_MAX)]
    """When each was last seen, in Unix milliseconds by a router's clock."""

    @property
    def last_used_ms(self) -> int:
        return max(self.addresses.values())


class TenantReport(Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    tenant: int
    rate: _Count
    """Operations per second through this router, lately."""
    keys: list[KeyCounts]
    """Since the router's last report."""


class RouterReport(Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """With METER. A router repeats a report unchanged until it is answered, and only then sends the next ``seq``."""

    router: _Text
    """Differs with every start."""
    seq: _Count
    tenants: list[TenantReport]


WITH_KEYS: Final = 1
"""As the lease of a USAGE in the meta group: fill ``Reported.keys``."""


class Reported(Struct, array_like=True, frozen=True):
    """Detail of USAGE in the meta group: the sum of all routers' reports about a tenant."""

    counts: Counts
    rate: int
    keys: list[KeyCounts]


class GroupUsage(Struct, array_like=True, frozen=True):
    """Detail of USAGE in a group of locks."""

    totals: Totals
    used: tuple[int, int, int]
    """Locks held, acquires that wait, sessions."""


decode_router_report = decoder(RouterReport)
