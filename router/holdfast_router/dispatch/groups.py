"""All groups of a cluster as its router sees them: their leaders, and when group requests are sent.

Which group stores a name, clients look up in the slot table; ``sdk.requests.RequestChecker`` checks it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Mapping
from typing import Final

from holdfast.protocol.errors import Code
from holdfast.protocol.messages import GroupRole, Refusal
from holdfast.protocol.stream import Connection, turn_end

from .group import GroupDispatch
from .records import Outcome, PendingBatch

META_GROUP: Final = 0
EXPIRE_EVERY_S = 0.02

Deliver = Callable[[int, Outcome], None]


def no_such_group(group: int) -> Refusal:
    return Refusal(Code.NO_SUCH_GROUP, f"there is no group {group}")


class Groups:
    """Call :meth:`start` first. ``looked(tenant, rows)`` charges a tenant for rows that its reads looked at."""

    _nodes: Mapping[int, Connection]
    _deliver: Deliver

    def __init__(self, looked: Callable[[int, int], None]) -> None:
        self._looked = looked
        self._loop = asyncio.get_running_loop()
        self._dispatches: dict[int, GroupDispatch] = {}
        self.of_locks: dict[int, GroupDispatch] = {}
        """All groups but the meta group. Callers may send to them."""
        self._roles: dict[int, GroupRole] = {}
        """Leaders, as callers were told last."""
        self._said: dict[int, dict[int, GroupRole]] = {}
        """By connected node and group, the role that the node said last."""
        self._times_told = 0
        self._turn_end = turn_end()
        self._due: dict[GroupDispatch, None] = {}
        """Groups to look after when all messages of this loop tick were read."""
        self._expiry: asyncio.TimerHandle | None = None

    def start(self, nodes: Mapping[int, Connection], deliver: Deliver) -> None:
        """``nodes``: the connections that there are. ``deliver(group, outcome)`` gives an outcome to its caller."""
        self._nodes = nodes
        self._deliver = deliver

    # Looking.

    @property
    def led(self) -> bool:
        """Whether every group has a leader, and there is one."""
        dispatches = self._dispatches.values()
        return bool(dispatches) and all(dispatch.leader for dispatch in dispatches)

    @property
    def leaders(self) -> dict[int, int]:
        """The leading node of each group; 0 when unknown."""
        return {group: dispatch.leader for group, dispatch in self._dispatches.items()}

    @property
    def dispatches(self) -> list[GroupDispatch]:
        """For metrics."""
        return list(self._dispatches.values())

    def roles(self) -> list[GroupRole]:
        """The leaders, for a new caller."""
        return list(self._roles.values())

    def roles_again(self, groups: Iterable[int]) -> list[GroupRole]:
        """The leaders, for callers that may have missed events: they ask for their tickets then. A group without a
        leader is left out until it has one."""
        self._times_told += 1
        led = [group for group in groups if self._dispatches[group].leader]
        for group in led:
            dispatch = self._dispatches[group]
            # SDKs of the first release ask only when the term or the node has changed.
            self._roles[group] = GroupRole(
                group, dispatch.term + self._times_told, dispatch.leader, True, dispatch.level
            )
        return [self._roles[group] for group in led]

    # From callers.

    def submit(self, group: int, batch: PendingBatch, *, looked: bool = False) -> None:
        """As :meth:`GroupDispatch.submit`."""
        dispatch = self._dispatches.get(group)
        if dispatch is None:
            self._deliver(group, Outcome(batch, None, no_such_group(group)))
            return
        dispatch.submit(batch, looked=looked)
        if self._expiry is None:
            self._expiry = self._loop.call_later(EXPIRE_EVERY_S, self._expire)
        self._wake(dispatch)

    def drop_caller(self, caller: object) -> None:
        for dispatch in self._dispatches.values():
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
        return found

    def heard(self, node: int, roles: list[GroupRole]) -> list[int]:
        """A node says its roles. Returns the groups whose leader, term or level changed by that. Call :meth:`wake`
        afterwards."""
        changed: list[int] = []
        said = self._said.setdefault(node, {})
        for role in roles:
            said[role.group] = role
            dispatch = self._dispatch(role.group)
            before = (dispatch.leader, dispatch.term, dispatch.level)
            dispatch.role(node, role)
            if dispatch.leader and (dispatch.leader, dispatch.term, dispatch.level) != before:
                changed.append(role.group)
        return changed

    def repeated(self, node: int, roles: list[GroupRole]) -> list[int]:
        """The groups that the node leads, if it repeats itself: then it had events for us that it could not send."""
        said = self._said.get(node, {})
        if any(said.get(role.group) != role for role in roles):
            return []
        return [role.group for role in roles if role.ready and self._dispatches[role.group].leader == node]

    def disconnected(self, node: int) -> None:
        """Call :meth:`wake` afterwards."""
        self._said.pop(node, None)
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

    def refused(self, group: int, request: int, refusal: Refusal) -> None:
        dispatch = self._dispatches.get(group)
        if dispatch is not None:
            dispatch.refused(request, refusal, self._loop.time())
            self._wake(dispatch)

    # Turns.

    def wake(self) -> None:
        """Look after every group at the end of this loop tick."""
        for dispatch in self._dispatches.values():
            self._wake(dispatch)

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

    def _expire(self) -> None:
        """Runs regularly while a group is busy."""
        self._expiry = None
        now = self._loop.time()
        for dispatch in self._dispatches.values():
            if dispatch.busy:
                if self._expiry is None:
                    self._expiry = self._loop.call_later(EXPIRE_EVERY_S, self._expire)
                dispatch.expire(now)
                self._wake(dispatch)

    def settle(self, group: int) -> None:
        """Deliver the outcomes of a group now, not at the end of the loop tick."""
        if group in self._dispatches:
            self._deliver_all(self._dispatches[group])

    def _deliver_all(self, dispatch: GroupDispatch) -> None:
        outcomes, dispatch.outcomes = dispatch.outcomes, []
        for outcome in outcomes:
            self._deliver(dispatch.group, outcome)

    def close(self) -> None:
        if self._expiry is not None:
            self._expiry.cancel()
