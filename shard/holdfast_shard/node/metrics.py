"""The metrics of a node, and the port where Prometheus gets them.

Groups are labels; tenants are not, for routers tell of those, and names of locks never are.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Mapping
from typing import Final, Protocol

from opentelemetry.metrics import Observation

from holdfast.protocol.addresses import join_address
from holdfast.protocol.tls import Certificates
from holdfast.servers.connections import Acceptor
from holdfast.servers.durations import Durations
from holdfast.servers.logs import LogThrottle
from holdfast.servers.metrics import MEDIA_TYPE, Instruments, Measured, Observe, single

from ..machine import Machine
from ..raft.host import MultiRaftHost, Replica
from .leadership import LeadershipLog
from .service import GroupService
from .surroundings import Clocks

POINTS_MAX: Final = 10_000
"""Values of one instrument: far more groups than a node has."""
CALLERS_MAX: Final = 16
HEAD_BYTES_MAX: Final = 8192
REQUEST_S: Final = 10.0
"""How long one request may take, from the connection to the end of the answer."""

log = logging.getLogger("holdfast.node")


class Watched(Protocol):
    """The engine loop, as far as metrics look at it."""

    host: MultiRaftHost
    machines: dict[int, Machine]
    services: dict[int, GroupService]
    syncs: Durations | None


class NodeMetrics:
    """``tls``: what the node listens with."""

    def __init__(self, engine: Watched, leadership: LeadershipLog, clocks: Clocks, tls: Certificates | None) -> None:
        self._engine = engine
        self._leadership = leadership
        self._clocks = clocks
        self._counts: dict[int, dict[str, int]] = {}
        self._clock_ahead_s = 0.0
        self._instruments = Instruments(
            "holdfast.node", POINTS_MAX, lambda: tls.files.certificates if tls is not None else ()
        )
        self._create()

    async def exposition(self) -> bytes:
        # Here, because it looks at what changes with each entry; the rest in a thread, because it takes a while.
        self._counts = {group: machine.counts() for group, machine in self._engine.machines.items()}
        self._clock_ahead_s = self._clocks.ahead_s()
        return await asyncio.to_thread(self._instruments.exposition)

    def close(self) -> None:
        self._instruments.close()

    def _create(self) -> None:
        counter, gauge, histogram = self._instruments.counter, self._instruments.gauge, self._instruments.histogram
        engine, replicas = self._engine, self._replicas
        syncs = engine.syncs = Durations()
        commits: dict[int, Durations] = {}
        applies: dict[int, Durations] = {}
        for group, service in engine.services.items():
            commits[group] = service.commits = Durations()
            applies[group] = engine.host.replicas[group].applier.runs = Durations()
        histogram("sync_seconds", lambda: [({}, syncs)], "How long writes to the disk took")
        histogram(
            "group.commit_seconds",
            lambda: _by_group(commits),
            "Of entries proposed here: until a majority had them on disk",
        )
        histogram(
            "group.apply_seconds",
            lambda: _by_group(applies),
            "How long entries took to be applied, one or several in a row",
        )
        gauge("group.leading", replicas(lambda one: one.engine.leading), "Whether this node leads the group")
        gauge("group.ready", replicas(lambda one: one.ready), "Whether it leads and serves")
        counter(
            "group.leader_changes",
            lambda: (Observation(count, {"group": group}) for group, count in self._leadership.changes.items()),
            "Leaders elected after the first one that the node has known",
        )
        gauge(
            "group.members_away",
            replicas(lambda one: sum(not one.reachable(peer) for peer in one.peers)),
            "Other members that are not connected with this node",
        )
        gauge(
            "group.members_diverged",
            replicas(lambda one: len(one.replication.diverged)),
            "Members that lost what they acknowledged to this leader",
        )
        gauge("group.committed_index", replicas(lambda one: one.commit_index), "Last entry known to be committed")
        gauge("group.applied_index", replicas(lambda one: one.applied_index), "Last entry applied")
        gauge("group.durable_index", replicas(lambda one: one.durability.index), "Last entry on this node's disk")
        gauge("group.log_bytes", replicas(lambda one: one.log.size_bytes), "Log in memory")
        gauge("group.snapshot_bytes", replicas(_snapshot_bytes), "Newest snapshot")
        for name, kind in (("held", "Holds of locks"), ("waiters", "Acquires that wait"), ("sessions", "Sessions")):
            gauge(f"group.{name}", self._counted(name), kind)
        gauge(
            "clock.ahead_seconds",
            single(lambda: self._clock_ahead_s),
            "This machine's clock less that of most nodes, as of their last connection",
        )

    def _replicas(self, value: Callable[[Replica], int]) -> Observe:
        replicas = self._engine.host.replicas
        return lambda: (Observation(int(value(one)), {"group": group}) for group, one in replicas.items())

    def _counted(self, name: str) -> Observe:
        return lambda: (Observation(counts[name], {"group": group}) for group, counts in self._counts.items())


def _by_group(durations: Mapping[int, Durations]) -> Measured:
    return [({"group": group}, each) for group, each in durations.items()]


def _snapshot_bytes(replica: Replica) -> int:
    snapshot = replica.compaction.snapshot
    return snapshot.size if snapshot is not None else 0


class MetricsServer:
    """Answers ``GET /metrics``, one request per connection. With TLS, callers need a certificate of the cluster's
    authority, as for the node's other port."""

    def __init__(self, metrics: NodeMetrics, tls: Certificates | None) -> None:
        self._metrics = metrics
        self._log_throttle = LogThrottle()
        self._acceptor = Acceptor(
            self._protocol, tls=(lambda: tls.listening) if tls is not None else None, on_failed=self._on_failed
        )
        self._callers: set[asyncio.StreamWriter] = set()
        self.address = ""

    async def listen(self, host: str, port: int) -> None:
        """Raises ``OSError`` when the port is taken."""
        self.address = join_address(*await self._acceptor.listen(host, port))

    def _protocol(self) -> asyncio.StreamReaderProtocol:
        return asyncio.StreamReaderProtocol(asyncio.StreamReader(HEAD_BYTES_MAX), self._serve)

    def _on_failed(self, address: str, why: str) -> None:
        if self._log_throttle.due(address):
            log.warning("refused a caller", extra={"address": address, "why": why})

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if len(self._callers) >= CALLERS_MAX:
            writer.close()
            return
        self._callers.add(writer)
        try:
            async with asyncio.timeout(REQUEST_S):
                head = await reader.readuntil(b"\r\n\r\n")
                writer.write(await self._answer(head))
                await writer.drain()
        except (EOFError, asyncio.LimitOverrunError, TimeoutError, ConnectionError):
            pass  # no request, or nobody who reads the answer
        finally:
            self._callers.remove(writer)
            writer.close()

    async def _answer(self, head: bytes) -> bytes:
        asked = head.split(b"\r\n", 1)[0].split(b" ")
        if len(asked) == 3 and asked[0] == b"GET" and asked[1].split(b"?")[0] == b"/metrics":
            return _response("200 OK", MEDIA_TYPE, await self._metrics.exposition())
        return _response("404 Not Found", "text/plain", b"this port has GET /metrics alone\n")

    def close(self) -> None:
        self._acceptor.close()
        for writer in self._callers:
            writer.close()
        self._metrics.close()


def _response(status: str, media_type: str, body: bytes) -> bytes:
    head = (
        f"HTTP/1.1 {status}\r\nContent-Type: {media_type}\r\nContent-Length: {len(body)}\r\nConnection: close\r\n\r\n"
    )
    return head.encode() + body
