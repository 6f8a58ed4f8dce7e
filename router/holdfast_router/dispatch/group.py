"""Takes batches for one group and puts them into group requests to its leader. Sans-io.

Batches that arrive while enough requests are in flight leave together in the next one, tenants in turn. A batch may be
sent to several leaders one after the other. That is safe, because operations are exactly-once by (client, seq). The
batch may be called rejected only when every copy that was sent was certainly refused.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from math import ceil, exp, inf
from typing import Final

from holdfast.protocol.errors import Code
from holdfast.protocol.frames import DROPPED, UNREADABLE, Status, decode_raw_list, encode
from holdfast.protocol.messages import GroupRole, Msg, Refusal

from ..operation_kinds import LOOKING_AT_MANY
from .queues import SendQueue
from .records import GroupRequest, InFlight, Outcome, PendingBatch, decode_tokens

RETRY_S = 0.02
"""Pause before a leader that refuses and names no other is asked again."""
_PAUSE_MS = 100
"""Retry-After for callers whose batches are not sent again. By then a busy group has earned more budget."""

_PAIR = b"\x92"
"""msgpack's header of a :class:`~holdfast.protocol.messages.GroupRequestBody`, which is made of encoded parts."""
_TRIPLE = b"\x93"
"""Likewise, of one with a trace context."""

PUT_OFF_ROWS: Final = 32
"""What it costs, in rows, to carry a read that the group put off: its client sends it again."""

_AGAIN = "send the same operations again with the same sequence numbers"
_ELSEWHERE = (Code.NOT_LEADER, Code.OUTCOME_UNKNOWN, Code.NO_SUCH_GROUP)
"""Refusals after which another node may help."""


class GroupDispatch:
    def __init__(self, group: int) -> None:
        self.group = group
        self.leader = 0
        """The node that leads the group; 0 when unknown."""
        self.term = 0
        """Highest term of a leader seen so far."""
        self.level = 0
        """Of the group's state, as its leader said last."""
        self.send_queues = {int(Msg.OPS): SendQueue(group), int(Msg.READ): SendQueue(group)}
        self.breaker = Breaker()
        self._budget = ResendBudget()
        self._in_flight: dict[int, InFlight] = {}
        self._too_often = f"group {group} loses its leader again and again"
        self._next_request = 1
        self._ask_again_at = 0.0
        self._asking = False
        """Whether the leader said that it does not lead, and no node has named another one since."""
        self._now = 0.0
        self.unanswered: dict[object, dict[PendingBatch, None]] = {}
        """Batches without an outcome, by caller, in the order in which they came."""
        self._first_deadline = inf
        """No unanswered batch has an earlier deadline."""
        self.group_requests: list[GroupRequest] = []
        self.outcomes: list[Outcome] = []
        self.looked: Counter[int] = Counter()
        """Rows that reads looked at, by the tenant to be charged for them, also when its caller has gone."""
        self.refusals: Counter[int] = Counter()
        """Operations refused here or by the group since the start, by code."""

    # Input.

    def submit(self, batch: PendingBatch, *, looked: bool = False) -> None:
        """``looked``: :meth:`SendQueue.refusal` has just found room and time for it."""
        queue = self.send_queues[batch.kind]
        refusal = None if looked else queue.refusal(batch)
        if refusal is None and self.breaker.open:
            refusal = self._broken(batch)
        if refusal is not None:
            self._finish(batch, None, refusal)
            return
        if not (self.unanswered or self._in_flight):
            self.breaker.start_waiting(batch.arrived)
        queue.push(batch)
        mine = self.unanswered.get(batch.caller)
        if mine is None:
            self.unanswered[batch.caller] = {batch: None}
        else:
            mine[batch] = None
        if batch.deadline < self._first_deadline:
            self._first_deadline = batch.deadline

    def _broken(self, batch: PendingBatch) -> Refusal | None:
        if batch.priority:
            return None
        again_s = self.breaker.admits_in_s(batch.arrived)
        if not again_s:
            return None
        text = f"group {self.group} does not answer: try again later"
        return Refusal(Code.UNAVAILABLE, text, ceil(1000 * again_s))

    def role(self, sender: int, role: GroupRole) -> None:
        """A node says who leads. Only the leader itself is believed, and a higher term wins."""
        if role.ready and role.node == sender and role.term >= self.term:
            if role.term > self.term or self.leader != sender:
                self._recall(lambda in_flight: in_flight.node != sender or in_flight.term < role.term)
                self._asking = False
                self.breaker.leader_found()
            self.leader, self.term, self.level = sender, role.term, role.level
        elif self.leader == sender and not role.ready:
            self.leader = 0
            self._recall(lambda in_flight: in_flight.node == sender)

    def disconnected(self, node: int) -> None:
        if self.leader == node:
            self.leader = 0
        self._recall(lambda in_flight: in_flight.node == node)

    def unsent(self, group_request: GroupRequest) -> None:
        """There was no connection to send the group request over."""
        in_flight = self._failed(group_request.request)
        if in_flight is not None:
            for batch in in_flight.batches:
                batch.copies -= 1
            self._put_back([batch for batch in in_flight.batches if not batch.done])
        self.disconnected(group_request.node)

    def timed(self, request: int, body: bytes) -> None:
        """The leader says how long a traced group request took."""
        in_flight = self._in_flight.get(request)
        if in_flight is not None:
            for batch in in_flight.batches:
                if batch.trace is not None:
                    batch.trace.timed(body)

    def answered(self, request: int, body: bytes, now: float) -> None:
        self._now = now
        in_flight = self._in_flight.pop(request, None)
        if in_flight is None:
            return
        self.send_queues[in_flight.kind].ended(in_flight.sample, now)
        self.breaker.answered(now)
        self._asking = False
        try:
            answers = decode_raw_list(body)
        except UNREADABLE:
            answers = []
        if len(answers) != len(in_flight.batches):
            self._reject(in_flight, Refusal(Code.BAD_MESSAGE, "the node could not read a batch of this group request"))
            return
        for batch, answer in zip(in_flight.batches, map(bytes, answers), strict=True):
            if batch.looks and answer != DROPPED:
                self.looked[batch.tenant] += looked_at(batch.looks, answer)
            if answer == DROPPED:
                self._reject_one(batch, self.send_queues[in_flight.kind].overdue(batch))
            else:
                self._finish(batch, answer)

    def refused(self, request: int, refusal: Refusal, now: float) -> None:
        self._now = now
        in_flight = self._failed(request)
        if in_flight is None:
            return
        if refusal.code in (Code.NOT_LEADER, Code.NO_SUCH_GROUP, Code.OVERLOADED):
            for batch in in_flight.batches:
                batch.copies -= 1
        if refusal.code in _ELSEWHERE:
            self._look_elsewhere(in_flight.node, refusal.leader, now)
            self._requeue(in_flight)
            return
        self.breaker.answered(now)
        if refusal.code == Code.OVERLOADED:
            self.send_queues[in_flight.kind].limit.overloaded(now)
            self._ask_again_at = now + refusal.retry_after_ms / 1000
            self._requeue(in_flight)
        else:
            self._reject(in_flight, refusal)

    def _look_elsewhere(self, node: int, leader: int, now: float) -> None:
        """``node`` does not lead. ``leader``: who does, as far as it knows, or 0."""
        if self.leader != node:
            return
        if leader not in (0, node):
            self.leader = leader
            self._asking = False
        else:
            # It will say who leads when it knows. In case that message is lost, it is asked again.
            self._ask_again_at = now + RETRY_S
            self._asking = True

    def _reject(self, in_flight: InFlight, refusal: Refusal) -> None:
        for batch in in_flight.batches:
            self._reject_one(batch, refusal)

    def _reject_one(self, batch: PendingBatch, refusal: Refusal) -> None:
        """The last copy had no effect. An earlier one may have had one."""
        if batch.copies > 1:
            text = f"{refusal.message}; an earlier copy may have been carried out"
            self._finish(batch, None, Refusal(Code.OUTCOME_UNKNOWN, text))
        else:
            self._finish(batch, None, refusal)

    # Work.

    def turn(self, now: float) -> None:
        """Make as many group requests as may be sent."""
        self._now = now
        if not self.leader or not self.unanswered or now < self._ask_again_at:
            return
        if self._asking:
            self._ask(now)
            return
        for kind, queue in self.send_queues.items():
            while batches := queue.gather():
                self._send(kind, batches, now)

    def _ask(self, now: float) -> None:
        """Send one batch to find out whether the node leads again; the others wait."""
        for kind, queue in self.send_queues.items():
            if not self._in_flight and (batches := queue.gather(batches_max=1)):
                self._send(kind, batches, now)

    def _send(self, kind: int, batches: list[PendingBatch], now: float) -> None:
        request = self._next_request
        self._next_request = request % 0xFFFFFFFF + 1
        operations = 0
        first_time = 0
        traceparent = ""
        time_left_ms: list[int] = []
        parts = [_array_header(len(batches))]
        for batch in batches:
            parts.append(batch.body)
            first_time += not batch.sends
            batch.sends += 1
            batch.copies += 1
            operations += batch.operations
            if batch.trace is not None:
                batch.trace.sent(self.leader)
                traceparent = batch.trace.traceparent
            # Releases and keepalives are of use however late they arrive.
            time_left_ms.append(0 if batch.priority else max(int(1000 * (batch.deadline - now)), 1))
        self._budget.sent(first_time, now)
        queue = self.send_queues[kind]
        queue.requests_in_flight += 1
        self._in_flight[request] = InFlight(self.leader, self.term, kind, queue.limit.sent(operations, now), batches)
        if traceparent:
            parts.append(encode(traceparent))
        body = (_TRIPLE if traceparent else _PAIR) + encode(time_left_ms) + b"".join(parts)
        self.group_requests.append(GroupRequest(self.leader, kind, request, body))

    def expire(self, now: float) -> None:
        """Answer batches past their deadline: outcome unknown when a copy may have been carried out, else rejected."""
        self._now = now
        if self.busy:
            self.breaker.look(now)
        if now < self._first_deadline:
            return
        batches = [batch for mine in self.unanswered.values() for batch in mine]
        for batch in batches:
            self._expire(batch, now)
        for batch in batches:
            if batch.done:
                self.send_queues[batch.kind].remove(batch)
        self._first_deadline = min((batch.deadline for batch in batches if not batch.done), default=inf)

    def _expire(self, batch: PendingBatch, now: float) -> None:
        if batch.deadline > now:
            return
        if batch.copies:
            text = f"group {self.group} did not answer in time; {_AGAIN}"
            self._finish(batch, None, Refusal(Code.OUTCOME_UNKNOWN, text))
        elif self.leader:
            self._finish(batch, None, self.send_queues[batch.kind].overdue(batch))
        else:
            text = f"could not reach a leader of group {self.group} in time"
            self._finish(batch, None, Refusal(Code.UNAVAILABLE, text, int(1000 * RETRY_S)))

    def drop_caller(self, caller: object) -> None:
        """The caller has gone. Its batches in flight are not recalled."""
        for batch in self.unanswered.pop(caller, ()):
            batch.done = True
            self.send_queues[batch.kind].remove(batch)

    @property
    def busy(self) -> bool:
        """Whether anything waits or is in flight, also for callers that have gone."""
        return bool(self._in_flight or self.unanswered)

    def _failed(self, request: int) -> InFlight | None:
        """A group request failed."""
        in_flight = self._in_flight.pop(request, None)
        if in_flight is not None:
            self.send_queues[in_flight.kind].ended(in_flight.sample, None)
        return in_flight

    def _recall(self, which: Callable[[InFlight], bool]) -> None:
        for request in [request for request, in_flight in self._in_flight.items() if which(in_flight)][::-1]:
            in_flight = self._failed(request)
            assert in_flight is not None
            self._requeue(in_flight)

    def _requeue(self, in_flight: InFlight) -> None:
        """Queue its batches in front, in their order, as far as the budget for sending again allows."""
        again: list[PendingBatch] = []
        for batch in in_flight.batches:
            if batch.done:
                continue
            if self._budget.take(self._now):
                again.append(batch)
            elif batch.copies:
                text = f"{self._too_often}; {_AGAIN}"
                self._finish(batch, None, Refusal(Code.OUTCOME_UNKNOWN, text, _PAUSE_MS))
            else:
                self._finish(batch, None, Refusal(Code.UNAVAILABLE, self._too_often, _PAUSE_MS))
        self._put_back(again)

    def _put_back(self, batches: list[PendingBatch]) -> None:
        for batch in reversed(batches):
            self.send_queues[batch.kind].put_back(batch)

    def _finish(self, batch: PendingBatch, answers: bytes | None, refusal: Refusal | None = None) -> None:
        if not batch.done:
            batch.done = True
            if refusal is not None:
                self.refusals[refusal.code] += batch.operations
            mine = self.unanswered.get(batch.caller)
            if mine is not None and batch in mine:
                del mine[batch]
                if not mine:
                    del self.unanswered[batch.caller]
            self.outcomes.append(Outcome(batch, answers, refusal))


def _array_header(count: int) -> bytes:
    """Return the msgpack header of an array. Group requests are assembled from batches that are already encoded."""
    if count < 16:
        return bytes([0x90 | count])
    return b"\xdc" + count.to_bytes(2, "big")


def looked_at(kinds: bytes, answers: bytes) -> int:
    """Rows and slots that the reads of a batch looked at; 0 when the node does not say it."""
    found = decode_tokens(answers)
    rows = sum(token for kind, token in zip(kinds, found.tokens, strict=False) if kind in LOOKING_AT_MANY)
    return rows + found.statuses.count(Status.AGAIN) * PUT_OFF_ROWS


SILENT_S: Final = 3.0
"""Silence after which the breaker opens. An election takes half of it at worst, so one leaves it closed."""
PROBE_S_MIN: Final = 0.25
PROBE_S_MAX: Final = 1.0
"""Pause between two probes, doubled each time. Callers are told to retry when the next one is due."""


class Breaker:
    """A circuit breaker (Nygard, *Release It!*, 2007): a group that does not answer is spared the load.

    It opens when answers were outstanding for ``SILENT_S`` in all and none came. Then it lets one batch through at a
    time, and any answer closes it.
    """

    def __init__(self) -> None:
        self.open = False
        self._silent_s = 0.0
        self._counted_until = 0.0
        """Until when the silence was counted. It counts only while an answer is outstanding."""
        self._probe_at = 0.0
        self._pause_s = PROBE_S_MIN

    def admits_in_s(self, now: float) -> float:
        """0 when a batch may pass now, and then it must be sent; else seconds until the next one may."""
        if not self.open:
            return 0.0
        if now < self._probe_at:
            return self._probe_at - now
        self._probe_at = now + self._pause_s
        self._pause_s = min(self._pause_s * 2, PROBE_S_MAX)
        return 0.0

    def start_waiting(self, now: float) -> None:
        """Start counting silence. Call this when a batch arrives and no response was outstanding before."""
        self._counted_until = now

    def answered(self, now: float) -> None:
        self.open = False
        self._silent_s = 0.0
        self._counted_until = now

    def look(self, now: float) -> None:
        """To be called regularly while an answer is outstanding."""
        self._silent_s += max(now - self._counted_until, 0.0)
        self._counted_until = now
        if not self.open and self._silent_s >= SILENT_S:
            self.open = True
            self._pause_s = PROBE_S_MIN
            self._probe_at = now + self._pause_s

    def leader_found(self) -> None:
        """The next batch may pass as a probe."""
        self._probe_at = 0.0


RATIO: Final = 0.1
FLOOR: Final = 1_024
"""Batches that may always be sent again within ``MEMORY_S``: what a quiet group had in flight."""
MEMORY_S: Final = 10.0


class ResendBudget:
    """Limits how many batches of a lost leader are sent to the next one, so that trouble does not add load.

    The budget is a part of what was sent lately: both counts fade with the time constant ``MEMORY_S``. It is not saved
    up, because everything in flight comes back at once. A router refuses what is beyond the budget, since the caller
    still has the batch. An SDK cannot refuse, because its sequence numbers have to be answered some day; it waits
    (``holdfast.core.runtime``).
    """

    def __init__(self) -> None:
        self._sent = 0.0
        self._again = 0.0
        self._at = 0.0

    def sent(self, batches: int, now: float) -> None:
        """So many batches were sent for the first time. Earlier ones count less from now on."""
        self._decay(now)
        self._sent += batches

    def take(self, now: float) -> bool:
        """Whether one more batch may be sent again."""
        self._decay(now)
        if self._again + 1 > FLOOR + RATIO * self._sent:
            return False
        self._again += 1
        return True

    def _decay(self, now: float) -> None:
        if now > self._at:
            kept = exp((self._at - now) / MEMORY_S)
            self._sent *= kept
            self._again *= kept
            self._at = now
