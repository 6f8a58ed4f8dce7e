"""Age a cluster in equal rounds, and measure its processes after each."""

from __future__ import annotations

import asyncio
import os
import resource
import tempfile
import time
from contextlib import AsyncExitStack, suppress
from pathlib import Path
from typing import Final
from unittest import mock

import msgspec
import psutil
import uvloop

import holdfast
from holdfast.admin import Admin
from holdfast.errors import HoldfastError
from holdfast_common.protocol.security.tls import client_context
from holdfast_router.operations.local_transport import IDLE_S
from loadtests.harness.local_agent import local_agent
from loadtests.soak.growth import MIB

from .cluster import AgingCluster
from .collector import STATES, Collector
from .heaps import Heap, Heaps
from .tenants import Tenants
from .turnover import Turnover
from .verdict import RESULTS, Results, Round, Usage, middle_of
from .wire import Endpoint

ROUND_CONNECTIONS: Final = 5000
ROUNDS_MIN: Final = 4
CONNECTIONS_PER_S_MAX: Final = 80
"""The highest mean rate. It lets the servers' ten-minute retention periods fill in the first half of the shortest
run. At a constant rate, the state that they retain then stays level."""
REST_S: Final = 2 * IDLE_S + 1
"""The time after which the router has dropped its clients for idle tenants. Until then, it keeps up to 10 MiB for them,
depending on when it last swept."""
READINGS: Final = 3
READING_GAP_S: Final = 1.5


def run(connections: int, out: Path) -> None:
    """Run the soak, and write its results and the servers' logs to ``out``."""
    out.mkdir(parents=True, exist_ok=True)
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    results, collector = Results(connections), Collector()
    with (
        tempfile.TemporaryDirectory(prefix="holdfast-", dir="/tmp") as probes,  # A socket's path must be short.
        mock.patch.dict(os.environ, collector.environment | (heaps := Heaps(Path(probes))).environment),
        AgingCluster() as cluster,
        local_agent(cluster) as (agent, agent_url),
    ):
        pids = {server.name: server.pid for server in cluster.watched()} | {"agent": agent.pid}
        try:
            uvloop.run(_Aging(cluster, collector, heaps, pids, results).run(agent_url))
        except (HoldfastError, OSError, psutil.Error) as error:
            results.troubles.append(f"the load ended with {error!r}")
        finally:
            cluster.save_logs(out, agent.log)
            results.troubles += cluster.troubles(out)
            (out / RESULTS).write_bytes(msgspec.json.encode(results))


class _Aging:
    def __init__(
        self, cluster: AgingCluster, collector: Collector, heaps: Heaps, pids: dict[str, int], results: Results
    ) -> None:
        self._cluster, self._collector, self._heaps, self._results = cluster, collector, heaps, results
        self._processes = {name: psutil.Process(pid) for name, pid in pids.items()}

    async def run(self, agent_url: str) -> None:
        """Run all rounds, while two SDK clients hold a lock each. Raises ``LockLost`` if one of them loses it."""
        cluster = self._cluster
        async with AsyncExitStack() as stack:
            stack.push_async_callback(self._collector.become, "absent")
            for name, connecting in (
                ("direct", holdfast.connect(cluster.url, cluster.api_key, tls=client_context(str(cluster.authority)))),
                ("agent", holdfast.connect(agent_url, cluster.api_key, held_by="agent")),
            ):
                client = await stack.enter_async_context(connecting)
                await stack.enter_async_context(client.lock(name))
            await self._run_rounds(await stack.enter_async_context(cluster.admin()), agent_url)

    async def _run_rounds(self, admin: Admin, agent_url: str) -> None:
        results, tenants = self._results, Tenants(admin)
        await tenants.create_all()
        await tenants.fill_audit()
        endpoints = self._cluster.endpoints() | {"agent": Endpoint(agent_url.partition("://")[2])}
        turnover = Turnover(endpoints, tenants, admin)
        results.failed, results.last_errors = turnover.failed, turnover.last_errors
        rounds = max(results.connections // ROUND_CONNECTIONS, ROUNDS_MIN)
        for number in range(rounds):
            ends = time.monotonic() + results.connections / rounds / CONNECTIONS_PER_S_MAX
            for step, state in enumerate(STATES):
                await self._collector.become(state)
                total = results.connections * (number * len(STATES) + step + 1) // (rounds * len(STATES))
                await asyncio.gather(turnover.advance(total), self._change(number, step, tenants))
            await turnover.end_all()
            await self._collector.become("working")
            heaps = await self._read_heaps(with_types=number in (middle_of(rounds), rounds - 1))
            self._measure(dict(turnover.served), heaps)
            await asyncio.sleep(ends - time.monotonic())

    async def _change(self, number: int, step: int, tenants: Tenants) -> None:
        """Make the changes of one step of round ``number``. In the first step, the connections are still opening."""
        cluster = self._cluster
        if step > 0:
            await tenants.replace_tenant()
            await tenants.replace_key()
        if step == 1:
            await asyncio.to_thread(cluster.renew_certificates)
        elif step == 2:
            await asyncio.to_thread(cluster.scrape)
        elif step == 3:
            group = number % (cluster.shape.groups + 1)
            self._results.leader_changes += await asyncio.to_thread(cluster.pause_leader, group)

    async def _read_heaps(self, *, with_types: bool) -> dict[str, Heap]:
        """Return the smallest of several readings of each process, because an export in flight takes several MiB."""
        readings: dict[str, list[Heap]] = {name: [] for name in self._processes}
        for number in range(READINGS):
            await asyncio.sleep(READING_GAP_S if number else REST_S)
            for name, process in self._processes.items():
                with suppress(ConnectionResetError):  # A forked copy of a process with threads can crash.
                    heap = await asyncio.to_thread(self._heaps.read, process.pid, with_types=with_types)
                    readings[name].append(heap)
        return {name: min(heaps, key=lambda heap: heap.live) for name, heaps in readings.items()}

    def _measure(self, served: dict[str, int], heaps: dict[str, Heap]) -> None:
        used = {}
        for name, process in self._processes.items():
            counts = _take_peak_bytes(process) / MIB, process.num_fds(), process.num_threads()
            heap = heaps[name]
            used[name] = Usage(*counts, heap.live / MIB, heap.pinned / MIB, heap.garbage / MIB, heap.types)
        self._results.exports = self._collector.exports
        self._results.rounds.append(Round(time.time(), served, used))
        sizes = ", ".join(f"{name} {each.memory:.1f}/{each.descriptors}/{each.threads}" for name, each in used.items())
        print(f"MiB/descriptors/threads after {sum(served.values()):,} connections: {sizes}", flush=True)


def _take_peak_bytes(process: psutil.Process) -> int:
    """Return the largest resident size since the last call. Other systems than Linux report only the current one."""
    if not psutil.LINUX:
        return int(process.memory_info().rss)
    kib = Path(f"/proc/{process.pid}/status").read_text().partition("VmHWM:")[2].split()
    if not kib:
        raise psutil.ZombieProcess(process.pid)
    Path(f"/proc/{process.pid}/clear_refs").write_text("5")
    return 1024 * int(kib[0])
