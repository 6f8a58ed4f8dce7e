"""The rules for the lifetimes of API keys. They use only the time that a change carries, never a replica's clock."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from msgspec.structs import replace

from holdfast_common.protocol.errors import Forbidden, InvalidArgument
from holdfast_common.protocol.key_expiry import NO_EXPIRY, OUTLIVES_TEXT, KeyExpiry
from holdfast_common.protocol.levels import CUT_ROTATIONS_LEVEL
from holdfast_common.protocol.tenants import ApiKey

_YEAR_9000_MS: Final = 221_845_392_000_000


class KeyExpiries(dict[str, KeyExpiry]):
    """The expiries by key id. Keys without one take no space, so the table is empty below level 6."""

    def __missing__(self, key: str) -> KeyExpiry:
        return NO_EXPIRY

    def longest_expired(self, keys: Iterable[str], now_ms: int) -> str | None:
        """Return the one of ``keys`` that expired first, or None if all are valid."""
        expired = [(self[key].expires_ms, key) for key in keys if self[key].has_passed(now_ms)]
        return min(expired)[1] if expired else None

    def after_overlap(self, old: ApiKey, overlap_ms: int, now_ms: int) -> KeyExpiry | None:
        """Return the expiry of a key that is being rotated, or None if the key ends at once."""
        expiry = self[old.id]
        if not overlap_ms or expiry.has_passed(now_ms):
            return None
        return replace(expiry, overlap_end_ms=_earlier(_later_by(overlap_ms, now_ms), expiry.expires_ms))

    def inherited_end_ms(self, old: ApiKey, now_ms: int, limit_ms: int | None, level: int) -> int | None:
        """Return the expiry time of a successor that gets the lifetime of ``old``, cut to ``limit_ms``."""
        old_end_ms = self[old.id].lifetime_end_ms
        if level < CUT_ROTATIONS_LEVEL:
            _check_limit(old_end_ms, limit_ms)
        return limit_ms if old_end_ms is None else _earlier(_later_by(old_end_ms - old.created_ms, now_ms), limit_ms)


def requested_end_ms(expires_in_ms: int | None, now_ms: int, limit_ms: int | None) -> int | None:
    """Return the expiry time of a new key. Raise :class:`Forbidden` if the key would be valid after ``limit_ms``."""
    end_ms = None if expires_in_ms is None else _later_by(expires_in_ms, now_ms)
    _check_limit(end_ms, limit_ms)
    return end_ms


def _check_limit(end_ms: int | None, limit_ms: int | None) -> None:
    if limit_ms is not None and (end_ms is None or end_ms > limit_ms):
        raise Forbidden(OUTLIVES_TEXT)


def _earlier(end_ms: int, limit_ms: int | None) -> int:
    return end_ms if limit_ms is None else min(end_ms, limit_ms)


def _later_by(duration_ms: int, now_ms: int) -> int:
    end_ms = now_ms + duration_ms
    if not 0 < end_ms < _YEAR_9000_MS:
        raise InvalidArgument(f"a key must expire between the years 1970 and 9000, got Unix time {end_ms} ms")
    return end_ms
