"""The router's view of all groups in the cluster. It tracks their leaders and schedules the sending of requests.

Clients look up the group of a lock name in the slot table, and the group checks that it still has that name.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Mapping
from math import inf
from typing import Final

from holdfast_common.protocol.errors import Code, Overloaded
from holdfast_common.protocol.frames import Event, EventKind
from holdfast_common.protocol.messages import META_GROUP, GroupRole, Refusal
from holdfast_common.protocol.stream import Connection, turn_end

from ..overload import Overload
from .group import GroupDispatch
from .pacing import ROUND_GROUPS_MIN
from .records import Outcome, PendingBatch

EXPIRE_EVERY_S = 0.02
UNSERVED_S = 0.7
"""The silence after which SDKs learn that a group does not respond. They ping after waiting for one second."""
BUSY_S: Final = 3.0
"""The time for which a node counts as short of CPU time after it has reported that."""
NODE_BURST_OPERATIONS: Final = 500
"""The work that is never an overload of a node. It is small, because each router sees only its own part."""

_LOST: Final = int(EventKind.LOST)

Deliver = Callable[[int, Outcome], None]


def no_such_group(group: int) -> Refusal:
    return Refusal(Code.NO_SUCH_GROUP, f"there is no group {group}")


class Groups:
    """Drives the :class:`GroupDispatch` of every group from the event loop. Call :meth:`start` before use.

    ``charge_rows(tenant, rows)`` charges a tenant for the rows that its reads have scanned.
    """

    _nodes: Mapping[int, Connection]
    _deliver: Deliver

    def __init__(self, charge_rows: Callable[[int, int], None]) -> None:
        self._charge_rows = charge_rows
        self._loop = asyncio.get_running_loop()
        self._dispatches: dict[int, GroupDispatch] = {}
        self.of_locks: dict[int, GroupDispatch] = {}
        """The shard groups, that is, all groups except the meta group. Callers may send batches only to these."""
        self.leaders: dict[int, int] = {}
        """The leader node of each group, or 0 for a group whose leader is unknown."""
        self._roles: dict[int, GroupRole] = {}
        """The leader of each group, as last announced to callers."""
        self._reported_roles: dict[int, dict[int, GroupRole]] = {}
        """The role that each connected node last reported, by node and group."""
        self._turn_end = turn_end()
        self._scheduled: dict[GroupDispatch, None] = {}
        """The groups to process after all messages of the current event loop iteration have been read."""
        self._expiry_timer: asyncio.TimerHandle | None = None
        self._busy_dispatches: dict[GroupDispatch, None] = {}
        """The groups that may have a batch without an outcome. The expiry timer visits only these."""
        self._delaying_dispatches: dict[GroupDispatch, None] = {}
        """The groups that delay writes. All delays end with the earliest, so that a node wakes once for them."""
        self._delay_timer: asyncio.TimerHandle | None = None
        self._delay_ends_at = inf
        self._round: dict[GroupDispatch, None] = {}
        """The groups that were sent small writes together and have not responded yet. Other small writes wait for them,
        so that the nodes get all groups' entries in one turn and one sync (ADR 8)."""
        self._round_began_at = -inf
        self._stalled: set[GroupDispatch] = set()
        self.has_stalled = False
        """Whether any shard group is stalled. The value may be ``EXPIRE_EVERY_S`` old."""
        self._busy_until: dict[int, float] = {}
        """The time until which each node counts as short of CPU time."""
        self.has_busy_leader = False
        """Whether any node may be short of CPU time, so that :meth:`admit` must see new work."""
        self.overload = Overload("a node", self._count_unanswered, NODE_BURST_OPERATIONS)

    def start(self, nodes: Mapping[int, Connection], deliver: Deliver) -> None:
        """Set the open connections by node, and the function ``deliver(group, outcome)`` that responds to callers."""
        self._nodes = nodes
        self._deliver = deliver

    # Queries.

    @property
    def have_leaders(self) -> bool:
        """Whether at least one group is known and every group has a leader."""
        dispatches = self._dispatches.values()
        return bool(dispatches) and all(dispatch.leader for dispatch in dispatches)

    @property
    def is_level_too_low(self) -> bool:
        """Whether the leader of any group has announced a level at which this release does not serve."""
        return any(dispatch.is_level_too_low for dispatch in self._dispatches.values())

    @property
    def cluster_level(self) -> int:
        """The meta group's level, or 0 if it is not known. Only groups added during an upgrade rise after it."""
        return self._dispatches[META_GROUP].level if META_GROUP in self._dispatches else 0

    @property
    def dispatches(self) -> list[GroupDispatch]:
        """The dispatch state of every group, for metrics."""
        return list(self._dispatches.values())

    def unserved(self) -> list[int]:
        """Return the shard groups that have no known leader, or whose leader has not responded for ``UNSERVED_S``."""
        return [
            group
            for group, dispatch in self.of_locks.items()
            if not dispatch.leader or (dispatch.busy and dispatch.breaker.silent_s >= UNSERVED_S)
        ]

    def roles(self) -> list[GroupRole]:
        """Return the leader of each group, to be sent to a new caller."""
        return list(self._roles.values())

    def reannounce_roles(self, groups: Iterable[int]) -> list[GroupRole]:
        """Return a new announcement of the leaders of ``groups``, for callers that may have missed events.

        The announcement makes callers ask for the state of their waiting acquires. Groups without a leader are omitted.
        """
        with_leader = [group for group in groups if self._dispatches[group].leader]
        for group in with_leader:
            dispatch = self._dispatches[group]
            self._roles[group] = GroupRole(group, dispatch.term, dispatch.leader, True, dispatch.level)
        return [self._roles[group] for group in with_leader]

    # From callers.

    def admit(self, groups: Iterable[int], tenant: int, operations: int) -> Overloaded | None:
        """Return the error for new work that would wait too long for a leader that is short of CPU time, or None.

        A slow disk delays responses too, but rejecting work would not help, so the leader must have reported it.
        """
        now = self._loop.time()
        self.has_busy_leader = now < max(self._busy_until.values(), default=now)
        dispatches = [self.of_locks[group] for group in groups if group in self.of_locks]
        waits_s = [each.queueing_s(now) for each in dispatches if now < self._busy_until.get(each.leader, now)]
        return self.overload.admit(tenant, operations, max(waits_s), now) if waits_s else None

    def _count_unanswered(self) -> int:
        queues = [queue for dispatch in self._busy_dispatches for queue in dispatch.send_queues.values()]
        return sum(queue.operations + queue.limit.in_flight for queue in queues)

    def submit(self, group: int, batch: PendingBatch, *, looked: bool = False) -> None:
        """Queue a batch for a group. See :meth:`GroupDispatch.submit`."""
        dispatch = self._dispatches.get(group)
        if dispatch is None:
            self._deliver(group, Outcome(batch, None, no_such_group(group)))
            return
        dispatch.submit(batch, looked=looked)
        self._busy_dispatches[dispatch] = None
        if self._expiry_timer is None:
            self._expiry_timer = self._loop.call_later(EXPIRE_EVERY_S, self._expire)
        self._wake(dispatch)

    def drop_caller(self, caller: object) -> None:
        for dispatch in self._busy_dispatches:
            dispatch.drop_caller(caller)

    # From nodes.

    def add(self, groups: Iterable[int]) -> None:
        for group in groups:
            self._ensure_dispatch(group)

    def _ensure_dispatch(self, group: int) -> GroupDispatch:
        dispatch = self._dispatches.get(group)
        if dispatch is None:
            dispatch = self._dispatches[group] = GroupDispatch(group)
            self.leaders[group] = 0
            if group != META_GROUP:
                self.of_locks[group] = dispatch
                self._update_stalled(dispatch)
        return dispatch

    def on_roles(self, node: int, roles: list[GroupRole]) -> list[int]:
        """Handle a node's report of its roles, and return the groups whose leader, term or level has changed.

        Call :meth:`wake` afterwards.
        """
        changed: list[int] = []
        reported = self._reported_roles.setdefault(node, {})
        for role in roles:
            reported[role.group] = role
            dispatch = self._ensure_dispatch(role.group)
            before = (dispatch.leader, dispatch.term, dispatch.level)
            dispatch.on_role(node, role)
            self.leaders[role.group] = dispatch.leader
            if dispatch.leader and (dispatch.leader, dispatch.term, dispatch.level) != before:
                changed.append(role.group)
        return changed

    def groups_with_lost_events(self, node: int, roles: list[GroupRole]) -> list[int]:
        """Return the groups that the node leads if this report repeats its previous one, or else an empty list.

        A node repeats its roles to signal that it had events for this router that it could not send.
        """
        reported = self._reported_roles.get(node, {})
        if any(reported.get(role.group) != role for role in roles):
            return []
        return [role.group for role in roles if role.ready and self._dispatches[role.group].leader == node]

    def on_disconnect(self, node: int) -> None:
        """Requeue the batches that were in flight to a disconnected node. Call :meth:`wake` afterwards."""
        self._reported_roles.pop(node, None)
        self._busy_until.pop(node, None)
        for dispatch in self._dispatches.values():
            dispatch.on_disconnect(node)
            self.leaders[dispatch.group] = dispatch.leader

    def on_busy(self, node: int) -> None:
        """Handle a node's report that it is short of CPU time."""
        self._busy_until[node], self.has_busy_leader = self._loop.time() + BUSY_S, True

    def on_times(self, group: int, request_id: int, body: bytes) -> None:
        """Pass the leader's timings of a traced group request to that group's dispatcher."""
        self._dispatches[group].on_times(request_id, body)

    def on_response(self, group: int, request_id: int, body: bytes) -> None:
        dispatch = self._dispatches[group]
        dispatch.on_response(request_id, body, self._loop.time())
        while dispatch.rows_scanned:
            self._charge_rows(*dispatch.rows_scanned.popitem())
        self._wake(dispatch)

    def on_contention(self, group: int, events: list[Event]) -> None:
        """Record which tenants have waiters in a group. Every event shows that, except the loss of a lock."""
        dispatch = self._dispatches.get(group)
        if dispatch is not None:
            now = self._loop.time()
            for event in events:
                if event.kind != _LOST:
                    dispatch.pacer.on_contention(now, event.tenant)

    def on_refusal(self, group: int, request_id: int, refusal: Refusal) -> None:
        dispatch = self._dispatches.get(group)
        if dispatch is not None:
            dispatch.on_refusal(request_id, refusal, self._loop.time())
            self.leaders[group] = dispatch.leader
            self._wake(dispatch)

    # Scheduling.

    def wake(self) -> None:
        """Schedule every group for processing at the end of the current event loop iteration."""
        for dispatch in self._dispatches.values():
            self._wake(dispatch)
            self._update_stalled(dispatch)

    def _update_stalled(self, dispatch: GroupDispatch) -> None:
        if dispatch.is_stalled and dispatch.group != META_GROUP:
            self._stalled.add(dispatch)
        else:
            self._stalled.discard(dispatch)
        self.has_stalled = bool(self._stalled)

    @property
    def has_slow(self) -> bool:
        """Whether any group that has requests to answer responds late or not at all."""
        return any(dispatch.is_slow for dispatch in self._busy_dispatches)

    def slow_leaders(self) -> set[int]:
        """Return the leaders of the groups that :attr:`has_slow` finds. A group without a leader adds 0."""
        return {dispatch.leader for dispatch in self._busy_dispatches if dispatch.is_slow}

    def _wake(self, dispatch: GroupDispatch) -> None:
        """Schedule a group for sending and delivery at the end of the current event loop iteration."""
        if not self._scheduled:
            self._turn_end.defer(self._process_scheduled)
        self._scheduled[dispatch] = None

    def _process_scheduled(self) -> None:
        now = self._loop.time()
        scheduled, self._scheduled = self._scheduled, {}
        if self._round:
            self._leave_round(scheduled, now)
        sent: dict[GroupDispatch, None] = {}
        for dispatch in scheduled:
            if dispatch.unanswered:
                dispatch.send_queued(now, self._round_began_at)
                if dispatch.delayed_until:
                    self._schedule_delay_end(dispatch, now)
                if dispatch.group_requests and dispatch.is_collecting(now):
                    sent[dispatch] = None
            while dispatch.group_requests:
                group_requests, dispatch.group_requests = dispatch.group_requests, []
                for group_request in group_requests:
                    node = self._nodes.get(group_request.node)
                    if node is None:
                        dispatch.on_send_failed(group_request)
                        self.leaders[dispatch.group] = dispatch.leader
                    else:
                        node.send(group_request.kind, dispatch.group, group_request.request, group_request.body)
            if dispatch.outcomes:
                self._deliver_all(dispatch)
        if len(sent) >= ROUND_GROUPS_MIN and not self._round:
            self._round, self._round_began_at = sent, now

    def _leave_round(self, scheduled: dict[GroupDispatch, None], now: float) -> None:
        """Remove the groups that have responded from the round. After the last, schedule those that wait."""
        for dispatch in scheduled:
            if dispatch in self._round and not dispatch.is_collecting(now):
                del self._round[dispatch]
        if not self._round:
            scheduled.update(self._take_delaying())

    def _schedule_delay_end(self, dispatch: GroupDispatch, now: float) -> None:
        """Make the shared timer fire by the time this group must send the writes that it delays for batching."""
        self._delaying_dispatches[dispatch] = None
        if dispatch.delayed_until < self._delay_ends_at:
            if self._delay_timer is not None:
                self._delay_timer.cancel()
            self._delay_ends_at = dispatch.delayed_until
            self._delay_timer = self._loop.call_later(self._delay_ends_at - now, self._end_delays)

    def _end_delays(self) -> None:
        for dispatch in self._take_delaying():
            dispatch.pacer.end_delay()
            self._wake(dispatch)

    def _take_delaying(self) -> dict[GroupDispatch, None]:
        """End the round and the timer, and return the groups that have delayed writes."""
        if self._delay_timer is not None:
            self._delay_timer.cancel()
        self._delay_timer, self._delay_ends_at = None, inf
        self._round, self._round_began_at = {}, -inf
        delaying, self._delaying_dispatches = self._delaying_dispatches, {}
        return delaying

    def _expire(self) -> None:
        """Fail the batches that are past their deadline. This runs on a timer while any group is busy."""
        self._expiry_timer = None
        now = self._loop.time()
        for dispatch in list(self._busy_dispatches):
            if dispatch.busy:
                if self._expiry_timer is None:
                    self._expiry_timer = self._loop.call_later(EXPIRE_EVERY_S, self._expire)
                dispatch.expire(now)
                self._wake(dispatch)
            else:
                del self._busy_dispatches[dispatch]
            self._update_stalled(dispatch)

    def deliver_now(self, group: int) -> None:
        """Deliver a group's outcomes now instead of at the end of the event loop iteration."""
        if group in self._dispatches:
            self._deliver_all(self._dispatches[group])

    def _deliver_all(self, dispatch: GroupDispatch) -> None:
        outcomes, dispatch.outcomes = dispatch.outcomes, []
        for outcome in outcomes:
            self._deliver(dispatch.group, outcome)

    def close(self) -> None:
        if self._expiry_timer is not None:
            self._expiry_timer.cancel()
        if self._delay_timer is not None:
            self._delay_timer.cancel()
