"""Bugs in the router's handling of refusals, queueing and request checks."""

from __future__ import annotations

import msgspec

from holdfast.protocol.errors import Code, Moved
from holdfast.protocol.frames import Event, decode_answers, decode_events
from holdfast.protocol.messages import Refusal
from holdfast.protocol.names import slot_of
from holdfast_router import process
from holdfast_router.dispatch.group import GroupDispatch
from holdfast_router.dispatch.records import InFlight, PendingBatch
from holdfast_router.sdk import listener, requests
from holdfast_router.sdk.connection import ClientConnection
from holdfast_router.sdk.listener import Routes
from holdfast_router.sdk.requests import RequestChecker

from .mutant import Mutant, Promise, Selection, Simulation, patch, patches

_DISPATCH = Selection(
    tuple(f"tests/router/dispatch/test_{topic}.py" for topic in ("group_dispatch", "group_overload", "write_delays"))
)
_REQUEST_CHECKER = Selection(("tests/router/sdk/test_request_checker.py",))
_PROCESSES = Selection(("tests/router/test_process.py",), children=True)


# What is called rejected.


def _rejects_at_the_deadline(self: GroupDispatch, batch: PendingBatch, now: float) -> None:
    if not batch.done and batch.deadline <= now:
        self._finish(batch, None, Refusal(Code.UNAVAILABLE, "no leader in time"))


def _forgets_earlier_copies(self: GroupDispatch, in_flight: InFlight, refusal: Refusal) -> None:
    for batch in in_flight.batches:
        self._finish(batch, None, refusal)


def _forgets_copies_called_back(self: GroupDispatch, in_flight: InFlight) -> None:
    for batch in in_flight.batches:
        batch.unrefused_sends = 0
    _REQUEUE(self, in_flight)


def _believes_any_refusal(self: GroupDispatch, request: int, refusal: Refusal, now: float) -> None:
    """Treat an unknown outcome as a definite rejection by the leader."""
    code = Code.NOT_LEADER if refusal.code == Code.OUTCOME_UNKNOWN else refusal.code
    _REFUSED(self, request, Refusal(code, refusal.message, refusal.retry_after_ms, refusal.leader), now)


_REQUEUE, _REFUSED = GroupDispatch._requeue, GroupDispatch.on_refusal


# Order and leaders.


def _puts_back_in_reverse(self: GroupDispatch, in_flight: InFlight) -> None:
    in_flight.batches.reverse()
    _REQUEUE(self, in_flight)


def _forgets_what_was_in_flight(self: GroupDispatch, node: int) -> None:
    if self.leader == node:
        self.leader = 0


# Turns, bounds, sending again.


def _rejects_what_was_left_out(self: GroupDispatch, batch: PendingBatch, refusal: Refusal) -> None:
    self._finish(batch, None, refusal)


# Tenants and groups.


def _checks_owners(self: RequestChecker, tenant: int, kinds: bytes, names: list[str]) -> bytes:
    if len({self._groups[slot_of(tenant, name)] for name in names if name}) > 1:
        raise Moved("the names of this batch belong to several groups")
    return _SLOTS(self, tenant, kinds, names)


def _of_nobody(body: bytes) -> list[Event]:
    return [msgspec.structs.replace(event, tenant=0) for event in decode_events(body)]


def _learns_every_claim(
    self: Routes, group: int, batch: PendingBatch, caller: ClientConnection, answers: bytes
) -> None:
    number = batch.client if batch.client >= 0 else listener._registered_client(decode_answers(answers))
    if number:
        self._set_route((group, 0, number), caller)


_SLOTS = RequestChecker._slots


MUTANTS = (
    Mutant(
        "rejected at the deadline although a copy left", Promise.REJECTED,
        patch(GroupDispatch, "_expire", _rejects_at_the_deadline), (_DISPATCH, Simulation()),
    ),
    Mutant(
        "rejected although an earlier copy may live", Promise.REJECTED,
        patch(GroupDispatch, "_reject", _forgets_earlier_copies), (_DISPATCH,),
    ),
    Mutant(
        "copies called back count as never sent", Promise.REJECTED,
        patch(GroupDispatch, "_requeue", _forgets_copies_called_back), (_DISPATCH, Simulation()),
    ),
    Mutant(
        "an unknown outcome taken for a refusal", Promise.REJECTED,
        patch(GroupDispatch, "on_refusal", _believes_any_refusal), (_DISPATCH, Simulation()),
    ),
    Mutant(
        "batches called back leave in reverse order", Promise.IN_ORDER,
        patch(GroupDispatch, "_requeue", _puts_back_in_reverse), (_DISPATCH,),
    ),
    Mutant(
        "what a lost leader was sent is not sent to the next", Promise.ANSWERED,
        patch(GroupDispatch, "on_disconnect", _forgets_what_was_in_flight), (_DISPATCH, Simulation()),
    ),
    Mutant(
        "what was left out is rejected although an earlier copy may live", Promise.REJECTED,
        patch(GroupDispatch, "_reject_one", _rejects_what_was_left_out), (_DISPATCH,),
    ),
    Mutant(
        "a name that has moved fails its whole batch", Promise.FULL_TIME,
        patch(RequestChecker, "_slots", _checks_owners), (_REQUEST_CHECKER,),
    ),
    Mutant(
        "a write hidden among reads", Promise.FRESH_READS,
        patch(requests, "READS", requests.READS + requests.WRITES), (_REQUEST_CHECKER,),
    ),
    Mutant(
        "events of another tenant", Promise.APART,
        patches(patch(process, "decode_events", _of_nobody), patch(Routes, "update", _learns_every_claim)),
        (_PROCESSES,),
    ),
)  # fmt: skip
