"""Compare the servers' CPU time for automatic renewals with that for etcd's keepalive streams.

Run ``python -m loadtests.keepalives``. loadtests/METHODS.md describes the load.
"""

from __future__ import annotations

import argparse
import asyncio
import random
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any

import grpc.aio
import uvloop
from rich.table import Table

import holdfast
from holdfast.cluster import LocalCluster
from loadtests.compare.clients.etcd_calls import MESSAGES, Session
from loadtests.compare.peers.etcd import Etcd
from loadtests.harness.cpu import CpuMeter, with_children
from loadtests.harness.leaders import BALANCED_S
from loadtests.harness.routers import routers_of
from loadtests.harness.spread import Spread
from loadtests.harness.tables import numbers, show, table_of, with_span
from loadtests.harness.workers import RunFailed
from loadtests.steady.cases import DEPLOYED, ROUTERS

CLIENTS = 100
TTL_S = 10
RENEWAL_S = TTL_S / 3


async def at_random_times(start: Callable[[int], Awaitable[Any]], count: int) -> list[Any]:
    """Start the leases during two intervals, so that their renewals are due at unrelated times."""

    async def later(number: int) -> Any:
        await asyncio.sleep(random.uniform(0, 2 * RENEWAL_S))
        return await start(number)

    return await asyncio.gather(*map(later, range(count)))


@asynccontextmanager
async def held_locks(urls: Sequence[str], key: str, count: int) -> AsyncIterator[None]:
    async with AsyncExitStack() as stack:
        clients = [
            await stack.enter_async_context(holdfast.connect(urls[number % len(urls)], key, timeout=30))
            for number in range(CLIENTS)
        ]
        locks = await at_random_times(lambda at: clients[at % CLIENTS].lock(f"kept/{at}", ttl=TTL_S).acquire(), count)
        yield
        if not all(lock.held for lock in locks):
            raise RunFailed("a lock was lost: stop other programs, or choose a lower rate")


class EtcdClient:
    """Renews all its leases over one stream. Like etcd's Go client, it sends those that are due every 500 ms."""

    def __init__(self, channel: grpc.aio.Channel) -> None:
        self._channel = channel
        self._grant = Session(channel, 30).call(
            "/etcdserverpb.Lease/LeaseGrant", "LeaseGrantRequest", "LeaseGrantResponse"
        )
        self._due: dict[int, float] = {}

    async def add_lease(self) -> None:
        granted = await self._grant(MESSAGES.LeaseGrantRequest(TTL=TTL_S), timeout=30)
        self._due[granted.ID] = time.monotonic() + RENEWAL_S

    async def keep(self) -> None:
        async for response in self._channel.stream_stream("/etcdserverpb.Lease/LeaseKeepAlive")(self._requests()):
            if MESSAGES.LeaseKeepAliveResponse.FromString(response).TTL <= 0:
                break
        raise RunFailed("an etcd lease has expired: stop other programs, or choose a lower rate")

    async def _requests(self) -> AsyncIterator[bytes]:
        await asyncio.sleep(random.uniform(0, 0.5))
        while True:
            for lease in [lease for lease, due in self._due.items() if due <= time.monotonic()]:
                self._due[lease] += RENEWAL_S
                yield MESSAGES.LeaseKeepAliveRequest(ID=lease).SerializeToString()
            await asyncio.sleep(0.5)


@asynccontextmanager
async def held_leases(port: int, count: int) -> AsyncIterator[None]:
    options = [("grpc.use_local_subchannel_pool", 1)]  # Identical channels would share one connection.
    async with AsyncExitStack() as stack, asyncio.TaskGroup() as tasks:
        channels = (grpc.aio.insecure_channel(f"127.0.0.1:{port}", options) for _ in range(CLIENTS))
        clients = [EtcdClient(await stack.enter_async_context(channel)) for channel in channels]
        keepers = [tasks.create_task(client.keep()) for client in clients]
        await at_random_times(lambda at: clients[at % CLIENTS].add_lease(), count)
        yield
        for keeper in keepers:
            keeper.cancel()


async def cost_us(pids: list[int], rate: int, samples: int) -> str:
    """Return the median and the range of the servers' CPU time per renewal."""
    costs = []
    for _ in range(samples):
        meter, started = CpuMeter(with_children(pids)), time.monotonic()
        await asyncio.sleep(RENEWAL_S)
        costs.append(1e6 * meter.seconds() / (rate * (time.monotonic() - started)))
    return with_span(Spread.of(costs))


async def measure(rates: Sequence[int], samples: int) -> Table:
    table = table_of("Cost of an automatic renewal", ["service"])
    numbers(table, ["renewals/s", "server CPU µs"])
    with LocalCluster(shape=DEPLOYED) as cluster, routers_of(cluster, ROUTERS) as routers:
        await asyncio.sleep(BALANCED_S)
        pids = [server.pid for server in (*cluster.nodes.values(), *routers)]
        for rate in rates:
            async with held_locks([router.url for router in routers], cluster.api_key, round(rate * RENEWAL_S)):
                table.add_row("Holdfast", f"{rate:,}", await cost_us(pids, rate, samples))
    for rate in rates:
        with Etcd() as etcd:  # A new cluster has no expiring leases of the previous rate.
            kind = next(kind for kind in etcd.kinds if kind is not etcd.fails_over)
            async with held_leases(etcd.target(kind)["ports"][0], round(rate * RENEWAL_S)):
                table.add_row(f"etcd {etcd.version()}", f"{rate:,}", await cost_us(etcd.pids(), rate, samples))
    return table


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m loadtests.keepalives", description=__doc__)
    parser.add_argument("--rates", nargs="+", type=int, default=[500, 2000], help="renewals per second")
    parser.add_argument("--samples", type=int, default=5, help="samples of each rate (default: %(default)s)")
    options = parser.parse_args()
    if (least := min(options.samples, *options.rates)) <= 0:
        parser.error(f"all values must be above 0, got {least}")
    if missing := Etcd.missing():
        sys.exit(f"error: {missing}")
    try:
        show(uvloop.run(measure(options.rates, options.samples)))
    except* RunFailed as errors:
        sys.exit(f"error: {errors.exceptions[0]}")


if __name__ == "__main__":
    main()
