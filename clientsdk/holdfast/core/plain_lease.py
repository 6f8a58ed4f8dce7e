"""The lease of a lock outside a session."""

from __future__ import annotations

from holdfast_common.protocol.frames import HeldRow, HoldsView, Reason

from .base_hold import HELD, WAITING, BaseHold, LockLease
from .lease import CLIENT_CLOSED, Lease
from .spared import SparedLease, is_in_use


class PlainLease(LockLease):
    """The lease of a single held or awaited lock. The lease number is the sequence number of the acquire."""

    __slots__ = ("_hold",)

    def __init__(self, hold: BaseHold, seq: int, sent_ms: float, deadline_ms: int) -> None:
        """Create the lease from the response to the acquire ``seq``."""
        group = hold.group
        Lease.__init__(self, group, seq, hold.ttl_ms, sent_ms, deadline_ms)
        self._hold = hold
        group.leases[seq] = self
        # The timer checks whether a renewal is wanted. Most locks are released long before it fires.
        group.lease_timers.add(self, self.renewal_ms)
        if sent_ms < group.runtime.clock_jumped_at_ms:
            self.distrust_deadline()

    @property
    def name(self) -> str:
        return self._hold.name

    @property
    def needs_renewal(self) -> bool:
        return self._hold.needs_renewal or self._hold.state is WAITING

    @property
    def is_renewed_rarely(self) -> bool:
        # A recall can be lost like any other event.
        return self._hold.is_delegated or super().is_renewed_rarely

    def holds_of(self, token: int) -> tuple[BaseHold, ...]:
        return (self._hold,)

    def attach(self, hold: BaseHold) -> None:
        self.group.leases_by_token[hold.token] = self

    def detach(self, hold: BaseHold) -> None:
        if hold.token in self.group.leases_by_token:
            del self.group.leases_by_token[hold.token]
        self.close()

    @property
    def is_passed_on(self) -> bool:
        return self._hold.is_passed_on

    def end_at_close(self) -> None:
        if self.is_passed_on:
            self._hold.hand_over_at_close()
        elif not self._spare():
            super().end_at_close()

    def release_at_exit(self) -> None:
        if not (self.needs_renewal and self._spare()):
            self._hold.release_at_exit(is_wanted=self.needs_renewal)

    def _spare(self) -> bool:
        """Notify the holder of a loss instead of releasing the lock, if that is in use. Return whether it is."""
        if self._hold.state is not HELD or not is_in_use(self._hold, self.group.runtime.closer):
            return False
        SparedLease(self, [self._hold])
        self.end(Reason.RELEASED, CLIENT_CLOSED)
        return True

    def on_unused(self) -> None:
        """Let the lease expire without renewing it."""
        self.group.lease_timers.add(self, self.until_ms)

    def on_recalled(self, token: int) -> None:
        if not self._hold.recall():
            super().on_recalled(token)

    def on_lost(self, token: int, reason: Reason, text: str) -> None:
        if self._hold.state is HELD:
            self._hold.lose(reason, text)
        elif self._hold.state is WAITING:
            # The lock was granted and lost again before the client learned of the grant.
            self._hold.on_lease_ended(reason, text)

    def reconcile(self, view: HoldsView) -> None:
        """Update the hold to match the group's state. A row's ``leaving`` is the reason why it was revoked, or 0."""
        hold = self._hold
        row: HeldRow | None = view.held[0] if view.held else None
        if hold.state is WAITING:
            if row is not None and not row.leaving:
                hold.on_granted(row.token, row.name)
            elif row is not None:
                self.on_lost(row.token, Reason(row.leaving), view.text)
            elif hold.seq not in view.waiting:
                hold.on_ticket_ended(Reason.NONE)
        elif hold.state is HELD:
            if row is None or not hold.is_listed_as(row):
                hold.lose(Reason.EXPIRED)
            elif row.leaving:
                hold.lose(Reason(row.leaving), view.text)
            elif row.recalled:
                hold.recall()

    def on_ended(self) -> None:
        self._hold.on_lease_ended(self.end_reason, self.reason_text)
