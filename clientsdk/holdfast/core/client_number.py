"""Decides when a client takes a new number in a group.

A group identifies a write by its client number and sequence number. Copies of a process that are restored from one
memory snapshot have the same numbers, so the group would answer one copy's write with the response to another's. A copy
cannot detect its restore, so every client drops a number that it has not used for a while and no longer needs.
"""

from __future__ import annotations

from math import inf
from typing import Final

from holdfast_common.protocol.frames import Kind

from .batch import OperationCaller
from .runtime import Runtime

UNUSED_MS: Final = 30_000.0
"""The time after which an unused client number or session id is replaced. A restored copy's lease clock may not have
advanced, so this is measured by the wall clock."""
_OPENING_KINDS: Final = bytes((Kind.ACQUIRE, Kind.CLAIM, Kind.OPEN))


class StandaloneCaller:
    """The base class of callers whose operations mean the same under any client number."""

    __slots__ = ()


def starts_work(kind: int, caller: OperationCaller) -> bool:
    """Return whether a write starts something new. All others refer to earlier writes under the same client number."""
    return kind in _OPENING_KINDS or isinstance(caller, StandaloneCaller)


class UntrackedGrants:
    """The grants that have no lease in this client, but whose release the group recognizes by the client number.

    These are lost locks, and locks that the client has renewed by LockID. A release under another number would not
    free them until their deadline.
    """

    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self._until_wall_ms = -inf
        self._token = 0
        """The token of the only such grant, or 0 if there may be several."""

    @property
    def may_exist(self) -> bool:
        return self._runtime.wall() < self._until_wall_ms

    def add(self, token: int, left_ms: float) -> None:
        if left_ms > 0:
            self._token = 0 if self.may_exist and token != self._token else token
            self._until_wall_ms = max(self._until_wall_ms, self._runtime.wall() + left_ms)

    def discard(self, token: int) -> None:
        if token == self._token:
            self._until_wall_ms = -inf
