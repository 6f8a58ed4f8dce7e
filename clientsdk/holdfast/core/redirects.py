"""A client's memory of the names that have stayed in a group when their slots left it.

A redirect is only a hint. Each group decides by its own log what it serves, so a wrong one costs a round trip.
"""

from __future__ import annotations

from collections import OrderedDict
from typing import Final

from holdfast_common.protocol.redirects import SLOT_OWNER

GENERATION_MS: Final = 600_000.0
"""The least time for which an unused redirect is kept. It is dropped within twice that time."""
MISS_MS: Final = 3000.0
"""The time for which a search that has found nothing is not repeated."""


class _Target:
    """The group of some redirects. They share this object, so that all of them can be dropped in constant time."""

    __slots__ = ("group",)

    def __init__(self, group: int) -> None:
        self.group = group


class Redirects:
    """The group of each hash for which the client does not use the slot table."""

    def __init__(self) -> None:
        self._recent: dict[int, _Target] = {}
        self._older: dict[int, _Target] = {}
        self._targets: dict[int, _Target] = {}
        self._aged_ms = 0.0
        self._missed_ms: OrderedDict[int, float] = OrderedDict()

    def group_of(self, hashed: int) -> int:
        """Return the number of the hash's group, or ``SLOT_OWNER``."""
        if hashed in self._older:
            self._recent[hashed] = self._older.pop(hashed)
        target = self._recent.get(hashed)
        return SLOT_OWNER if target is None else target.group

    def set(self, hashed: int, group: int) -> bool:
        """Note the hash's group, and return whether it was another one before."""
        before = self.group_of(hashed)
        if group == SLOT_OWNER:
            self._recent.pop(hashed, None)
        else:
            self._recent[hashed] = self._targets.setdefault(group, _Target(group))
        return group != before

    def note_miss(self, key: int, now_ms: float) -> None:
        self._missed_ms.pop(key, None)
        self._missed_ms[key] = now_ms

    def was_missed(self, key: int, now_ms: float) -> bool:
        """Return whether a recent search has found nothing. ``key`` stands for its hash and the groups it asked."""
        while self._missed_ms and next(iter(self._missed_ms.values())) <= now_ms - MISS_MS:
            self._missed_ms.popitem(last=False)
        return key in self._missed_ms

    def forget_group(self, group: int) -> bool:
        """Drop the redirects to a group, and return whether there may have been any."""
        target = self._targets.pop(group, None)
        if target is not None:
            target.group = SLOT_OWNER
        return target is not None

    def forget_unused(self, now_ms: float) -> bool:
        """Drop the redirects that have not been used for a generation, and return whether there were any."""
        if now_ms < self._aged_ms + GENERATION_MS:
            return False
        unused, self._older, self._recent, self._aged_ms = self._older, self._recent, {}, now_ms
        return bool(unused)
