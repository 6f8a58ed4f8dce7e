"""The controller, which runs at the meta group's leader: it surveys the nodes, chooses steps and sends them out.

Every step may be repeated or arrive late, and every node keeps the history, so a new leader simply carries on.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Final

from holdfast.protocol.frames import encode
from holdfast.protocol.levels import HARDENED
from holdfast.protocol.messages import Msg, Welcome
from holdfast.protocol.stream import Connection

from .control_messages import NodeReport, decode_node_report
from .executor import StepExecutor
from .planning import choose_steps

ROUND_S: Final = 1.0
RESPONSE_S: Final = 0.5
"""The longest time for which a round waits for reports."""
REPORT_KEPT_S: Final = 2.5
"""The age up to which a report is used. A slow node may respond to every survey too late for its round."""


class Controller:
    """Runs one round per second while it is active. It uses the connections of the quota balancer."""

    def __init__(self, node: int, local: StepExecutor, now: Callable[[], float]) -> None:
        self._node = node
        self._local = local
        self._now = now
        self._loop = asyncio.get_running_loop()
        self._timer: asyncio.TimerHandle | None = None
        self._links: dict[int, Connection] = {}
        self._reports: dict[int, tuple[float, NodeReport]] = {}
        """The last report of each node, with the time of its arrival."""
        self._round = 0
        self._began = 0.0
        self._awaited: set[int] = set()
        """The nodes that have not responded in the open round. The set is empty between rounds."""
        self.waiting: tuple[str, ...] = ()
        """The changes that the controller could not make in its last round."""

    @property
    def is_active(self) -> bool:
        return self._timer is not None

    def set_active(self, *, active: bool) -> None:
        """Start or stop, because this node has gained or lost the leadership of the meta group."""
        if active and self._timer is None:
            self._after(RESPONSE_S, self._survey)  # The connections open meanwhile.
        elif not active and self._timer is not None:
            self._timer.cancel()
            self._timer, self.waiting = None, ()
            for memory in (self._links, self._reports, self._awaited):
                memory.clear()

    def linked(self, node: int, connection: Connection, welcome: Welcome) -> None:
        """Use a new connection, unless the node runs a release that has no controller."""
        self._links.pop(node, None)
        if welcome.levels[1] >= HARDENED:
            self._links[node] = connection
            connection.receivers[Msg.SURVEY] = partial(self._on_report, node, connection)

    def _after(self, delay_s: float, call: Callable[[], None]) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = self._loop.call_later(delay_s, call)

    def _survey(self) -> None:
        self._round = self._round % 0xFFFFFFFF + 1
        self._began = self._now()
        self._reports[self._node] = self._began, self._local.report()
        self._awaited = set(self._links)
        self._send(Msg.SURVEY, b"")
        self._after(RESPONSE_S if self._awaited else 0.0, self._decide)

    def _on_report(self, node: int, connection: Connection, _group: int, request: int, body: bytes) -> None:
        if self._links.get(node) is not connection:
            return
        self._reports[node] = self._now(), decode_node_report(body)
        if request == self._round and node in self._awaited:
            self._awaited.remove(node)
            if not self._awaited:
                self._decide()

    def _decide(self) -> None:
        now = self._now()
        late, self._awaited = self._awaited, set()
        self._after(max(self._began + ROUND_S - now, ROUND_S - RESPONSE_S), self._survey)
        reports = {node: report for node, (at, report) in self._reports.items() if now - at < REPORT_KEPT_S}
        steps = choose_steps(reports, self._local.history(), late)
        self.waiting = steps.waiting
        self._send(Msg.STEPS, encode(steps))
        self._local.execute(steps)

    def _send(self, kind: Msg, body: bytes) -> None:
        for connection in self._links.values():
            if not connection.paused:
                connection.send(kind, 0, self._round, body)
