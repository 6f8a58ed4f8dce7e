"""A client's memory of the names that have stayed in a group when their slots left it.

A redirect is only a hint. Each group decides by its own log what it serves, so a wrong one costs a round trip.
"""

from __future__ import annotations

from typing import Final

from holdfast_common.protocol.redirects import SLOT_OWNER

GENERATION_MS: Final = 600_000.0
"""The least time for which an unused redirect is kept. It is dropped within twice that time."""


class Redirects:
    """The group of each hash for which the client does not use the slot table."""

    def __init__(self) -> None:
        self._recent: dict[int, int] = {}
        self._older: dict[int, int] = {}
        self._aged_ms = 0.0

    def group_of(self, hashed: int) -> int:
        """Return the number of the hash's group, or ``SLOT_OWNER``."""
        if hashed in self._older:
            self._recent[hashed] = self._older.pop(hashed)
        return self._recent.get(hashed, SLOT_OWNER)

    def set(self, hashed: int, group: int) -> None:
        self._older.pop(hashed, None)
        if group == SLOT_OWNER:
            self._recent.pop(hashed, None)
        else:
            self._recent[hashed] = group

    def forget_group(self, group: int) -> bool:
        """Drop the redirects to a group, and return whether there were any."""
        if group not in self._recent.values() and group not in self._older.values():
            return False
        self._recent = {hashed: each for hashed, each in self._recent.items() if each != group}
        self._older = {hashed: each for hashed, each in self._older.items() if each != group}
        return True

    def forget_unused(self, now_ms: float) -> bool:
        """Drop the redirects that have not been used for a generation, and return whether there were any."""
        if now_ms < self._aged_ms + GENERATION_MS:
            return False
        unused, self._older, self._recent, self._aged_ms = self._older, self._recent, {}, now_ms
        return bool(unused)
