"""The usage readings. They are stored by position, so later releases may only append fields with defaults."""

from __future__ import annotations

from typing import Annotated, Final

from msgspec import Meta, Struct

from holdfast_common.protocol.frames import decoder
from holdfast_common.protocol.history import Count

HOUR_MS: Final = 3_600_000
DAY_MS: Final = 24 * HOUR_MS


class Reading(Struct, array_like=True, frozen=True, gc=False):
    """A tenant's replicated totals at one time."""

    at_ms: Count
    restored_ms: Count
    """The time of the restore that formed the cluster, or 0. It distinguishes the clusters that share a history."""
    counts: Annotated[tuple[Count, ...], Meta(min_length=4, max_length=4)]
    """``lock_ms``, ``grants``, ``writes`` and ``reads``."""
    tenant: str = ""
    pool: Count = 0
    is_partial: bool = False
    """Whether a router had not reported."""
    is_last: bool = False
    """Whether ``tenant delete`` took the reading."""
    display: str = ""
    """The tenant's name. It is stored only with the last reading."""


class Midnight(Struct, array_like=True, frozen=True, gc=False):
    """The end of a day's first reading of a pool. A tenant for which none was stored had not changed since its last."""

    at_ms: Count
    restored_ms: Count
    is_partial: bool = False


decode_reading = decoder(Reading)
decode_midnight = decoder(Midnight)


def start_of_day(at_ms: int) -> int:
    return at_ms - at_ms % DAY_MS


def midnight_key(pool: int) -> str:
    """Return the key of a pool's :class:`Midnight` records, which belong to the operator."""
    return f"midnight {pool}"


def deletion_key(tenant_id: str) -> str:
    """Return the key of the last reading of each deleted tenant that had this id."""
    return f"deleted {tenant_id}"
