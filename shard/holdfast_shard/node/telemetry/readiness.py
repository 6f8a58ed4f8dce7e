"""The readiness probes of a node, which show that a rolling restart may stop the next node (``eligibility.py``)."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable, Mapping
from typing import Final

from holdfast.protocol.layout import Layout
from holdfast.protocol.text.addresses import join_address, split_address
from holdfast.servers.connections import Acceptor
from holdfast.servers.health import CATCH_UP_S
from holdfast.servers.logs import LogThrottle
from holdfast_shard.node.control.eligibility import has_applied, leader_commit
from holdfast_shard.raft.replica import Replica

POLL_S: Final = 0.05
PORT_POLL_S: Final = 0.25

log = logging.getLogger("holdfast.node")


def why_not_voting(node: int, layout: Layout) -> str:
    """Return why the node does not vote yet wherever it should, or an empty string if it does."""
    if pending := [group.group for group in layout.groups if node in group.newcomers]:
        return f"the node does not vote yet in groups {pending}"
    node_layout = layout.node(node)
    return "the node is joining" if node_layout is None or node_layout.state == "joining" else ""


async def why_unready(replicas: Mapping[int, Replica], groups: Iterable[int]) -> str:
    """Return why the node has not caught up, or an empty string. ``groups`` are those in which it should vote.

    Its replica of each must apply, within ``CATCH_UP_S``, what the leader had committed at the start.
    ``replicas`` may change meanwhile.
    """
    commits = {group: leader_commit(replicas[group]) if group in replicas else None for group in groups}
    if leaderless := [group for group, commit in commits.items() if commit is None]:
        return f"no leader is known in groups {leaderless}"
    behind: list[int] = []
    for _ in range(round(CATCH_UP_S / POLL_S)):
        behind = [
            group
            for group, commit in commits.items()
            if group in replicas and not has_applied(replicas[group], commit or 0)
        ]
        if not behind:
            return ""
        await asyncio.sleep(POLL_S)
    return f"the node is catching up in groups {behind}"


class _HangUp(asyncio.Protocol):
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        transport.close()


class ReadyPort:
    """A port that accepts connections only while the node is ready. It sends and reads nothing, so it needs no TLS.

    It first opens when ``why_not_voting`` also returns no reason. After that, a replica that the node is still
    receiving does not close it.
    """

    def __init__(self, why_not_voting: Callable[[], str], unready: Callable[[], Awaitable[str]]) -> None:
        self._why_not_voting = why_not_voting
        self._why_unready = unready
        self._acceptor = Acceptor(_HangUp, tls=None, on_failed=lambda address, why: None)
        self._task: asyncio.Task[None] | None = None

    async def start(self, address: str) -> str:
        """Begin to follow the node, and return the address with its port. Raise ``OSError`` if it cannot be bound."""
        host, port = split_address(address, port_min=0)
        _, port = await self._acceptor.listen(host, port)
        self._acceptor.close()
        self._task = asyncio.create_task(self._track_readiness(host, port), name="ready")
        return join_address(host, port)

    async def _track_readiness(self, host: str, port: int) -> None:
        while self._why_not_voting():  # noqa: ASYNC110 - no single event ends the wait
            await asyncio.sleep(PORT_POLL_S)
        is_open, log_throttle = False, LogThrottle()
        while True:
            if await self._why_unready():
                self._acceptor.close()
                is_open = False
            elif not is_open:
                try:
                    await self._acceptor.listen(host, port)
                    is_open = True
                except OSError as error:
                    if log_throttle.allow(error.errno):
                        log.error("cannot open the port of --ready", extra={"why": str(error)})
            await asyncio.sleep(PORT_POLL_S)

    def close(self) -> None:
        if self._task is not None:
            self._task.cancel()
        self._acceptor.close()
