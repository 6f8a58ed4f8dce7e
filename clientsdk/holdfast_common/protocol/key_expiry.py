"""The expiry of API keys.

Log entries or snapshots store the structs of this module by position. Any change to their fields needs a new level.
"""

from __future__ import annotations

import datetime
from typing import Final

from msgspec import Struct

from .errors import InvalidArgument, Unauthenticated
from .limits import API_KEY_LIFETIME_MS_MAX, API_KEY_LIFETIME_MS_MIN


class KeyExpiry(Struct, array_like=True, frozen=True):
    """The expiry and rotation state of an API key. Times are Unix milliseconds.

    It is stored beside the key, because the encoding of a key is part of the snapshots and digests of earlier levels.
    """

    lifetime_end_ms: int | None = None
    """The expiry time with which the key was created."""
    overlap_end_ms: int | None = None
    """The expiry time that a rotation has set. It is never after ``lifetime_end_ms``."""
    origin: str = ""
    """The id of the first key in the chain of overlapping rotations that led to this key."""

    @property
    def is_replaced(self) -> bool:
        """Whether the key has been rotated, and stays valid only until its overlap with the new key ends."""
        return self.overlap_end_ms is not None

    @property
    def expires_ms(self) -> int | None:
        """The first moment at which the key is invalid, or None if it never expires."""
        return self.overlap_end_ms if self.is_replaced else self.lifetime_end_ms

    def has_passed(self, now_ms: int) -> bool:
        expires_ms = self.expires_ms
        return expires_ms is not None and expires_ms <= now_ms

    def error(self) -> Unauthenticated:
        """Return the error for a caller that uses the key after its expiry."""
        assert self.expires_ms is not None
        moment = datetime.datetime.fromtimestamp(self.expires_ms // 1000, datetime.UTC)
        fix = "use the key that replaced it" if self.is_replaced else "an administrator can rotate it"
        return Unauthenticated(f"this API key expired at {moment:%Y-%m-%dT%H:%M:%SZ}: {fix}")


NO_EXPIRY: Final = KeyExpiry()
OUTLIVES_TEXT: Final = (
    "a key that expires cannot create a key that outlives it: give the new key a shorter lifetime, or use an "
    "admin key that does not expire"
)
"""The meta group's reason for refusing a lifetime. Its reasons are part of its digest, so they never change."""
LAST_PERMANENT_KEY_TEXT: Final = "the operator must keep one admin key that never expires: create another first"
NO_ROOM_TEXT: Final = "revoke one"
"""The advice that all of the meta group's refusals for too many keys contain."""


def overlap_required(an_hour: str, at_once: str) -> InvalidArgument:
    """Return the error for a rotation without an overlap, given two examples in the caller's notation."""
    return InvalidArgument(
        "overlap is required, because clients that still use the old key lose their locks when it ends: write "
        f"{an_hour} to give them an hour to switch, or {at_once} if the key has leaked"
    )


def check_key_durations(expires_in_ms: int | None, overlap_ms: int = 0) -> None:
    """Raise :class:`InvalidArgument` if a key's lifetime or the overlap of a rotation is out of range."""
    least, most = API_KEY_LIFETIME_MS_MIN, API_KEY_LIFETIME_MS_MAX
    if expires_in_ms is not None and not least <= expires_in_ms <= most:
        raise InvalidArgument(f"a key's lifetime must be between {least} and {most} ms, got {expires_in_ms}")
    if not 0 <= overlap_ms <= most:
        raise InvalidArgument(f"the overlap must be between 0 and {most} ms, got {overlap_ms}")
