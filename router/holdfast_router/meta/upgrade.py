"""Raises a cluster to the newest level, once every server supports it (``docs/operations/upgrading.md``)."""

from __future__ import annotations

import asyncio
from typing import Final

import msgspec

from holdfast.protocol.administration import ClusterLevel
from holdfast.protocol.errors import Code, Conflict, HoldfastError, OutcomeUnknown, Unavailable
from holdfast.protocol.frames import encode
from holdfast.protocol.levels import NEWEST, OLDEST
from holdfast.protocol.messages import Msg, Refusal, decode_outcome

from ..dispatch.groups import META_GROUP, Groups
from ..dispatch.nodes import NodeConnections

ANSWER_S: Final = 2.0
"""How long a node may take to answer."""
RISE_S: Final = 4.0
"""How long a group may take, a change of its leader included."""
RETRY_S: Final = 0.1


class _Group(msgspec.Struct):
    group: int
    level: int = OLDEST


class _Node(msgspec.Struct):
    """The status of a node. Releases without levels leave them out."""

    levels: tuple[int, int] = (OLDEST, OLDEST)
    older: list[str] = []
    groups: list[_Group] = []


class Upgrade:
    """Every step can be repeated, so an interrupted upgrade continues where it stopped."""

    def __init__(self, node_connections: NodeConnections, groups: Groups) -> None:
        self._node_connections = node_connections
        self._groups = groups

    async def run(self) -> ClusterLevel:
        """Raises :class:`Conflict` while a server is too old and :class:`Unavailable` while one does not answer. Then
        nothing has changed. Later errors are :class:`OutcomeUnknown`."""
        nodes = await self._nodes()
        before = min(group.level for node in nodes.values() for group in node.groups)
        # First every disk requires the new level, because an older release would skip entries that it does not know.
        first, *others = nodes
        _check(await self._ask(first, Msg.REQUIRE, 0))
        try:
            for node in others:
                _check(await self._ask(node, Msg.REQUIRE, 0))
            # The meta group last: its level is what all have reached.
            for group in sorted(self._groups.leaders, key=lambda group: (group == META_GROUP, group)):
                await self._rise(group)
        except HoldfastError as error:
            raise OutcomeUnknown(
                f"the upgrade has begun and is not finished: {error}; run it again to continue"
            ) from error
        return ClusterLevel(NEWEST, before)

    async def _nodes(self) -> dict[int, _Node]:
        """The status of all nodes."""
        found: dict[int, _Node] = {}
        for number in sorted(self._node_connections.addresses):
            status = await self._node_connections.status(number, ANSWER_S)
            if status is None:
                raise Unavailable(f"node {number} does not answer: every node takes part in an upgrade")
            node = found[number] = msgspec.convert(status, _Node)
            if node.levels[1] < NEWEST:
                raise Conflict(f"node {number} knows level {node.levels[1]} at most: install this release there first")
            if node.older:
                raise Conflict(f"{node.older[0]} does not know level {NEWEST}: install this release there first")
        return found

    async def _rise(self, group: int) -> None:
        try:
            async with asyncio.timeout(RISE_S):
                while refusal := await self._ask(self._groups.leaders[group], Msg.RISE, group):
                    if refusal.code not in (Code.NOT_LEADER, Code.OUTCOME_UNKNOWN):
                        raise refusal.error()
                    await asyncio.sleep(RETRY_S)
        except TimeoutError:
            raise Unavailable(f"group {group} has no leader that answers") from None

    async def _ask(self, node: int, kind: Msg, group: int) -> Refusal | None:
        try:
            return decode_outcome(await self._node_connections.ask(node, kind, group, encode(NEWEST), ANSWER_S))
        except TimeoutError:
            return Refusal(Code.OUTCOME_UNKNOWN, f"node {node} does not answer")


def _check(refusal: Refusal | None) -> None:
    if refusal is not None:
        raise refusal.error()
