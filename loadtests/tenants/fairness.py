"""Measure how much a tenant that floods the cluster with 100 times its quota slows down another tenant.

Run ``python -m loadtests.tenants.fairness [--through frames|http|grpc|sdk] [--pairs 10]``. Each pair of runs sends the
flood once to the cluster and once to a sink, a separate process that rejects everything. The cost of generating the
flood is thus in both runs, and the cost of serving it is in only one. The order of the two runs alternates.

Both tenants also hold one lock in the cluster, and keep renewing it. With ``--through sdk``, the first tenant's cycles
use the SDK, while the flood and the holders use the frame protocol directly. In a final run, the flooding tenant obeys
Retry-After and should get exactly its quota.

The command prints one JSON object. Its main results are ``p99_ratio_median`` and ``renewals_refused``.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import json
import random
import statistics
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass
from typing import Any, cast

import msgspec
import uvloop

import holdfast.admin
from holdfast.cluster import LocalCluster
from holdfast.locust import _grpc as grpc_client
from holdfast.locust import _sdk as sdk_client
from holdfast.locust._http import HttpClient
from holdfast.locust._results import LockClient

from .client_line import ClientLine
from .frame_line import FrameLine, Tally
from .holders import FrameClient, Holder
from .sinks import SINKS

TIMEOUT_S = 1.0
PLAN = "standard"
FIRST_LINES, SECOND_LINES = 8, 32
TIMES = 100
TICK_S = 0.002
SETTLE_S = 1.0
OBEYS_S = 10.0


@dataclass(frozen=True)
class FloodShape:
    """The size of the flood on one interface. ``flood_size`` is the number of locks in each of its cycles."""

    quota: int
    """The second tenant's rate limit in operations per second. It sends ``TIMES`` as many acquires."""
    flood_size: int


INTERFACES = {
    "frames": FloodShape(100, 8),
    "http": FloodShape(5, 1),
    "grpc": FloodShape(5, 1),
    "sdk": FloodShape(100, 8),
}


async def connect(through: str, address: tuple[str, int], key: str, tenant: int) -> LockClient:
    """Open a load client with a connection of its own."""
    host, port = address
    if through == "http":
        return HttpClient(address, key)
    if through == "grpc":
        return await grpc_client.connect(f"{host}:{port}", key)
    if through == "sdk":
        return await sdk_client.connect(f"holdfast://{host}:{port}", key)
    client = FrameClient(tenant)
    await client.open(address, key)
    return client


def without_sdk(through: str) -> str:
    """Return the interface for floods and holders. They avoid the SDK, because its retries would hide rejections."""
    return "frames" if through == "sdk" else through


async def pace(lines: Sequence[FrameLine | ClientLine], rate: float, seconds: float, *, obeys: bool = False) -> Tally:
    """Start ``rate`` cycles per second on average, at the times of a Poisson process."""
    tally = Tally()
    for line in lines:
        line.tally = tally
        line.obeys = obeys
    due = time.perf_counter()
    ends = due + seconds
    at = 0
    while (now := time.perf_counter()) < ends:
        while due <= now:
            lines[at % len(lines)].begin(due)
            at += 1
            due += random.expovariate(rate)
        await asyncio.sleep(TICK_S)
    return tally


async def open_lines(
    through: str, address: tuple[str, int], key: str, tenant: int, count: int, size: int
) -> Sequence[FrameLine | ClientLine]:
    if through != "frames":
        return [ClientLine(await connect(through, address, key, tenant), TIMEOUT_S) for _ in range(count)]
    lines = [FrameLine(number, size, TIMEOUT_S, lambda line: None) for number in range(count)]
    for line in lines:
        await line.open(address, key)
        line.place(tenant)
    return lines


async def flood(through: str, target: list[str], seconds: float, *, obeys: bool) -> None:
    """Generate the second tenant's load, and print a summary. This runs in a child process."""
    host, port, key, tenant = target
    shape = INTERFACES[through]
    lines = await open_lines(without_sdk(through), (host, int(port)), key, int(tenant), SECOND_LINES, shape.flood_size)
    print("ready", flush=True)
    tally = await pace(lines, TIMES * shape.quota / shape.flood_size, seconds, obeys=obeys)
    await asyncio.sleep(2 * TIMEOUT_S)
    waits = sorted(tally.retry_after_ms) or [0]
    summary = {
        "cycles_begun": tally.begun,
        "cycles_done": tally.done,
        "operations_done_per_s": round(2 * shape.flood_size * tally.done / seconds, 1),
        "refused": tally.refused,
        "releases_refused": tally.releases_refused,
        "retry_after_ms": [waits[0], statistics.median(waits), waits[-1]],
    }
    print(json.dumps(summary), flush=True)


@contextlib.contextmanager
def child(*arguments: str) -> Iterator[subprocess.Popen[str]]:
    command = [sys.executable, "-m", "loadtests.tenants.fairness", *arguments]
    process = subprocess.Popen(command, stdout=subprocess.PIPE, text=True)
    try:
        yield process
    finally:
        process.kill()
        process.wait()
        assert process.stdout is not None
        process.stdout.close()


def next_line(process: subprocess.Popen[str]) -> str:
    assert process.stdout is not None
    return process.stdout.readline()


async def run_once(
    first: Sequence[FrameLine | ClientLine], holders: dict[str, Holder], target: list[str], options: Options
) -> dict[str, object]:
    """Measure the first tenant's latency and both tenants' renewals while the flood goes to ``target``."""
    seconds = options.seconds + 2 * SETTLE_S
    arguments = ["--flood", *target, "--through", options.through, "--seconds", str(seconds)]
    with child(*arguments) as process:
        await asyncio.to_thread(next_line, process)
        await pace(first, options.rate / 2, SETTLE_S)
        for holder in holders.values():
            holder.taken()
        tally = await pace(first, options.rate / 2, options.seconds)
        renewals = {whose: asdict(holder.taken()) for whose, holder in holders.items()}
        summary = json.loads(await asyncio.to_thread(next_line, process))
    times = sorted(tally.took_s)
    return {
        "p50_ms": round(1000 * statistics.median(times), 2),
        "p99_ms": round(1000 * times[int(0.99 * len(times))], 2),
        "acquires": len(times),
        "refused": dict(Counter(tally.refused) + Counter(tally.releases_refused)),
        "renewals": renewals,
        "flood": summary,
    }


async def obeying(target: list[str], options: Options) -> object:
    """Return the second tenant's results when it obeys Retry-After."""
    with child("--flood", *target, "--through", options.through, "--seconds", str(OBEYS_S), "--obeys") as process:
        await asyncio.to_thread(next_line, process)
        return json.loads(await asyncio.to_thread(next_line, process))


async def measure(cluster: LocalCluster, options: Options) -> dict[str, object]:
    shape = INTERFACES[options.through]
    async with holdfast.admin.connect(cluster.url, cluster.operator_key) as admin:
        one = await admin.create_tenant("first", plan=PLAN)
        two = await admin.create_tenant("second", plan=PLAN, rate=shape.quota, burst=shape.quota)
    at = {"http": cluster.http_url[7:], "grpc": cluster.grpc_address}
    host, _, port = at.get(options.through, "{}:{}".format(*cluster.address)).rpartition(":")
    await asyncio.sleep(SETTLE_S)  # Wait until the router knows both tenants.
    address = host, int(port)
    first = await open_lines(options.through, address, one.api_key, one.tenant.number, FIRST_LINES, 1)
    holders = {}
    for name, made in (("first", one), ("second", two)):
        holders[name] = Holder(await connect(without_sdk(options.through), address, made.api_key, made.tenant.number))
        await holders[name].begin()
    at_cluster = [host, port, two.api_key, str(two.tenant.number)]
    with child("--sink", "--through", options.through) as process:
        at_sink = ["127.0.0.1", next_line(process).strip(), "none", "1"]
        pairs = []
        for number in range(options.pairs):
            found: dict[str, dict[str, object]] = {}
            for name in ("cluster", "sink") if number % 2 else ("sink", "cluster"):
                found[name] = await run_once(first, holders, at_cluster if name == "cluster" else at_sink, options)
            print(msgspec.json.encode(found).decode(), file=sys.stderr, flush=True)
            pairs.append(found)
    for holder in holders.values():
        holder.end()  # Renewals would use up part of the quota in the final run.
    ratios = {
        what: [round(float(str(pair["cluster"][what])) / float(str(pair["sink"][what])), 3) for pair in pairs]
        for what in ("p50_ms", "p99_ms")
    }
    return {
        "through": options.through,
        "first_operations_per_s": options.rate,
        "second_may_operations_per_s": shape.quota,
        "second_asks_acquires_per_s": shape.quota * TIMES,
        "p99_ratios": ratios["p99_ms"],
        "p99_ratio_median": statistics.median(ratios["p99_ms"]),
        "p50_ratio_median": statistics.median(ratios["p50_ms"]),
        "renewals_refused": sum(
            sum(renewals["refused"].values())
            for pair in pairs
            for run in pair.values()
            for renewals in cast(dict[str, dict[str, Any]], run["renewals"]).values()
        ),
        "obeying": await obeying(at_cluster, options),
        "pairs": pairs,
    }


class Options(argparse.Namespace):
    through: str
    pairs: int
    seconds: float
    rate: float
    flood: list[str] | None
    obeys: bool
    sink: bool


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--through", choices=INTERFACES, default="frames", help="the interface that both tenants use")
    parser.add_argument("--pairs", type=int, default=10, help="number of pairs of runs")
    parser.add_argument("--seconds", type=float, default=15, help="duration of each run in seconds")
    parser.add_argument("--rate", type=float, default=100, help="the first tenant's operations per second")
    parser.add_argument("--flood", nargs=4, metavar=("HOST", "PORT", "KEY", "TENANT"), help=argparse.SUPPRESS)
    parser.add_argument("--obeys", action="store_true", help=argparse.SUPPRESS)
    parser.add_argument("--sink", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args(namespace=Options())
    if options.sink:
        uvloop.run(SINKS[without_sdk(options.through)]())
    elif options.flood:
        uvloop.run(flood(options.through, options.flood, options.seconds, obeys=options.obeys))
    else:
        with LocalCluster() as cluster:
            print(json.dumps(uvloop.run(measure(cluster, options)), indent=1))


if __name__ == "__main__":
    main()
