"""Bugs in the SDK's core that affect lease validity, retries and releases."""

from __future__ import annotations

from collections.abc import Iterable
from math import inf
from typing import Any

from holdfast.core import lease as leases
from holdfast.core.base_channel import Channel
from holdfast.core.base_hold import State
from holdfast.core.batch import NO_CALLER, Batch
from holdfast.core.client import ClientCore
from holdfast.core.lease import GroupClient, Lease
from holdfast.core.lock import Hold
from holdfast.core.plain_lease import PlainLease
from holdfast.core.runtime import fail
from holdfast.core.write_channel import WriteChannel
from holdfast.errors import HoldfastError, LockTimeout
from holdfast_common.protocol.frames import Event, EventKind, Kind, Reason, Status

from .mutant import Mutant, Promise, Selection, Simulation, patch, patches

_VALIDITY = Selection(("tests/sdk/core/test_validity.py",))
_EXCHANGE = Selection(tuple(f"tests/sdk/core/test_{topic}.py" for topic in ("exchange", "waiting", "sessions")))
_RACES = Selection(("tests/sdk/core/test_races.py",))
_SCHEDULES = Selection(("tests/sdk/core/test_schedules.py",))
_SIMULATION = Simulation()


# Until when to believe.


def _counts_from_the_reply(self: Channel, request: int, body: bytes) -> None:
    batch = self._window.in_flight.get(request)
    if batch is not None:
        batch.sent_ms = self._runtime.clock()
    _ANSWERED(self, request, body)


def _counts_from_the_last_sending(self: Channel, batch: Batch, now_ms: float) -> None:
    batch.sent_ms = now_ms
    _SEND(self, batch, now_ms)


def _sees_no_jump(self: ClientCore) -> None:
    pass


def _counts_from_the_grant(self: Hold, token: int, name: str) -> None:
    if self.lease is not None:
        self.lease.until_ms = leases.valid_until(self.core.now_ms, self.ttl_ms)
    _GRANTED(self, token, name)


def _believes_until_a_timer_says_otherwise(self: Hold) -> float:
    return inf if self.state == State.HELD else 0.0


def _believes_any_grant(self: Hold, token: int) -> None:
    if self.lease is not None:
        self.lease.until_ms = max(self.lease.until_ms, self.core.now_ms + 1000.0)
    _HELD(self, token)


_ANSWERED = Channel.on_response
_SEND = Channel._send
_GRANTED = Hold.on_granted
_HELD = Hold._held


# What it hears.


def _takes_changed_for_unchanged(
    self: Lease, kind: int, status: int, token: int, deadline_ms: int, detail: Any, seq: int, sent_ms: float
) -> None:
    """Ignore a CHANGED response to a keepalive, so that a lost event goes unnoticed."""
    status = Status.OK if status == Status.CHANGED else status
    _LEASE_ANSWERED(self, kind, int(status), token, deadline_ms, detail, seq, sent_ms)


def _notes_any_change(self: Lease, change: int) -> None:
    self.change_number = max(self.change_number, change)


def _hears_no_recall(self: GroupClient, event: Event) -> None:
    if event.kind != EventKind.RECALL:
        _EVENT(self, event)


def _drops_what_came_early(self: GroupClient, event: Event, seq: int) -> bool:
    return self.writes.may_get_response(seq) and not self.writes.is_pinned(seq)


_LEASE_ANSWERED = Lease.on_response
_EVENT = GroupClient.on_event


# Keeping alive.


def _renews_once(self: Lease, *waiter: Any) -> None:
    if self.renewed_ms and self.until_ms > self.renewed_ms + self.ttl_ms / 2 and id(self) not in _RENEWED:
        _RENEWED[id(self)] = self
        _RENEW(self, *waiter)
    else:
        self.group.lease_timers.add(self, self.until_ms)


_RENEW = Lease.renew
_RENEWED: dict[int, Lease] = {}


# Exactly once.


def _numbers_every_copy_anew(self: Channel, batch: Batch, now_ms: float) -> None:
    if isinstance(self, WriteChannel) and batch.attempts and batch.client == self.client:
        self._unanswered.pop(batch.seqs[0], None)
        sent_ms = batch.sent_ms
        self._seal(batch, now_ms)
        batch.sent_ms = sent_ms
    _SEND(self, batch, now_ms)


def _forgets_releases(self: Channel, batches: Iterable[Batch]) -> None:
    """Assume that an in-flight release has arrived."""
    for batch in list(batches):
        if set(batch.kinds) <= {int(Kind.RELEASE)}:
            self._forget(batch)
            for at, caller in enumerate(batch.callers):
                caller.on_response(Kind.RELEASE, Status.OK, 0, 0, None, batch.seqs[at], batch.sent_ms)
        else:
            _LOST(self, [batch])


def _watermark_of_the_youngest(self: WriteChannel) -> int:
    """Allow the group to discard responses that the client never received."""
    return self.next_seq


def _goes_on_under_the_old_number(self: GroupClient) -> None:
    """Keep relying on existing locks after the group has forgotten the client."""
    queue = list(self.writes.queue)
    for batch in queue:
        self.writes.queue.remove(batch)
    self.writes._open_batch = None
    self.writes.set_client(0)
    self.writes.queue.extend(queue)


_LOST = Channel._resend_lost


# Letting go.


def _takes_back_in_silence(self: Hold) -> None:
    batch, self._batch = self._batch, None
    if batch is not None:
        batch.callers[self._batch_index] = NO_CALLER


def _leaves_its_ticket(self: Hold) -> None:
    if self.state == State.WAITING:
        self._drop_ticket()
        self._waiter = None
        self.state = State.IDLE
        self._detach()
    else:
        _GIVE_UP(self)


def _forgets_a_release_without_an_answer(self: Hold, error: HoldfastError) -> None:
    fail(self._waiter, error)
    self._waiter = None
    self.state = State.IDLE


def _keeps_a_grant_that_came_too_late(
    self: GroupClient, name: str, token: int, loss: object = None, on_response: object = None, outcome: int = 0
) -> None:
    """Skip the release of a grant that arrived too late."""


def _gives_no_ticket_back(self: Hold) -> None:
    """Time out a wait without cancelling its ticket in the group."""
    self._drop_ticket()
    self._fail(LockTimeout(self.name, self.wait_s))


def _never_gives_up(self: Channel, now_ms: float) -> None:
    """Wait for a response forever."""


_GIVE_UP = Hold.cancel_or_release


def _keeps_what_it_lost(self: Hold, reason: Reason, text: str = "") -> None:
    assert self._listener is not None
    self._listener.hold_lost(reason, text)


MUTANTS = (
    Mutant(
        "lease measured from the reply", Promise.ONE_HOLDER, patch(Channel, "on_response", _counts_from_the_reply),
        (_VALIDITY, _SIMULATION),
    ),
    Mutant(
        "belief from the second sending", Promise.ONE_HOLDER,
        patch(Channel, "_send", _counts_from_the_last_sending), (_VALIDITY, _SIMULATION),
    ),
    Mutant(
        "belief from the grant's arrival", Promise.ONE_HOLDER, patch(Hold, "on_granted", _counts_from_the_grant),
        (_VALIDITY, _SIMULATION),
    ),
    Mutant(
        "belief through suspend: ended by timers alone", Promise.ONE_HOLDER,
        patch(Hold, "until_ms", property(_believes_until_a_timer_says_otherwise)), (_VALIDITY, _SIMULATION),
    ),
    Mutant(
        "belief through a halt of the virtual machine", Promise.ONE_HOLDER,
        patches(patch(ClientCore, "has_clock_jumped", False), patch(ClientCore, "_check_clocks", _sees_no_jump)),
        (Selection(("tests/sdk/test_clock.py",)), _SIMULATION),
    ),
    Mutant("no margin for drift", Promise.ONE_HOLDER, patch(leases, "DRIFT", 0.0), (_VALIDITY, _SIMULATION)),
    Mutant(
        "a grant too old to be believed is believed", Promise.ONE_HOLDER, patch(Hold, "_held", _believes_any_grant),
        (_VALIDITY, _SIMULATION),
    ),
    Mutant(
        "lost steal event", Promise.TOLD,
        patch(Lease, "on_response", _takes_changed_for_unchanged), (_VALIDITY, _SIMULATION),
    ),
    Mutant(
        "a gap between events not noticed", Promise.TOLD, patch(Lease, "note_change", _notes_any_change),
        (_VALIDITY, _RACES, _SCHEDULES, _SIMULATION),
    ),
    Mutant(
        "a hold kept after its loss", Promise.TOLD, patch(Hold, "lose", _keeps_what_it_lost), (_VALIDITY, _SIMULATION),
    ),
    Mutant(
        "a cacher does not make way", Promise.ANSWERED, patch(GroupClient, "on_event", _hears_no_recall),
        (_VALIDITY, _SIMULATION),
    ),
    Mutant(
        "an event that overtakes its answer dropped", Promise.ANSWERED,
        patch(GroupClient, "_buffer_early_event", _drops_what_came_early), (_EXCHANGE, _SIMULATION),
    ),
    Mutant(
        "tickets not asked for after a reconnect", Promise.ANSWERED,
        patch(GroupClient, "query_tickets", lambda self: None),
        (_EXCHANGE, _SIMULATION),
    ),
    Mutant("keepalive stopped", Promise.FULL_TIME, patch(Lease, "renew", _renews_once), (_VALIDITY, _SIMULATION)),
    Mutant(
        "a waiter's lease not kept alive", Promise.IN_ORDER,
        patch(PlainLease, "needs_renewal", property(lambda self: self._hold.renews and self._hold.state == State.HELD)),
        (_VALIDITY, _SIMULATION),
    ),
    Mutant(
        "a copy sent under new numbers", Promise.ONCE, patch(Channel, "_send", _numbers_every_copy_anew),
        (_EXCHANGE, _SIMULATION),
    ),
    Mutant(
        "release forgotten after a reconnect", Promise.NOTHING_LEFT, patch(Channel, "_resend_lost", _forgets_releases),
        (_EXCHANGE, _SCHEDULES, _SIMULATION),
    ),
    Mutant(
        "answers given up before they were heard", Promise.ONCE,
        patch(WriteChannel, "watermark", property(_watermark_of_the_youngest)),
        (_EXCHANGE, _SIMULATION),
    ),
    Mutant(
        "cancel before acquire: its answer given up", Promise.NOTHING_LEFT,
        patch(WriteChannel, "pin", lambda self, seq: None),
        (_EXCHANGE, _SIMULATION),
    ),
    Mutant(
        "an acquire given up is not cancelled", Promise.NOTHING_LEFT,
        patch(Hold, "_cancel_request", _takes_back_in_silence),
        (_EXCHANGE, _SIMULATION),
    ),
    Mutant(
        "a ticket given up is not cancelled", Promise.NOTHING_LEFT,
        patch(Hold, "cancel_or_release", _leaves_its_ticket),
        (_EXCHANGE, _SIMULATION),
    ),
    Mutant(
        "a grant too old is kept by the group", Promise.NOTHING_LEFT,
        patch(GroupClient, "release_grant", _keeps_a_grant_that_came_too_late), (_VALIDITY, _SIMULATION),
    ),
    Mutant(
        "a release refused is not tried again", Promise.NOTHING_LEFT,
        patch(Hold, "_on_release_error", _forgets_a_release_without_an_answer), (_EXCHANGE, _SIMULATION),
    ),
    Mutant(
        "a forgotten client believes what it had", Promise.ONE_HOLDER,
        patch(GroupClient, "on_unregistered", _goes_on_under_the_old_number), (_EXCHANGE, _SCHEDULES, _SIMULATION),
    ),
    Mutant(
        "a ticket whose time is over is not cancelled", Promise.NOTHING_LEFT,
        patch(Hold, "on_wait_timer", _gives_no_ticket_back), (_EXCHANGE, _SIMULATION),
    ),
    Mutant(
        "no patience ends", Promise.ANSWERED, patch(Channel, "expire", _never_gives_up), (_EXCHANGE, _SIMULATION),
    ),
    Mutant(
        "a silent router waited for", Promise.ANSWERED, patch(ClientCore, "_check_liveness", lambda self, now_ms: None),
        (_EXCHANGE, _SIMULATION),
    ),
    Mutant(
        "renewed only when it is over", Promise.FULL_TIME, patch(leases, "RENEWALS_PER_TTL", 1),
        (_VALIDITY, _SIMULATION),
    ),
    Mutant(
        "a new leader's tickets not asked for", Promise.ANSWERED,
        patch(GroupClient, "on_role", lambda self, role: None),
        (_EXCHANGE, _SIMULATION),
    ),
)  # fmt: skip
