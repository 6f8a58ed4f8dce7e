"""The confirmed deadlocks of a tenant. Every router has a copy, so that any of them can list all deadlocks."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from holdfast_common.protocol.deadlocks import DeadlockInfo

CURRENT_S: Final = 3.5
"""The time after its latest confirmation at which a deadlock counts as ended."""
ENDED_KEPT_S: Final = 3600.0
DEADLOCKS_MAX: Final = 100
"""The number of deadlocks that are kept for a tenant."""
WAITERS_SHOWN_MAX: Final = 32
HOLDS_SHOWN_MAX: Final = 4


# Sent by position, also between releases. Only append fields, each with a default.
class Confirmed(Struct, array_like=True, frozen=True):
    """A deadlock, as routers exchange it."""

    info: DeadlockInfo
    waits: list[int]
    """The ids of all its waits."""
    victim: int
    """The id of the wait that must fail, or 0."""
    is_revoked: bool = False
    """Whether one of its holds is being revoked. The clients then no longer report all its waits."""


def restrict_to_prefix(info: DeadlockInfo, prefix: str) -> DeadlockInfo:
    """Remove the names that do not start with ``prefix``, and the waiters for them."""
    waiters = [
        replace(each, holds=[name for name in each.holds if name.startswith(prefix)])
        for each in info.waiters
        if each.waits_for.startswith(prefix)
    ]
    return replace(info, waiters=waiters, omitted=info.omitted + len(info.waiters) - len(waiters))


@dataclass
class _Record:
    info: DeadlockInfo
    confirmed_at: float
    is_counted: bool


class TenantRecords:
    """A tenant's current and recent deadlocks. Of all routers, only one counts each deadlock in its metrics."""

    def __init__(self) -> None:
        self._records: dict[str, _Record] = {}
        """The deadlocks by id, least recently confirmed first."""
        self.detected = 0

    def add(self, info: DeadlockInfo, now: float, *, is_counted: bool) -> bool:
        """Record a confirmation, and return whether this router has counted the deadlock as a new one."""
        previous = self._records.pop(info.id, None)
        if previous is not None:
            info = replace(info, detected_ms=min(info.detected_ms, previous.info.detected_ms))
        self._records[info.id] = _Record(info, now, is_counted)
        if len(self._records) > DEADLOCKS_MAX:
            del self._records[next(iter(self._records))]
        self.detected += previous is None and is_counted
        return previous is None and is_counted

    def counts(self, deadlock_id: str) -> bool:
        """Return whether this router counted a deadlock at its latest confirmation."""
        return deadlock_id in self._records and self._records[deadlock_id].is_counted

    def current(self, now: float) -> int:
        """Return the number of deadlocks that exist and that this router counts. Any thread may call this."""
        return sum(each.is_counted and now < each.confirmed_at + CURRENT_S for each in self._records.copy().values())

    def recent(self, prefix: str, now: float) -> list[DeadlockInfo]:
        """Return the deadlocks with a waiter under ``prefix``: current ones first, and otherwise newest first."""
        infos = [
            replace(restrict_to_prefix(each.info, prefix), ended=now >= each.confirmed_at + CURRENT_S)
            for each in self._records.values()
            if now < each.confirmed_at + ENDED_KEPT_S
        ]
        return sorted((info for info in infos if info.waiters), key=lambda info: (info.ended, -info.detected_ms))
