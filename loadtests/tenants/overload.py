"""Offer a cluster several times its peak load, and measure what it still serves.

Run ``python -m loadtests.tenants.overload``. By default, one tenant sends batches over the SDK's protocol, from clients
that ignore Retry-After and from clients that obey it. The command prints a JSON object for each interface and load,
with the medians of several rounds, and a table to standard error.

Goodput counts the cycles that complete within the caller's timeout, where a cycle is a batch of acquires and their
releases. CPU time covers the routers and the nodes. Each overload is compared with the mean of the peaks before and
after it. Meanwhile, each tenant renews a lock, and a quiet tenant makes ten cycles a second from its own process.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import resource
import statistics
import sys
import time
from collections.abc import Awaitable
from contextlib import AsyncExitStack, ExitStack
from dataclasses import dataclass
from functools import partial
from itertools import product
from math import inf
from pathlib import Path
from typing import Any

import psutil
import uvloop
from rich.table import Table

import holdfast.admin
from holdfast.cluster import LocalCluster, Shape
from holdfast.locust import _grpc
from holdfast.locust._http import HttpClient
from holdfast_common.protocol.text.addresses import split_address
from loadtests.harness.cpu import CpuMeter, pinned, with_children
from loadtests.harness.routers import Router, routers_of
from loadtests.harness.spread import Spread
from loadtests.harness.tables import figure, numbers, show, table_of
from loadtests.harness.workers import Workers

from .client_line import GIVE_UP_S, ClientLine
from .frame_line import TTL_MS, FrameLine, Tally
from .holders import FrameClient, Holder
from .redis_client import RedisClient

INTERFACES = {"sdk": "SDK protocol", "http": "HTTP", "grpc": "gRPC", "redis": "Redis protocol"}
CALLERS_PER_CHANNEL = 50
"""The number of gRPC callers that share a connection."""
QUIET_RATE = 10
SLOW_NICE = 10
"""The priority of slow nodes, with which each gets a tenth of a busy router's CPU time."""
TICK_S = 0.005
POLL_S = 0.5
NORMAL_LOAD = 0.5
"""The load before and after an overload, as a fraction of the peak."""

Line = FrameLine | ClientLine


@dataclass
class Phase:
    seconds: float
    tally: Tally
    cpu_s: float
    rss_mib_max: dict[str, float]
    good_cycles: int
    """The number of cycles that have completed in time and before the end of the phase."""
    load_cores: float

    @property
    def goodput(self) -> float:
        return self.good_cycles / self.seconds

    @property
    def per_cpu(self) -> float:
        return self.good_cycles / self.cpu_s

    def figures(self) -> dict[str, object]:
        tally = self.tally
        return {
            "cycles_per_s": round(self.goodput),
            "cycles_per_cpu_s": round(self.per_cpu),
            "offered_per_s": round(tally.begun / self.seconds),
            "acquire_p50_ms": quantile_ms(tally.took_s, 0.5),
            "acquire_p99_ms": quantile_ms(tally.took_s, 0.99),
            "prompt": round(1 - tally.slow_requests / max(tally.requests, 1), 3),
            "refused": tally.refused,
            "releases_refused": tally.releases_refused,
            "retry_after_ms_p50": statistics.median(tally.retry_after_ms) if tally.retry_after_ms else None,
            "rss_mib_max": self.rss_mib_max,
            "load_cores": round(self.load_cores, 2),
        }


def quantile_ms(times_s: list[float], part: float) -> float | None:
    return round(1000 * sorted(times_s)[int(len(times_s) * part)], 1) if times_s else None


class Load:
    """The load on one interface. Each phase of the test has its own tally."""

    def __init__(self, cluster: LocalCluster, routers: list[Router], interface: str) -> None:
        self._cluster, self._routers, self._interface = cluster, routers, interface
        self._processes = {name: psutil.Process(pid) for name, pid in server_pids(cluster, routers).items()}
        self._closed_loop = False
        self._clients: list[Any] = []
        self.lines: list[Line] = []
        self.holders: list[Holder] = []

    async def hold_locks(self, tenants: list[tuple[int, str]]) -> None:
        for index, tenant in enumerate(tenants):
            self.holders.append(holder := Holder(await self._connect(*tenant, index), TTL_MS / 3000))
            await holder.begin()

    async def open(self, tenants: list[tuple[int, str]], count: int, size: int) -> None:
        """Open ``count`` lines, and divide them among these tenants, given by number and key."""
        clients: dict[int, Any] = {}
        for index in range(count):
            nth, (tenant, key) = index // len(tenants), tenants[index % len(tenants)]
            if self._interface == "sdk":
                self.lines.append(line := FrameLine(index, size, GIVE_UP_S, self._ended))
                await line.open(_address(self._routers[index % len(self._routers)].url), key)
                line.place(tenant)
            else:
                if self._interface != "grpc" or nth % CALLERS_PER_CHANNEL == 0:
                    clients[tenant] = await self._connect(tenant, key, index)
                self.lines.append(ClientLine(clients[tenant], GIVE_UP_S, self._ended))

    async def _connect(self, tenant: int, key: str, index: int) -> Any:
        router, client = self._routers[index % len(self._routers)], None
        match self._interface:
            case "sdk":
                await (client := FrameClient(tenant)).open(_address(router.url), key)
            case "http":
                client = HttpClient(_address(router.http_url), key)
            case "grpc":
                client = await _grpc.connect(self._cluster.grpc_address, key)
            case "redis":
                client = RedisClient(split_address(router.resp_address), key)
        self._clients.append(client)
        return client

    async def close(self) -> None:
        for holder in self.holders:
            holder.end()
        await self.drain()
        for line in self.lines:
            if isinstance(line, FrameLine):
                line.close()
        for client in self._clients:
            await client.close()

    def _ended(self, line: Line) -> None:
        if self._closed_loop:
            line.begin(time.perf_counter())

    async def drain(self) -> None:
        async with asyncio.timeout(12 * GIVE_UP_S):
            while not all(line.is_idle for line in self.lines):
                await asyncio.sleep(0.05)

    async def peak(self, seconds: float, cycles: int) -> Phase:
        """Measure the peak throughput, with this number of cycles in flight."""
        await self.drain()
        self._closed_loop = True
        for index in range(cycles):
            line = self.lines[index % len(self.lines)]
            line.obeys = False
            line.begin(time.perf_counter())
        await asyncio.sleep(1.0)
        phase = await self._measure(seconds, asyncio.sleep(seconds))
        self._closed_loop = False
        await self.drain()
        return phase

    async def offered(self, seconds: float, rate: float, *, obeys: bool) -> Phase:
        """Start ``rate`` cycles per second regardless of the responses. With ``obeys``, skip those within
        Retry-After."""
        for line in self.lines:
            line.obeys = obeys
        return await self._measure(seconds, pace(self.lines, seconds, rate))

    async def _measure(self, seconds: float, work: Awaitable[None]) -> Phase:
        tally = Tally()
        for line in self.lines:
            line.tally = tally
        cpu = CpuMeter(with_children(process.pid for process in self._processes.values()))
        own_cpu, began = CpuMeter([os.getpid()]), time.perf_counter()
        rss: dict[str, float] = {}
        sampler = asyncio.create_task(self._sample_memory(rss))
        await work
        sampler.cancel()
        return Phase(time.perf_counter() - began, tally, cpu.seconds(), rss, tally.done - tally.late, own_cpu.cores())

    async def _sample_memory(self, rss: dict[str, float]) -> None:
        while True:
            for name, process in self._processes.items():
                rss[name] = max(rss.get(name, 0.0), round(process.memory_info().rss / 2**20, 1))
            await asyncio.sleep(POLL_S)


class QuietTenant:
    """The quiet tenant's callers, which run as a worker in their own process.

    In the load's process, their gRPC responses would wait for seconds behind those of thousands of other callers, and
    that wait would count as the router's.
    """

    _load: Load

    def __init__(self, cluster: LocalCluster, routers: list[Router]) -> None:
        self._cluster, self._routers = cluster, routers

    async def open(self, interface: str, tenant: tuple[int, str]) -> None:
        self._load = Load(self._cluster, self._routers, interface)
        await self._load.open([tenant], 1 if interface == "sdk" else 5 * QUIET_RATE, 1)
        for line in self._load.lines:  # New connections from one address share a queue.
            line.begin(time.perf_counter())
        await self._load.drain()

    async def run(self, seconds: float) -> Tally:
        phase = await self._load.offered(seconds, QUIET_RATE, obeys=False)
        await self._load.drain()
        return phase.tally

    async def close(self) -> None:
        await self._load.close()


async def quiet_worker(
    cluster: LocalCluster, routers: list[Router], stack: AsyncExitStack, numbers: range
) -> list[QuietTenant]:
    return [QuietTenant(cluster, routers)]


async def pace(lines: list[Line], seconds: float, rate: float) -> None:
    began = time.perf_counter()
    begun = 0
    while (now := time.perf_counter()) < began + seconds:
        due = int((now - began) * rate)
        for number in range(begun, due):
            lines[number % len(lines)].begin(began + number / rate)
        begun = due
        await asyncio.sleep(TICK_S)


def server_pids(cluster: LocalCluster, routers: list[Router]) -> dict[str, int]:
    return cluster.pids | {f"router {number}": each.pid for number, each in enumerate(routers[1:], 2)}


def _address(url: str) -> tuple[str, int]:
    return split_address(url.partition("://")[2])


async def recovery_s(load: Load, rate: float, usual_s: float) -> float:
    """Return the seconds that the cluster needs to recover from an overload, or infinity if it needs more than 10.

    The cluster has recovered when, for half a second at normal load, it rejects nothing and the median latency is at
    most ``usual_s``.
    """
    began = time.perf_counter()
    good_since = None
    while (now := time.perf_counter()) < began + 10:
        phase = await load.offered(0.25, rate, obeys=False)
        took_s = phase.tally.took_s
        if phase.tally.refused or not took_s or statistics.median(took_s) > usual_s:
            good_since = None
        elif good_since is None:
            good_since = now
        elif now > good_since + 0.5:
            return round(good_since - began, 2)
    return inf


async def overload(
    load: Load, quiet: Workers, peak: Phase, cycles: int, times: float, obeys: bool, options: argparse.Namespace
) -> tuple[dict[str, object], Phase]:
    """Measure one overload, the normal load before it and the recovery. Also return the peak after it."""
    rate = peak.goodput
    normal = await load.offered(options.peak_seconds / 2, NORMAL_LOAD * rate, obeys=False)
    quiet.start(QuietTenant.run, options.seconds)
    over = await load.offered(options.seconds, times * rate, obeys=obeys)
    usual_s = sorted(normal.tally.took_s)[int(0.99 * len(normal.tally.took_s))]
    recovered_s = await recovery_s(load, NORMAL_LOAD * rate, usual_s)
    after = await load.peak(options.peak_seconds, cycles)
    (quiet_tally,) = await asyncio.to_thread(quiet.results)
    beside, renewals = (peak, after), [holder.taken() for holder in load.holders]
    return {
        "goodput_per_cpu_of_peak": round(over.per_cpu / statistics.mean(each.per_cpu for each in beside), 3),
        "goodput_of_peak": round(over.goodput / statistics.mean(each.goodput for each in beside), 3),
        "recovery_s": recovered_s,
        "quiet_p99_ms": quantile_ms(quiet_tally.took_s, 0.99),
        "quiet_refused": quiet_tally.refused,
        "failed_renewals": sum(sum(each.refused.values()) for each in renewals),
        "slowest_renewal_ms": max(each.slowest_ms for each in renewals),
        "peak_before": peak.figures(),
        "normal": normal.figures(),
        "overload": over.figures(),
        "peak_after": after.figures(),
    }, after


async def run_interface(
    load: Load, quiet: Workers, interface: str, options: argparse.Namespace
) -> list[dict[str, Any]]:
    """Return the results for each multiple of the peak."""
    tried = {
        each * options.lines: await load.peak(options.peak_seconds / 3, each * options.lines) for each in (1, 2, 4)
    }
    cycles = max(tried, key=lambda each: tried[each].goodput)
    common = {
        "interface": interface,
        "lines": len(load.lines),
        "operations_per_section": options.size if interface == "sdk" else 1,
        "cycles_under_way_at_peak": cycles,
        "tried": {each: round(phase.goodput) for each, phase in tried.items()},
    }
    found: dict[float, dict[str, Any]] = {times: {**common, "times": times} for times in options.times}
    peak = await load.peak(options.peak_seconds, cycles)
    for times, name in product(options.times, options.clients):
        rounds: list[Any] = []
        for _ in range(options.rounds):
            result, peak = await overload(load, quiet, peak, cycles, times, name == "obeying", options)
            rounds.append(result)
            print(json.dumps({name: result}), file=sys.stderr, flush=True)
        keys = ("goodput_per_cpu_of_peak", "goodput_of_peak", "recovery_s")
        medians = {key: statistics.median(each[key] for each in rounds) for key in keys}
        found[times][name] = {"median": medians, "rounds": rounds}
    return list(found.values())


async def run(
    cluster: LocalCluster, routers: list[Router], quiet: Workers, options: argparse.Namespace
) -> list[dict[str, Any]]:
    async with holdfast.admin.connect(cluster.url, cluster.operator_key) as admin:
        # No quota may keep a tenant from sending its part of the overload.
        made = [await admin.create_tenant(f"team-{each}", plan="unlimited") for each in range(options.tenants + 1)]
    await asyncio.sleep(1)  # Every router learns of a change within a second.
    tenants = [(each.tenant.number, each.api_key) for each in made]
    found = []
    for interface in options.interfaces:
        load = Load(cluster, routers, interface)
        await load.open(tenants[1:], options.lines if interface == "sdk" else options.callers, options.size)
        quiet.start(QuietTenant.open, interface, tenants[0])
        await asyncio.to_thread(quiet.results)
        await load.hold_locks(tenants)
        found += await run_interface(load, quiet, interface, options)
        await load.close()
        quiet.start(QuietTenant.close)
        await asyncio.to_thread(quiet.results)
    return found


def overload_table(found: list[dict[str, Any]], clients: list[str]) -> Table:
    table = table_of("Overload", ["interface", "clients"])
    numbers(table, ("load / peak", "peak, cycles/s", "goodput / peak", "answered within 2 s, %", "accepted p50, ms"))
    numbers(table, ("retry delay, s", "quiet p99, ms", "quiet errors", "failed renewals and releases", "recovery, s"))
    for each, name in product(found, clients):
        medians, rounds = each[name]["median"], each[name]["rounds"]
        phases = [one["overload"] for one in rounds]
        table.add_row(
            INTERFACES[each["interface"]],
            name,
            f"{each['times']:g}",
            figure(Spread.of(one["peak_before"]["cycles_per_s"] for one in rounds), 0),
            f"{medians['goodput_of_peak']:.2f}",
            figure(Spread.of(100 * phase["prompt"] for phase in phases), 0),
            figure(Spread.of(phase["acquire_p50_ms"] or inf for phase in phases), 0),
            figure(Spread.of((phase["retry_after_ms_p50"] or 0) / 1000 for phase in phases), 1),
            figure(Spread.of(one["quiet_p99_ms"] or inf for one in rounds), 0),
            f"{sum(sum(one['quiet_refused'].values()) for one in rounds):,}",
            f"{sum(one['failed_renewals'] + sum(one['overload']['releases_refused'].values()) for one in rounds):,}",
            f"{medians['recovery_s']:.1f}",
        )
    return table


def lower_priority(pid: int) -> None:
    for thread in psutil.Process(pid).threads():
        os.setpriority(os.PRIO_PROCESS, thread.id, SLOW_NICE)
    # Each server has its own session, and Linux may divide CPU time by session first.
    if (group := Path(f"/proc/{pid}/autogroup")).exists():
        group.write_text(str(SLOW_NICE))


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add, clients = parser.add_argument, ["ignoring", "obeying"]
    add("--seconds", type=float, default=60, help="duration of each overload in seconds")
    add("--rounds", type=int, default=3, help="number of overloads for each kind of client")
    add("--peak-seconds", type=float, default=10, help="duration of each peak measurement in seconds")
    add("--times", type=float, nargs="+", default=[3], help="offered loads, as multiples of the peak goodput")
    add("--interfaces", choices=INTERFACES, nargs="+", default=["sdk"], help="interfaces to overload, one at a time")
    add("--clients", choices=clients, nargs="+", default=clients, help="how the callers treat Retry-After")
    add("--tenants", type=int, default=1, help="number of tenants that share the load")
    add("--lines", type=int, default=64, help="number of connections of the SDK's protocol, which pipeline their calls")
    add("--size", type=int, default=16, help="number of operations in a batch of the SDK's protocol")
    add("--callers", type=int, default=6000, help="number of callers of the other interfaces, with one call each")
    add("--groups", type=int, default=2, help="number of shard groups")
    add("--routers", type=int, default=1, help="number of routers (gRPC uses only the first)")
    add("--pin", action="store_true", help="run the servers on one core, and the load on another")
    add("--slow-nodes", action="store_true", help="give the nodes only the CPU time that routers leave (with --pin)")
    return parser.parse_args()


def main() -> None:
    options = parse_options()
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    with ExitStack() as stack:
        cluster = stack.enter_context(LocalCluster(shape=Shape(3, options.groups, 3)))
        routers = stack.enter_context(routers_of(cluster, options.routers))
        # Fork before grpcio starts its threads.
        quiet = stack.enter_context(Workers(partial(quiet_worker, cluster, routers), 1, 1))
        if options.pin:
            cores = os.sched_getaffinity(0)
            servers = {pid: {min(cores)} for pid in with_children(server_pids(cluster, routers).values())}
            callers = {pid: {max(cores)} for pid in (os.getpid(), *quiet.pids) if pid}
            stack.enter_context(pinned(servers | callers, cores))
        for node in cluster.nodes.values() if options.slow_nodes else ():
            lower_priority(node.pid)
        found = uvloop.run(run(cluster, routers, quiet, options))
    show(overload_table(found, options.clients), stderr=True)
    for each in found:
        print(json.dumps(each, indent=1))


if __name__ == "__main__":
    main()
