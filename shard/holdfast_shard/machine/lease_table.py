"""Leases and sessions, and the events that their clients receive: the third layer of the lock table."""

from __future__ import annotations

from collections import deque
from typing import Final

from holdfast.protocol.frames import Event, EventKind, Reason
from holdfast.protocol.levels import HARDENED, REVOKING
from holdfast.protocol.limits import ENDED_REASON_MS

from .row_table import RowTable
from .rows import (
    CACHE,
    Client,
    Hold,
    Lease,
    Session,
    Waiter,
)

CANCELLED: Final = int(Reason.CANCELLED)
EXPIRED: Final = int(Reason.EXPIRED)
RELEASED: Final = int(Reason.RELEASED)
TIMED_OUT: Final = int(Reason.TIMED_OUT)
REFUSED: Final = int(Reason.REFUSED)

REMEMBERED_MAX = 1000  # no Final: as FREED_PER_ENTRY_MAX
"""Reasons of lost holds or ended leases kept for one lease or client, whatever their age."""


class LeaseTable(RowTable):
    def __init__(self, clock: int, level: int, stamp: int) -> None:
        super().__init__(clock, level, stamp)
        self.unfreed: dict[int, deque[Lease | Hold | Waiter]] = {}
        """Over, and still to be freed, by tenant (at level 1 all under 0): dead leases, holds and waiters whose
        deadline has passed, and sessions that are being ended, for their waiters. What was freed meanwhile may still
        stand here, which decides nothing."""
        self.served = 0
        """The tenant of which something was freed last: the next one is next."""
        self.events: list[Event] = []

    def open_lease(self, client: Client, seq: int, ttl: int) -> Lease:
        """A plain lease; its client's piece has been touched by the batch."""
        lease = Lease(client, seq, self.clock + ttl)
        client.leases[seq] = lease
        client.tenant.timers.add(lease, lease.deadline)
        return lease

    def open_session(self, client: Client, number: int, session: bytes, ttl: int, metadata: bytes) -> None:
        lease = Session(client, number, session, ttl, self.clock + ttl)
        lease.metadata = metadata
        client.leases[number] = lease
        client.tenant.sessions += 1
        self.sessions.setdefault(client.tenant.number, {})[session] = lease
        client.tenant.timers.add(lease, lease.deadline)

    def extend(self, lease: Lease, ttl: int) -> None:
        self.touch_lease(lease)
        if isinstance(lease, Session):
            lease.ttl = ttl
        self._postpone(lease, self.clock + ttl)

    def _postpone(self, lease: Lease, deadline: int) -> None:
        if deadline > lease.deadline:
            lease.deadline = deadline
            lease.client.tenant.timers.postpone(lease, deadline)

    def revoke_session(self, lease: Session, reason: int, text: str) -> None:
        """Another ends the session: it is told, and ends at the last deadline it was told. It awaits nothing more."""
        self.touch_lease(lease)
        self._count_out_waiters(lease)
        lease.revoked, lease.text = reason, text
        if self.observer is not None and lease.held:
            self.unshown.append(list(lease.held.values()))
        lease.change += 1
        self._emit(lease, EventKind.LOST, 0, "", 0, 0, reason, text)
        if lease.waiting:
            self.over(lease)

    def end_lease(self, lease: Lease, reason: int, text: str = "") -> None:
        """Mark: from here on the lease holds nothing. What it held is freed by ``Expiry.settle``."""
        assert not lease.dead, "a lease ends once"
        self.touch_lease(lease)
        tenant = lease.client.tenant
        tenant.work += 1
        if isinstance(lease, Session):
            tenant.held -= len(lease.held) - lease.uncounted_holds
        elif isinstance(lease.only, Hold) and lease.only.uses_quota:
            tenant.held -= 1
        if not lease.revoked:
            self._count_out_waiters(lease)
        lease.dead = reason
        tenant.timers.discard(lease)
        if isinstance(lease, Session):
            self._remove_session(lease, reason, text)
        elif isinstance(lease.only, Hold) and lease.only.revocation is not None:
            lease.dead = lease.only.revocation.reason
        self.over(lease)

    def end_if_due(self, lease: Lease) -> None:
        """Mark a lease whose deadline has passed, if the budget of deadlines has not reached it yet."""
        if lease.deadline <= self.clock and not lease.dead:
            self.end_lease(lease, lease.revoked or EXPIRED)

    def _count_out_waiters(self, lease: Lease) -> None:
        if isinstance(lease, Session):
            lease.client.tenant.waiters -= len(lease.waiting) - lease.uncounted_waiters
        elif isinstance(lease.only, Waiter) and lease.only.uses_quota:
            lease.client.tenant.waiters -= 1

    def _remove_session(self, lease: Session, reason: int, text: str) -> None:
        lease.client.tenant.sessions -= 1
        del self.sessions[lease.client.tenant.number][lease.session]
        if reason == RELEASED:
            return
        told, lease.text = lease.revoked, text or lease.text
        self.remember(lease.client, lease.number, reason, lease.text)
        if not told:
            lease.change += 1
            self._emit(lease, EventKind.LOST, 0, "", 0, 0, reason, lease.text)

    def remove_lease(self, lease: Lease) -> None:
        """The lease has nothing left: its row goes."""
        client = lease.client
        self.touch_lease(lease)
        client.tenant.timers.discard(lease)
        del client.leases[lease.number]
        client.seen = self.clock

    def over(self, item: Lease | Hold | Waiter) -> None:
        """To be freed when it is its tenant's turn."""
        number = 0
        if self.level >= REVOKING:
            number = item.client.tenant.number if isinstance(item, Lease) else item.lock.tenant.number
        queue = self.unfreed.get(number)
        if queue is None:
            queue = self.unfreed[number] = deque()
        queue.append(item)

    # Telling a client what it has lost.

    def remember(self, client: Client, number: int, reason: int, text: str = "") -> None:
        """Why the lease or ticket ``number`` ended otherwise than its owner said."""
        self.touch_client(client)
        ended = client.ended
        ended.pop(number, None)
        ended[number] = (self.clock, reason, text)
        while len(ended) > REMEMBERED_MAX or next(iter(ended.values()))[0] < self.clock - ENDED_REASON_MS:
            del ended[next(iter(ended))]

    def lose(self, hold: Hold, reason: int, text: str = "") -> None:
        """Tell a holder that its hold is gone or going. A cacher is not told: what it has ends within a second."""
        if hold.mode == CACHE:
            return
        lease = hold.lease
        self.touch_lease(lease)
        lease.change += 1
        if isinstance(lease, Session):
            lost = lease.lost
            lost.append((lease.change if self.level >= REVOKING else self.clock, hold.lock.name, hold.token, reason))
            if len(lost) > REMEMBERED_MAX or (self.level < REVOKING and lost[0][0] < self.clock - ENDED_REASON_MS):
                self._forget_losses(lease, 1)
        else:
            self.remember(lease.client, lease.number, reason, text)
        self._emit(lease, EventKind.LOST, hold.seq, hold.lock.name, hold.token, 0, reason, text)

    def acknowledge(self, lease: Session, change: int) -> None:
        """Its owner knows of all that it lost up to ``change``; its row has been touched."""
        lost = lease.lost
        if lost and lost[0][0] <= change:
            self._forget_losses(lease, sum(row[0] <= change for row in lost))

    def _forget_losses(self, lease: Session, count: int) -> None:
        if self.level >= HARDENED:
            lease.forgotten = max(lease.forgotten, lease.lost[count - 1][0])
        del lease.lost[:count]

    def _emit(
        self, lease: Lease, kind: int, seq: int, name: str, token: int, deadline: int, reason: int, text: str = ""
    ) -> None:
        client = lease.client
        event = Event(
            client.tenant.number, client.number, int(kind), seq, lease.number, name, token, deadline, lease.change,
            int(reason), text,
        )  # fmt: skip
        self.events.append(event)
