"""Decides when a client takes a new number in a group.

A group identifies a write by its client number and sequence number. Copies of a process that are restored from one
memory snapshot have the same numbers, so the group would answer one copy's write with the response to another's. A copy
cannot detect its restore, but only one copy can own a connection. So a client drops a number that it has not used for a
while and no longer needs, unless the router still responds on the connection on which the client took it.
"""

from __future__ import annotations

from typing import Final

from holdfast_common.protocol.frames import Kind

from .batch import OperationCaller
from .runtime import Runtime

UNUSED_MS: Final = 30_000.0
"""The time after which copies may share an unused client number or session id. A restored copy's lease clock may not
have advanced, so this is measured by the wall clock."""
SEQS_LEFT_TO_COPIES: Final = 1 << 16
"""The sequence numbers that a client skips when it keeps an old number. Until their first new work, its copies use them
to release expired locks, and an acquire must not get the response to such a release."""
RENEWED_GRANTS_MAX: Final = 16
_OPENING_KINDS: Final = bytes((Kind.ACQUIRE, Kind.CLAIM, Kind.OPEN))


class StandaloneCaller:
    """The base class of callers whose operations mean the same under any client number."""

    __slots__ = ()


def starts_work(kind: int, caller: OperationCaller) -> bool:
    """Return whether a write starts something new. All others refer to earlier writes under the same client number."""
    return kind in _OPENING_KINDS or isinstance(caller, StandaloneCaller)


class RenewedGrants:
    """The locks that the client has renewed by LockID. A release under another number would not free them at once."""

    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self._until_wall_ms: dict[int, float] = {}
        """The end of each lease, by token. Token 0 stands for all locks beyond ``RENEWED_GRANTS_MAX``."""

    def count(self) -> int:
        """Forget the locks that have expired, and return the number of the others."""
        wall_ms = self._runtime.wall()
        self._until_wall_ms = {token: until for token, until in self._until_wall_ms.items() if wall_ms < until}
        return len(self._until_wall_ms)

    def add(self, token: int, left_ms: float) -> None:
        if token not in self._until_wall_ms and self.count() >= RENEWED_GRANTS_MAX:
            token = 0
        self._until_wall_ms[token] = max(self._until_wall_ms.get(token, 0.0), self._runtime.wall() + left_ms)

    def discard(self, token: int) -> None:
        self._until_wall_ms.pop(token, None)
