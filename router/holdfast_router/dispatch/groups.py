"""The router's view of all groups in the cluster. It tracks their leaders and schedules the sending of requests.

Clients look up the group of a lock name in the slot table, and the group checks that it still has that name.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Mapping
from math import inf

from holdfast.protocol.errors import Code
from holdfast.protocol.messages import META_GROUP, GroupRole, Refusal
from holdfast.protocol.stream import Connection, turn_end

from .group import GroupDispatch
from .records import Outcome, PendingBatch

EXPIRE_EVERY_S = 0.02
UNSERVED_S = 0.7
"""The silence after which SDKs learn that a group does not respond. They ping after waiting for one second."""

Deliver = Callable[[int, Outcome], None]


def no_such_group(group: int) -> Refusal:
    return Refusal(Code.NO_SUCH_GROUP, f"there is no group {group}")


class Groups:
    """Drives the :class:`GroupDispatch` of every group from the event loop. Call :meth:`start` before use.

    ``looked(tenant, rows)`` charges a tenant for the rows that its reads have scanned.
    """

    _nodes: Mapping[int, Connection]
    _deliver: Deliver

    def __init__(self, looked: Callable[[int, int], None]) -> None:
        self._looked = looked
        self._loop = asyncio.get_running_loop()
        self._dispatches: dict[int, GroupDispatch] = {}
        self.of_locks: dict[int, GroupDispatch] = {}
        """The lock groups, that is, all groups except the meta group. Callers may send batches only to these."""
        self._roles: dict[int, GroupRole] = {}
        """The leader of each group, as last announced to callers."""
        self._reported_roles: dict[int, dict[int, GroupRole]] = {}
        """The role that each connected node last reported, by node and group."""
        self._announcements = 0
        self._turn_end = turn_end()
        self._due: dict[GroupDispatch, None] = {}
        """The groups to process after all messages of the current event loop iteration have been read."""
        self._expiry: asyncio.TimerHandle | None = None
        self._busy: dict[GroupDispatch, None] = {}
        """The groups that may have a batch without an outcome. The expiry timer visits only these."""
        self._delaying: dict[GroupDispatch, None] = {}
        """The groups that delay writes. All delays end with the earliest, so that a node wakes once for them."""
        self._delay: asyncio.TimerHandle | None = None
        self._delay_ends = inf
        self._stalled: set[GroupDispatch] = set()
        self.has_stalled = False
        """Whether any lock group is stalled. The value may be ``EXPIRE_EVERY_S`` old."""

    def start(self, nodes: Mapping[int, Connection], deliver: Deliver) -> None:
        """Set the open connections by node, and the function ``deliver(group, outcome)`` that responds to callers."""
        self._nodes = nodes
        self._deliver = deliver

    # Queries.

    @property
    def led(self) -> bool:
        """Whether at least one group is known and every group has a leader."""
        dispatches = self._dispatches.values()
        return bool(dispatches) and all(dispatch.leader for dispatch in dispatches)

    @property
    def leaders(self) -> dict[int, int]:
        """The leader node of each group, or 0 for a group whose leader is unknown."""
        return {group: dispatch.leader for group, dispatch in self._dispatches.items()}

    @property
    def dispatches(self) -> list[GroupDispatch]:
        """The dispatch state of every group, for metrics."""
        return list(self._dispatches.values())

    def unserved(self) -> list[int]:
        """Return the lock groups that have no known leader, or whose leader has not responded for ``UNSERVED_S``."""
        return [
            group
            for group, dispatch in self.of_locks.items()
            if not dispatch.leader or (dispatch.busy and dispatch.breaker.silent_s >= UNSERVED_S)
        ]

    def roles(self) -> list[GroupRole]:
        """Return the leader of each group, to be sent to a new caller."""
        return list(self._roles.values())

    def roles_again(self, groups: Iterable[int]) -> list[GroupRole]:
        """Return a new announcement of the leaders of ``groups``, for callers that may have missed events.

        The announcement makes callers ask for the state of their waiting acquires. Groups without a leader are omitted.
        """
        self._announcements += 1
        led = [group for group in groups if self._dispatches[group].leader]
        for group in led:
            dispatch = self._dispatches[group]
            # SDK 0.1.0 queries its tickets only when the term or the node has changed, so the term is raised
            # artificially.
            self._roles[group] = GroupRole(
                group, dispatch.term + self._announcements, dispatch.leader, True, dispatch.level
            )
        return [self._roles[group] for group in led]

    # From callers.

    def submit(self, group: int, batch: PendingBatch, *, looked: bool = False) -> None:
        """Queue a batch for a group. See :meth:`GroupDispatch.submit`."""
        dispatch = self._dispatches.get(group)
        if dispatch is None:
            self._deliver(group, Outcome(batch, None, no_such_group(group)))
            return
        dispatch.submit(batch, looked=looked)
        self._busy[dispatch] = None
        if self._expiry is None:
            self._expiry = self._loop.call_later(EXPIRE_EVERY_S, self._expire)
        self._wake(dispatch)

    def drop_caller(self, caller: object) -> None:
        for dispatch in self._busy:
            dispatch.drop_caller(caller)

    # From nodes.

    def add(self, groups: Iterable[int]) -> None:
        for group in groups:
            self._dispatch(group)

    def _dispatch(self, group: int) -> GroupDispatch:
        found = self._dispatches.get(group)
        if found is None:
            found = self._dispatches[group] = GroupDispatch(group)
            if group != META_GROUP:
                self.of_locks[group] = found
                self._note_stall(found)
        return found

    def heard(self, node: int, roles: list[GroupRole]) -> list[int]:
        """Handle a node's report of its roles, and return the groups whose leader, term or level has changed.

        Call :meth:`wake` afterwards.
        """
        changed: list[int] = []
        reported = self._reported_roles.setdefault(node, {})
        for role in roles:
            reported[role.group] = role
            dispatch = self._dispatch(role.group)
            before = (dispatch.leader, dispatch.term, dispatch.level)
            dispatch.role(node, role)
            if dispatch.leader and (dispatch.leader, dispatch.term, dispatch.level) != before:
                changed.append(role.group)
        return changed

    def repeated(self, node: int, roles: list[GroupRole]) -> list[int]:
        """Return the groups that the node leads if this report repeats its previous one, or else an empty list.

        A node repeats its roles to signal that it had events for this router that it could not send.
        """
        reported = self._reported_roles.get(node, {})
        if any(reported.get(role.group) != role for role in roles):
            return []
        return [role.group for role in roles if role.ready and self._dispatches[role.group].leader == node]

    def disconnected(self, node: int) -> None:
        """Requeue the batches that were in flight to a disconnected node. Call :meth:`wake` afterwards."""
        self._reported_roles.pop(node, None)
        for dispatch in self._dispatches.values():
            dispatch.disconnected(node)

    def timed(self, group: int, request: int, body: bytes) -> None:
        self._dispatches[group].timed(request, body)

    def answered(self, group: int, request: int, body: bytes) -> None:
        dispatch = self._dispatches[group]
        dispatch.answered(request, body, self._loop.time())
        while dispatch.looked:
            self._looked(*dispatch.looked.popitem())
        self._wake(dispatch)

    def contended(self, group: int) -> None:
        """Record that a group has sent events, such as grants to waiting clients."""
        dispatch = self._dispatches.get(group)
        if dispatch is not None:
            dispatch.pacer.contended(self._loop.time())

    def refused(self, group: int, request: int, refusal: Refusal) -> None:
        dispatch = self._dispatches.get(group)
        if dispatch is not None:
            dispatch.refused(request, refusal, self._loop.time())
            self._wake(dispatch)

    # Scheduling.

    def wake(self) -> None:
        """Schedule every group for processing at the end of the current event loop iteration."""
        for dispatch in self._dispatches.values():
            self._wake(dispatch)
            self._note_stall(dispatch)

    def _note_stall(self, dispatch: GroupDispatch) -> None:
        if dispatch.is_stalled and dispatch.group != META_GROUP:
            self._stalled.add(dispatch)
        else:
            self._stalled.discard(dispatch)
        self.has_stalled = bool(self._stalled)

    def _wake(self, dispatch: GroupDispatch) -> None:
        if not self._due:
            self._turn_end.put_off(self._turn)
        self._due[dispatch] = None

    def _turn(self) -> None:
        now = self._loop.time()
        due, self._due = self._due, {}
        for dispatch in due:
            if dispatch.unanswered:
                dispatch.turn(now)
                if dispatch.is_delaying:
                    self._resume_later(dispatch, now)
            while dispatch.group_requests:
                group_requests, dispatch.group_requests = dispatch.group_requests, []
                for group_request in group_requests:
                    node = self._nodes.get(group_request.node)
                    if node is None:
                        dispatch.unsent(group_request)
                    else:
                        node.send(group_request.kind, dispatch.group, group_request.request, group_request.body)
            if dispatch.outcomes:
                self._deliver_all(dispatch)

    def _resume_later(self, dispatch: GroupDispatch, now: float) -> None:
        self._delaying[dispatch] = None
        if dispatch.pacer.send_by < self._delay_ends:
            if self._delay is not None:
                self._delay.cancel()
            self._delay_ends = dispatch.pacer.send_by
            self._delay = self._loop.call_later(self._delay_ends - now, self._resume)

    def _resume(self) -> None:
        self._delay, self._delay_ends = None, inf
        delaying, self._delaying = self._delaying, {}
        for dispatch in delaying:
            dispatch.pacer.hurry()
            self._wake(dispatch)

    def _expire(self) -> None:
        """Fail the batches that are past their deadline. This runs on a timer while any group is busy."""
        self._expiry = None
        now = self._loop.time()
        for dispatch in list(self._busy):
            if dispatch.busy:
                if self._expiry is None:
                    self._expiry = self._loop.call_later(EXPIRE_EVERY_S, self._expire)
                dispatch.expire(now)
                self._wake(dispatch)
            else:
                del self._busy[dispatch]
            self._note_stall(dispatch)

    def settle(self, group: int) -> None:
        """Deliver a group's outcomes now instead of at the end of the event loop iteration."""
        if group in self._dispatches:
            self._deliver_all(self._dispatches[group])

    def _deliver_all(self, dispatch: GroupDispatch) -> None:
        outcomes, dispatch.outcomes = dispatch.outcomes, []
        for outcome in outcomes:
            self._deliver(dispatch.group, outcome)

    def close(self) -> None:
        if self._expiry is not None:
            self._expiry.cancel()
        if self._delay is not None:
            self._delay.cancel()
