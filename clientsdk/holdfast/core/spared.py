"""Spares the locks under which the program still works when it closes its client or ends a session.

Releasing such a lock would give it a second holder. As after a break, its holder is notified of a loss instead, and
the lock passes on when the holder releases it or the lease ends. The lease is not renewed meanwhile.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple


class Closer(NamedTuple):
    """The caller that closes a client or ends a session, and so gives up its own locks.

    Functions that take None in its place spare nothing.
    """

    owners: Sequence[object]
    """The calling thread, or the calling task and those for which ``wait_for`` runs it."""
    ends_own_blocks: bool = False
    """Whether the caller also gives up the locks of its own running blocks."""


def is_in_use(hold: Any, closer: Closer | None) -> bool:
    """Return whether the program may go on working under a held or lost lock. Only lock objects' listeners know."""
    try:
        check = getattr(hold.listener or hold.lost_listener, "is_in_use", None)
    except ReferenceError:  # The program has dropped the lost lock's object.
        return False
    return closer is not None and check is not None and bool(check(closer))


class SparedLease:
    """A lease that the client has given up, but ends in its group only when the last of ``holds`` is released.

    It counts as spared until the group has responded, so that a client that closes or exits still delivers the end.
    """

    def __init__(self, lease: Any, holds: Sequence[Any]) -> None:
        """Take a ``Lease`` and its ``BaseHold`` objects, whose modules import this one."""
        self.group, self.number = lease.group, lease.number
        self._client_number = self.group.writes.client
        self._unreleased = len(holds)
        self._is_ending = False
        self._until_ms = self.group.runtime.clock() + lease.ttl_ms
        for hold in holds:
            hold.on_release = self._on_release
        self.group.runtime.spared_leases[self] = None
        self._forget_when_expired()

    def _on_release(self) -> None:
        self._unreleased -= 1
        if not self._unreleased:
            self.end()

    @property
    def is_current(self) -> bool:
        """Whether the number still names this lease. After a new registration, it names another."""
        return self in self.group.runtime.spared_leases and self._client_number == self.group.writes.client

    def end(self) -> None:
        if not self.is_current:
            self._forget()
        elif not self._is_ending:
            self._is_ending = True
            self.group.end_lease(self.number, on_response=self._forget)

    def _forget(self) -> None:
        self.group.runtime.spared_leases.pop(self, None)

    def _forget_when_expired(self) -> None:
        runtime = self.group.runtime
        # A closing client runs its timers early.
        if (left_ms := self._until_ms - runtime.clock()) > 0 and not runtime.closed:
            runtime.after(left_ms, self._forget_when_expired)
        else:
            self._forget()
