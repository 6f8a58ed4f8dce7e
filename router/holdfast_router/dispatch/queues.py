"""Batches that wait to be sent to a group: which goes next, how many may be in flight, and which would be too late."""

from __future__ import annotations

from collections import OrderedDict
from heapq import heappop, heappush, heapreplace
from math import ceil, inf
from typing import Final

from holdfast.protocol.errors import Code
from holdfast.protocol.limits import (
    BATCHES_PER_GROUP_REQUEST_MAX,
    GROUP_REQUEST_BYTES_MAX,
    OPERATIONS_PER_GROUP_REQUEST_MAX,
)
from holdfast.protocol.messages import Refusal

from .records import PendingBatch, Sample

PRIORITY_SHARE: Final = 3
"""While both wait, so many operations of priority batches are sent for each one of the others."""
WAIT_S_MAX: Final = 0.1
"""Longest estimated wait in a queue. Queues are there for bursts. Under lasting load any queue is full, and a longer
one only makes everybody wait longer."""
MARGIN: Final = 2.0
"""Waits may take so many times longer than estimated. Work that comes too late costs the group all the same."""
RETRY_MS_MIN: Final = 10


class SendQueue:
    def __init__(self, group: int) -> None:
        self._group = group
        self._too_busy = f"group {group} is too busy to answer in time"
        self._priority = FairQueue()
        self._others = FairQueue()
        self._priority_lead = 0
        """Operations by which priority batches are ahead of their share since both queues began to wait."""
        self.limit = ConcurrencyLimit()
        self.requests_in_flight = 0

    @property
    def operations(self) -> int:
        """How many wait."""
        return self._priority.operations + self._others.operations

    # In.

    def refusal(self, batch: PendingBatch) -> Refusal | None:
        """Why ``batch`` cannot wait here: the queue is full, or (unless it has priority) it would be answered too
        late."""
        if not (self._others.waiting or self._priority.waiting):
            return None
        if not self._queue_for(batch).has_room(batch):
            return self._overloaded(f"the queue for group {self._group} is full", self._wait_s(batch) / 2)
        # Without a wait nothing is refused: only another request can show that requests are answered fast again.
        if batch.priority or not (wait_s := self._wait_s(batch)):
            return None
        late_s = self._late_s(batch, wait_s)
        # Others retry, too: when half of what waits has left, there is room for more than one.
        return self._overloaded(self._too_busy, max(late_s, wait_s / 2)) if late_s > 0 else None

    def push(self, batch: PendingBatch) -> None:
        """Queue a batch. Call :meth:`refusal` first, because this method enforces no limit."""
        self._queue_for(batch).push(batch)

    def put_back(self, batch: PendingBatch) -> None:
        """Return a sent batch to the front of its queue. See :meth:`FairQueue.put_back` for the order of calls."""
        self._queue_for(batch).put_back(batch)

    def _queue_for(self, batch: PendingBatch) -> FairQueue:
        return self._priority if batch.priority else self._others

    def overdue(self, batch: PendingBatch) -> Refusal:
        """The refusal of a batch that waited here until its deadline."""
        return self._overloaded(self._too_busy, self._wait_s(batch))

    def _overloaded(self, text: str, again_s: float) -> Refusal:
        return Refusal(Code.OVERLOADED, text, max(ceil(1000 * again_s), RETRY_MS_MIN))

    def _wait_s(self, batch: PendingBatch) -> float:
        """Estimated wait of ``batch`` until it is sent."""
        ahead = self._queue_for(batch).ahead(batch.tenant, batch.weight)
        return (ahead + (0 if batch.priority else self._priority.operations)) / self.limit.rate

    def _late_s(self, batch: PendingBatch, wait_s: float) -> float:
        """Seconds by which it would be sent or answered too late."""
        time_left_s = batch.deadline - batch.arrived
        return max(wait_s - (time_left_s - self.limit.round_trip_s) / MARGIN, wait_s - WAIT_S_MAX)

    # Out.

    def gather(self, batches_max: int = BATCHES_PER_GROUP_REQUEST_MAX) -> list[PendingBatch]:
        """The batches of the next group request; empty when nothing waits or nothing may be sent."""
        batches: list[PendingBatch] = []
        waiting = self._others.waiting + self._priority.waiting
        if not waiting or self.requests_in_flight >= REQUESTS_IN_FLIGHT_MAX:
            return batches
        room = min(self.limit.room(self.operations), OPERATIONS_PER_GROUP_REQUEST_MAX)
        if not room:
            return batches
        if waiting == 1:  # There is nothing to choose.
            self._priority_lead = 0
            return [(self._others if self._others.waiting else self._priority).pop()]
        size = operations = 0
        while len(batches) < batches_max and (queue := self._next()) is not None:
            batch = queue.head()
            assert batch is not None
            operations += batch.operations
            if batches and (size + len(batch.body) > GROUP_REQUEST_BYTES_MAX - 8 or operations > room):
                break
            self._pop(queue)
            size += len(batch.body)
            batches.append(batch)
        return batches

    def _next(self) -> FairQueue | None:
        if not self._others.waiting:
            return self._priority if self._priority.waiting else None
        return self._priority if self._priority.waiting and self._priority_lead <= 0 else self._others

    def _pop(self, queue: FairQueue) -> None:
        batch = queue.pop()
        if not self._priority.waiting or not self._others.waiting:
            self._priority_lead = 0
        elif batch.priority:
            self._priority_lead += batch.operations
        else:
            self._priority_lead -= batch.operations * PRIORITY_SHARE

    def ended(self, sample: Sample, answered_at: float | None) -> None:
        """A group request was answered, or failed (``None``)."""
        self.requests_in_flight -= 1
        if answered_at is None:
            self.limit.failed(sample)
        else:
            backlog = self._others.waiting or self._priority.waiting
            self.limit.answered(sample, answered_at, backlog=bool(backlog))
        if not self.requests_in_flight:
            self._settle()

    def remove(self, batch: PendingBatch) -> None:
        """Remove it if it waits here."""
        self._queue_for(batch).remove(batch)
        if not self.requests_in_flight:
            self._settle()

    def _settle(self) -> None:
        """Nothing is in flight. If nothing waits either, all tenants are equal again."""
        if not (self._others.waiting or self._priority.waiting):
            self.limit.reset_rate()
        for queue in (self._others, self._priority):
            if not queue.rested and not queue.waiting:
                queue.rest()


QUEUE_BYTES_MAX: Final = 64 << 20
QUEUE_BATCHES_MAX: Final = 65_536


class _Flow:
    """One tenant's batches, first come first served."""

    __slots__ = ("batches", "bytes", "in_heap", "operations", "order", "tag", "weight")

    def __init__(self, tag: float) -> None:
        self.batches: OrderedDict[PendingBatch, None] = OrderedDict()
        self.bytes = 0
        self.operations = 0
        self.weight = 1
        self.tag = tag
        """Start tag of the first that waits; while none does, the finish tag of the last that left."""
        self.order = 0
        """Which tenant came first, among those with the same tag."""
        self.in_heap = False


class FairQueue:
    """Batches of many tenants, taken in turn: start-time fair queueing (Goyal, Vin and Cheng, 1996;
    docs/internals/adr/0005).

    A batch costs as much as it has operations. Its start tag is the finish tag of its tenant's batch before, or the
    queue's virtual time when it came, whichever is later. Its finish tag is the start tag plus cost / weight. The batch
    with the smallest start tag leaves first and sets the virtual time. So a tenant that was idle is next, whatever
    others have waiting, and tenants that always have something waiting share by weight.

    The queue has no bound of its own: call :meth:`has_room` before :meth:`push`.
    """

    def __init__(self) -> None:
        self._flows: dict[int, _Flow] = {}
        """By tenant, since the last rest."""
        self._heap: list[tuple[float, int, int]] = []
        """(start tag, order, tenant), once for each tenant with something waiting. After :meth:`remove` an entry may be
        outdated."""
        self._returned: OrderedDict[PendingBatch, None] = OrderedDict()
        """Batches that were sent and came back. They have had their turn and go first."""
        self._virtual_time = 0.0
        self._order = 0
        self._weight = 0
        """Sum of all tenants with something waiting."""
        self.waiting = 0
        self.bytes = 0
        self.operations = 0
        self.rested = True
        """Nothing was pushed since the last rest."""

    def __len__(self) -> int:
        return self.waiting

    def has_room(self, batch: PendingBatch) -> bool:
        """Whether the tenant uses no more than what is free (dynamic thresholds: Choudhury and Hahne, 1998).

        One tenant alone can fill half of the queue, and however many flood it, another one finds room.
        """
        flow = self._flows.get(batch.tenant)
        waiting, size = (len(flow.batches), flow.bytes) if flow is not None else (0, 0)
        return (
            waiting + 1 <= QUEUE_BATCHES_MAX - self.waiting and size + len(batch.body) <= QUEUE_BYTES_MAX - self.bytes
        )

    def ahead(self, tenant: int, weight: int) -> float:
        """About how many operations leave before a batch of this tenant that comes now."""
        flow = self._flows.get(tenant)
        if flow is None or not flow.batches:
            return 0.0
        return min(self.operations, flow.operations * self._weight / weight)

    def push(self, batch: PendingBatch) -> None:
        self.rested = False
        flow = self._flows.get(batch.tenant)
        if flow is None:
            flow = self._flows[batch.tenant] = _Flow(self._virtual_time)
        if not flow.batches:
            if flow.tag < self._virtual_time:
                flow.tag = self._virtual_time
            flow.weight = batch.weight
            self._weight += batch.weight
            self._order += 1
            flow.order = self._order
            if not flow.in_heap:
                flow.in_heap = True
                heappush(self._heap, (flow.tag, flow.order, batch.tenant))
        flow.batches[batch] = None
        size, operations = len(batch.body), batch.operations
        flow.bytes += size
        flow.operations += operations
        self.waiting += 1
        self.bytes += size
        self.operations += operations

    def put_back(self, batch: PendingBatch) -> None:
        """Put it in front of everything. Call it in the reverse of the order in which they left."""
        self._returned[batch] = None
        self._returned.move_to_end(batch, last=False)
        self._count(batch, 1)

    def head(self) -> PendingBatch | None:
        """The next batch."""
        if self._returned:
            return next(iter(self._returned))
        flow = self._first()
        return next(iter(flow.batches)) if flow is not None else None

    def pop(self) -> PendingBatch:
        """Take the next batch. There must be one."""
        if self._returned:
            batch, _ = self._returned.popitem(last=False)
            self._count(batch, -1)
            return batch
        flow = self._first()
        assert flow is not None, "nothing waits"
        batch = next(iter(flow.batches))
        self._virtual_time = flow.tag
        flow.tag += batch.operations / batch.weight
        self._order += 1
        flow.order = self._order
        self._take(flow, batch)
        if flow.batches:
            heapreplace(self._heap, (flow.tag, flow.order, batch.tenant))
        else:
            heappop(self._heap)
            flow.in_heap = False
        return batch

    def _first(self) -> _Flow | None:
        """The tenant whose turn it is. Outdated entries of the heap are put right."""
        while self._heap:
            tag, order, tenant = self._heap[0]
            flow = self._flows[tenant]
            if not flow.batches:
                heappop(self._heap)
                flow.in_heap = False
            elif (tag, order) != (flow.tag, flow.order):
                heapreplace(self._heap, (flow.tag, flow.order, tenant))
            else:
                return flow
        return None

    def remove(self, batch: PendingBatch) -> None:
        """Remove it if it is here. Its tenant is not charged."""
        if batch in self._returned:
            del self._returned[batch]
            self._count(batch, -1)
            return
        flow = self._flows.get(batch.tenant)
        if flow is not None and batch in flow.batches:
            self._take(flow, batch)

    def _take(self, flow: _Flow, batch: PendingBatch) -> None:
        del flow.batches[batch]
        size, operations = len(batch.body), batch.operations
        flow.bytes -= size
        flow.operations -= operations
        if not flow.batches:
            self._weight -= flow.weight
        self.waiting -= 1
        self.bytes -= size
        self.operations -= operations

    def rest(self) -> None:
        """Nothing waits and nothing is in flight: forget who had how much."""
        assert not self.waiting
        self._flows.clear()
        self._heap.clear()
        self._virtual_time = 0.0
        self.rested = True

    def _count(self, batch: PendingBatch, sign: int) -> None:
        self.waiting += sign
        self.bytes += sign * len(batch.body)
        self.operations += sign * batch.operations


REQUESTS_IN_FLIGHT_MAX: Final = 4
LIMIT_MIN: Final = 512
"""With fewer, a group would spend too much CPU per operation."""
LIMIT_START: Final = 2_048
LIMIT_MAX: Final = REQUESTS_IN_FLIGHT_MAX * OPERATIONS_PER_GROUP_REQUEST_MAX
LITTLE: Final = 64
"""With so few operations in flight, a group request takes the shortest time."""
MANY: Final = LIMIT_MIN // 2
"""With so many operations in flight, a group shows how many it can do."""
INCREASE: Final = 128
"""Operations by which the limit grows per limit's worth of answers."""
DECREASE: Final = 0.8
LOWEST_CUT: Final = 0.5
"""The part of the limit that a single decrease leaves at least."""
TARGET_S_MIN: Final = 0.025
"""Group requests that take less are too small to be efficient."""
TARGET_BASES: Final = 3.0
BASE_WINDOW_S: Final = 10.0
SMOOTHING: Final = 1 / 8


class ConcurrencyLimit:
    """How many operations may be in flight to a group, learned from how long its requests take
    (docs/internals/adr/0006).

    The rule is that of Swift (Kumar et al., SIGCOMM 2020): additive increase while a request takes no longer than a
    target, multiplicative decrease in proportion to the excess, at most once per round trip. The target is a multiple
    of the shortest round trip, which is measured while little is in flight. If that never happens, the limit is lowered
    for one round trip (as BBR does), because a figure measured under load would rise with the load.
    """

    def __init__(self) -> None:
        self.limit = float(LIMIT_START)
        self.in_flight = 0
        """Operations."""
        self.round_trip_s = 0.005
        """Smoothed."""
        self.rate = inf
        """Operations per second that the group does while more waits than may be sent. Infinite until that was measured
        with many in flight: a few small requests show nothing."""
        self.target_s = TARGET_S_MIN
        """Longest round trip with which the limit grows."""
        self._base_s = inf
        """Shortest round trip with little in flight, in this window and in the last one that had any."""
        self._base_before_s = inf
        self._window_ends = -inf
        self._probing_since = inf
        self._lowered_at = -inf

    def room(self, waiting: int) -> int:
        """How many of the ``waiting`` operations the next group request may have. Its last batch may exceed it.

        At most half of the limit, so that one request travels while another is worked on. It is 0 rather than a few,
        because small requests would only ever make room for small ones (silly windows, RFC 813).
        """
        allowed = LITTLE if self._probing_since < inf else int(self.limit)
        room = allowed - self.in_flight
        if self.in_flight and room < min(waiting, allowed // REQUESTS_IN_FLIGHT_MAX):
            return 0
        return max(min(room, allowed // 2), 0)

    def sent(self, operations: int, now: float) -> Sample:
        self.in_flight += operations
        return Sample(now, operations, self.in_flight)

    def failed(self, sample: Sample) -> None:
        """Without an answer there is no round trip to learn from."""
        self.in_flight -= sample.operations

    def answered(self, sample: Sample, now: float, *, backlog: bool) -> None:
        """``backlog``: whether more was waiting than could be sent."""
        self.in_flight -= sample.operations
        took_s = max(now - sample.at, 0.0)
        self.round_trip_s += (took_s - self.round_trip_s) * SMOOTHING
        if backlog and took_s and sample.in_flight >= MANY:
            rate = sample.in_flight / took_s
            self.rate = rate if self.rate == inf else self.rate + (rate - self.rate) * SMOOTHING
        self._measure(sample, took_s, now)
        target_s = self.target_s
        if took_s <= target_s:
            if sample.in_flight * 2 >= self.limit:
                self._set(self.limit + INCREASE * sample.operations / self.limit)
        elif sample.at >= self._lowered_at:
            self._lower(1 - DECREASE * (took_s - target_s) / took_s, now)

    def overloaded(self, now: float) -> None:
        """The group refused a request for load."""
        self._lower(LOWEST_CUT, now)

    def reset_rate(self) -> None:
        """Forget the measured throughput. An idle group may have become faster since it was last saturated."""
        self.rate = inf

    def _measure(self, sample: Sample, took_s: float, now: float) -> None:
        if now >= self._window_ends:
            if self._base_s < inf:
                self._base_before_s, self._base_s = self._base_s, inf
            elif self._window_ends > -inf:
                self._probing_since = min(self._probing_since, now)
            self._window_ends = now + BASE_WINDOW_S
        alone = sample.in_flight == sample.operations and sample.at >= self._probing_since
        if sample.in_flight <= LITTLE or alone:
            self._base_s = min(self._base_s, took_s)
            self._probing_since = inf
        base_s = min(self._base_s, self._base_before_s)
        self.target_s = TARGET_S_MIN if base_s == inf else max(TARGET_S_MIN, TARGET_BASES * base_s)

    def _lower(self, factor: float, now: float) -> None:
        self._set(self.limit * max(factor, LOWEST_CUT))
        self._lowered_at = now

    def _set(self, limit: float) -> None:
        self.limit = min(max(limit, float(LIMIT_MIN)), float(LIMIT_MAX))
