"""Finds the working recorders, and sends them requests."""

from __future__ import annotations

import asyncio
from collections import Counter
from typing import Final, TypeVar

import msgspec

from holdfast_common.protocol.errors import Conflict, Overloaded, Throttled, Unavailable
from holdfast_common.protocol.frames import DECODE_ERRORS, encode
from holdfast_common.protocol.history import (
    LOW_DISK,
    TO_RECORDER,
    Failure,
    Probe,
    Progress,
    Query,
    Request,
    Write,
    decode_reply,
)
from holdfast_common.protocol.layout import GroupLayout
from holdfast_common.protocol.limits import BUSY_RETRY_MS, HISTORY_RESPONSE_S, TOKEN_MAX
from holdfast_common.protocol.messages import META_GROUP, Msg

from ..dispatch.nodes import NodeConnections
from ..meta.directory import Directory

PROBE_S: Final = 2.0
"""The time for which a router waits for a recorder's state."""
QUERY_ATTEMPTS: Final = 2
"""The number of recorders for which a query waits in vain. One that rejects it does not count."""
QUERIES_PER_TENANT_MAX: Final = 8
"""The number of a tenant's queries that may be in flight on one router."""
THROTTLED_RETRY_MS: Final = 1000
COURIER: Final = TOKEN_MAX
"""The caller of the courier's own queries, whose time no tenant can use up."""
NO_RESPONSE: Final = "the recorder does not respond, perhaps because its machine is too busy"

T = TypeVar("T")


class HistoryFailed(Exception):
    """A node or its recorder has rejected a request, or has not responded."""

    def __init__(self, failure: Failure, text: str) -> None:
        super().__init__(text)
        self.failure = failure


class Recorders:
    def __init__(self, nodes: NodeConnections, directory: Directory) -> None:
        self._nodes = nodes
        self._directory = directory
        self.working: list[int] = []
        """The nodes whose recorders responded to the last probe, starting with the most complete history."""
        self._probe_task: asyncio.Task[None] | None = None
        self._queries: Counter[int] = Counter()

    @property
    def able(self) -> list[int]:
        """The connected nodes that would run a recorder if they had a replica of the meta group."""
        return sorted(node for node in self._nodes.live if self._nodes.welcomes[node].keeps_history)

    @property
    def meta_layout(self) -> GroupLayout | None:
        """The layout of the meta group, or None if the cluster is as it was formed."""
        layout = self._nodes.layout
        return layout.groups[META_GROUP] if layout else None

    @property
    def members(self) -> set[int]:
        """The voters of the meta group, and the nodes that are about to become voters."""
        record, meta = self._directory.record, self.meta_layout
        groups = record.groups if record else ()
        voters = {node for each in groups if each.group == META_GROUP for node in each.members}
        return voters.union(meta.newcomers if meta else ())

    def _candidates(self) -> list[int]:
        members = self.members
        return [node for node in self.able if node in members]

    async def ask(self, node: int, request: Request, result: type[T], timeout_s: float = HISTORY_RESPONSE_S) -> T:
        """Send a request to one recorder, and return its result. Raise :class:`HistoryFailed`."""
        return await self.ask_node(node, TO_RECORDER, encode(request), result, timeout_s)

    async def ask_node(
        self, node: int, target: int, body: bytes, result: type[T], timeout_s: float = HISTORY_RESPONSE_S
    ) -> T:
        """Send a HISTORY message, and return its result. Raise :class:`HistoryFailed`."""
        if node not in self._nodes.live:
            raise HistoryFailed(Failure.REJECTED, "its node is not connected")
        try:
            reply = decode_reply(await self._nodes.ask(node, Msg.HISTORY, target, body, timeout_s))
            if reply.failure is not Failure.NONE:
                raise HistoryFailed(reply.failure, reply.text)
            return msgspec.msgpack.decode(reply.result, type=result)
        except TimeoutError:
            raise HistoryFailed(Failure.UNKNOWN, NO_RESPONSE) from None
        except DECODE_ERRORS as error:
            raise HistoryFailed(Failure.UNKNOWN, f"invalid response: {error}") from None

    async def survey(self, nodes: list[int], *, with_marks: bool = False) -> dict[int, Progress]:
        """Return the state of those recorders that respond."""

        async def probe(node: int) -> Progress | None:
            try:
                return await self.ask(node, Probe(with_marks), Progress, PROBE_S)
            except HistoryFailed:
                return None

        states = await asyncio.gather(*map(probe, nodes))
        return {node: state for node, state in zip(nodes, states, strict=True) if state is not None}

    async def probe(self) -> None:
        """Update :attr:`working`. Concurrent calls share one probe."""
        if self._probe_task is None or self._probe_task.done():
            self._probe_task = asyncio.create_task(self._probe(), name="probe recorders")
        await asyncio.shield(self._probe_task)

    async def _probe(self) -> None:
        states = await self.survey(self._candidates())
        active = (node for node, state in states.items() if not state.is_retired)
        self.working = sorted(active, key=lambda node: (-states[node].changes, node))

    async def write(self, write: Write) -> Failure:
        """Send rows to at most one recorder. If the result is ``REJECTED``, none has them."""
        for node in list(self.working):
            try:
                await self.ask(node, write, type(None))
            except HistoryFailed as error:
                self._demote(node)
                if error.failure is not Failure.REJECTED:
                    return Failure.UNKNOWN
            else:
                return Failure.NONE
        return Failure.REJECTED

    def _demote(self, node: int) -> None:
        self.working = [each for each in self.working if each != node]

    async def query(self, query: Query, result: type[T]) -> T:
        """Run a query on the recorder with the most complete history.

        Raises :class:`Conflict` if the cluster keeps no history, and :class:`Unavailable`, :class:`Overloaded` or
        :class:`Throttled` if the query may succeed later.
        """
        if self._queries[query.caller] >= QUERIES_PER_TENANT_MAX:
            text = f"too many concurrent queries of the history (limit: {QUERIES_PER_TENANT_MAX}): try again"
            raise Overloaded(text, BUSY_RETRY_MS)
        self._queries[query.caller] += 1
        try:
            return await self._query(encode(query), result)
        finally:
            self._queries -= Counter([query.caller])  # This also removes a count of 0.

    async def _query(self, body: bytes, result: type[T]) -> T:
        if not any(welcome.keeps_history for welcome in self._nodes.welcomes.values()):
            raise Conflict("this cluster keeps no history: its nodes have history-size 0")
        if not self.working:
            await self.probe()
        reason = "no node with a recorder is connected"
        attempts = 0
        for node in dict.fromkeys([*self.working, *self._candidates()]):
            try:
                return await self.ask_node(node, TO_RECORDER, body, result)
            except HistoryFailed as error:
                if error.failure is Failure.THROTTLED:
                    raise Throttled(str(error), THROTTLED_RETRY_MS, "administration") from None
                self._demote(node)
                # The node's log has the details of other failures, which tenants need not see.
                is_public = str(error) in (LOW_DISK, NO_RESPONSE)
                reason = str(error) if is_public else "no recorder works at present, and the logs of the nodes say why"
                attempts += error.failure is not Failure.REJECTED
                if attempts == QUERY_ATTEMPTS:
                    break
        raise Unavailable(f"the history is unavailable: {reason}")

    def close(self) -> None:
        if self._probe_task is not None:
            self._probe_task.cancel()
