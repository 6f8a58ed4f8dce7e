"""Bugs in the router's handling of refusals, queueing and request checks."""

from __future__ import annotations

from math import inf

import msgspec

from holdfast.protocol.errors import Code, Moved
from holdfast.protocol.frames import Event, decode_answers, decode_events
from holdfast.protocol.limits import SLOTS
from holdfast.protocol.messages import GroupRole, Refusal, SlotTable
from holdfast.protocol.names import slot_of
from holdfast_router import process
from holdfast_router.dispatch.group import Breaker, GroupDispatch, ResendBudget
from holdfast_router.dispatch.queues import (
    QUEUE_BATCHES_MAX,
    QUEUE_BYTES_MAX,
    TARGET_BASES,
    TARGET_S_MIN,
    ConcurrencyLimit,
    FairQueue,
    SendQueue,
)
from holdfast_router.dispatch.records import InFlight, PendingBatch, Sample
from holdfast_router.sdk import listener, requests
from holdfast_router.sdk.connection import ClientConnection
from holdfast_router.sdk.listener import Routes
from holdfast_router.sdk.requests import RequestChecker

from .mutant import Mutant, Promise, Selection, Simulation, patch, patches

_BREAKER = Selection(("tests/router/dispatch/test_circuit_breaker.py",))
_LIMIT = Selection(("tests/router/dispatch/test_concurrency_limit.py",))
_QUEUE = Selection(("tests/router/dispatch/test_fair_queue.py",))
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
        batch.copies = 0
    _REQUEUE(self, in_flight)


def _believes_any_refusal(self: GroupDispatch, request: int, refusal: Refusal, now: float) -> None:
    """Treat an unknown outcome as a definite rejection by the leader."""
    code = Code.NOT_LEADER if refusal.code == Code.OUTCOME_UNKNOWN else refusal.code
    _REFUSED(self, request, Refusal(code, refusal.message, refusal.retry_after_ms, refusal.leader), now)


_REQUEUE, _REFUSED = GroupDispatch._requeue, GroupDispatch.refused


# Order and leaders.


def _puts_back_in_reverse(self: GroupDispatch, in_flight: InFlight) -> None:
    in_flight.batches.reverse()
    _REQUEUE(self, in_flight)


def _believes_any_term(self: GroupDispatch, sender: int, role: GroupRole) -> None:
    self.term = min(self.term, role.term)
    _ROLE(self, sender, role)


def _forgets_what_was_in_flight(self: GroupDispatch, node: int) -> None:
    if self.leader == node:
        self.leader = 0


_ROLE = GroupDispatch.role


# Turns, bounds, sending again.


def _one_for_all(self: FairQueue, batch: PendingBatch) -> None:
    """Use a single first-come, first-served queue for all tenants."""
    self._returned[batch] = None
    self._count(batch, 1)


def _free_of_charge(self: FairQueue) -> PendingBatch:
    """Reset a tenant's accumulated cost whenever its queue is empty."""
    batch = _POP(self)
    flow = self._flows.get(batch.tenant)
    if flow is not None and not flow.batches:
        flow.tag = self._virtual_time
    return batch


def _room_for_all(self: FairQueue, batch: PendingBatch) -> bool:
    """Let a single tenant fill the whole queue."""
    return self.waiting < QUEUE_BATCHES_MAX and self.bytes + len(batch.body) <= QUEUE_BYTES_MAX


def _never_late(self: SendQueue, batch: PendingBatch, wait_s: float) -> float:
    return 0.0


def _only_grows(self: ConcurrencyLimit, factor: float, now: float) -> None:
    self._lowered_at = now


def _measures_under_load(self: ConcurrencyLimit, sample: Sample, took_s: float, now: float) -> None:
    """Use the latency measured under load as the unloaded baseline."""
    self._base_s = took_s if self._base_s == inf else self._base_s + (took_s - self._base_s) / 8
    self.target_s = max(TARGET_S_MIN, TARGET_BASES * self._base_s)


def _lets_all_through(self: Breaker, now: float) -> float:
    """Let every request through while the circuit breaker is half open."""
    return self._probe_at - now if self.open and now < self._probe_at else 0.0


def _no_budget(self: ResendBudget, now: float) -> bool:
    return True


def _priority_alone(self: SendQueue) -> FairQueue | None:
    """Send nothing else while priority operations are waiting."""
    return next((queue for queue in (self._priority, self._others) if queue.waiting), None)


def _all_weigh_the_same(self: FairQueue, batch: PendingBatch) -> None:
    batch.weight = 1
    _PUSH(self, batch)


def _no_priority_when_late(self: GroupDispatch, kind: int, batches: list[PendingBatch], now: float) -> None:
    priority = [batch for batch in batches if batch.priority]
    for batch in priority:
        batch.priority = False
    _SEND(self, kind, batches, now)
    for batch in priority:
        batch.priority = True


def _rejects_what_was_left_out(self: GroupDispatch, batch: PendingBatch, refusal: Refusal) -> None:
    self._finish(batch, None, refusal)


_POP, _PUSH, _SEND = FairQueue.pop, FairQueue.push, GroupDispatch._send


# Tenants and groups.


def _checks_owners(self: RequestChecker, tenant: int, kinds: bytes, names: list[str]) -> bytes:
    if len({self._groups[slot_of(tenant, name)] for name in names if name}) > 1:
        raise Moved("the names of this batch belong to several groups")
    return _SLOTS(self, tenant, kinds, names)


def _sends_no_roles(self: process.Router, table: SlotTable) -> None:
    self._owners = set(range(SLOTS + 1))
    _FOLLOW_TABLE(self, table)


def _of_nobody(body: bytes) -> list[Event]:
    return [msgspec.structs.replace(event, tenant=0) for event in decode_events(body)]


def _learns_every_claim(
    self: Routes, group: int, batch: PendingBatch, caller: ClientConnection, answers: bytes
) -> None:
    number = batch.client if batch.client >= 0 else listener._registered(decode_answers(answers))
    if number:
        self._route((group, 0, number), caller)


_SLOTS = RequestChecker._slots
_FOLLOW_TABLE = process.Router._follow_table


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
        patch(GroupDispatch, "refused", _believes_any_refusal), (_DISPATCH, Simulation()),
    ),
    Mutant(
        "batches called back leave in reverse order", Promise.IN_ORDER,
        patch(GroupDispatch, "_requeue", _puts_back_in_reverse), (_DISPATCH,),
    ),
    Mutant(
        "a leader of an older term believed", Promise.ANSWERED, patch(GroupDispatch, "role", _believes_any_term),
        (_DISPATCH,),
    ),
    Mutant(
        "what a lost leader was sent is not sent to the next", Promise.ANSWERED,
        patch(GroupDispatch, "disconnected", _forgets_what_was_in_flight), (_DISPATCH, Simulation()),
    ),
    Mutant(
        "one queue for all tenants", Promise.IN_TURN, patch(FairQueue, "push", _one_for_all), (_QUEUE,),
    ),
    Mutant(
        "weights not looked at", Promise.IN_TURN, patch(FairQueue, "push", _all_weigh_the_same), (_QUEUE,),
    ),
    Mutant(
        "what a caller that has gone left behind keeps its room", Promise.COUNTED,
        patch(FairQueue, "remove", lambda self, batch: None), (_QUEUE, _DISPATCH),
    ),
    Mutant(
        "late releases left out", Promise.NOTHING_LEFT,
        patch(GroupDispatch, "_send", _no_priority_when_late), (_DISPATCH,),
    ),
    Mutant(
        "what was left out is rejected although an earlier copy may live", Promise.REJECTED,
        patch(GroupDispatch, "_reject_one", _rejects_what_was_left_out), (_DISPATCH,),
    ),
    Mutant(
        "what a tenant took is forgotten when its queue empties", Promise.IN_TURN,
        patch(FairQueue, "pop", _free_of_charge), (_QUEUE,),
    ),
    Mutant(
        "one tenant may fill a whole queue", Promise.IN_TURN, patch(FairQueue, "has_room", _room_for_all),
        (_QUEUE, _DISPATCH),
    ),
    Mutant(
        "nothing but priority batches leaves while one waits", Promise.IN_TURN,
        patch(SendQueue, "_next", _priority_alone),
        (_DISPATCH,),
    ),
    Mutant(
        "queues as long as callers wait", Promise.COUNTED, patch(SendQueue, "_late_s", _never_late), (_DISPATCH,),
    ),
    Mutant(
        "the limit of what is in flight only grows", Promise.COUNTED, patch(ConcurrencyLimit, "_lower", _only_grows),
        (_LIMIT,),
    ),
    Mutant(
        "the shortest group request measured under load", Promise.COUNTED,
        patch(ConcurrencyLimit, "_measure", _measures_under_load), (_LIMIT,),
    ),
    Mutant(
        "a breaker that is half open for everybody", Promise.COUNTED,
        patch(Breaker, "admits_in_s", _lets_all_through), (_BREAKER,),
    ),
    Mutant(
        "sending again without a budget", Promise.COUNTED, patch(ResendBudget, "take", _no_budget),
        (_DISPATCH,),
    ),
    Mutant(
        "a name that has moved fails its whole batch", Promise.FULL_TIME,
        patch(RequestChecker, "_slots", _checks_owners), (_REQUEST_CHECKER,),
    ),
    Mutant(
        "an SDK is not told the level of a new group", Promise.FREE,
        patch(process.Router, "_follow_table", _sends_no_roles), (Selection(("tests/router/test_moves.py",)),),
    ),
    Mutant(
        "a write hidden among reads", Promise.FRESH_READS,
        patch(requests, "READS", requests.READS + requests.WRITES), (_REQUEST_CHECKER,),
    ),
    Mutant(
        "events of another tenant", Promise.APART,
        patches(patch(process, "decode_events", _of_nobody), patch(Routes, "learn", _learns_every_claim)),
        (_PROCESSES,),
    ),
)  # fmt: skip
