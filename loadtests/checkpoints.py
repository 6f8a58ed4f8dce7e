"""Time saves and loads of a checkpoint over each interface, with few and with many stored checkpoints, beside etcd.

Run ``python -m loadtests.checkpoints``. loadtests/METHODS.md describes the load.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import statistics
import sys
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass
from typing import NamedTuple

import grpc.aio
import uvloop
from rich.table import Table

import holdfast
import holdfast.sync
from holdfast.cluster import LocalCluster, Shape
from holdfast.locust._http import HttpClient
from holdfast.v1 import locks_pb2, locks_pb2_grpc, recipes_pb2, recipes_pb2_grpc, types_pb2
from holdfast_common.protocol.text.addresses import split_address
from loadtests.compare.clients.etcd_calls import MESSAGES, session
from loadtests.compare.clients.etcd_transaction import Transactions
from loadtests.compare.peers.etcd import TRANSACTION, Etcd
from loadtests.harness.cpu import CpuMeter, with_children
from loadtests.harness.leaders import BALANCED_S, DEPLOY_GROUPS
from loadtests.harness.local_agent import local_agent
from loadtests.harness.servers import Server
from loadtests.harness.tables import columns_with_spans, numbers, show, table_of
from loadtests.harness.workers import RunFailed

SAVE, LOAD = OPERATIONS = "save", "load"
NAME = "{timed}/"
"""The prefix of the timed names. Its tag gives all interfaces the same shard group."""
FILLERS = 500
ETCD_PUTS_MAX = 128
"""The default limit on the operations in one etcd transaction."""
TIMEOUT_S = 60

Save = Callable[[int], Awaitable[object]]
Load = Callable[[], Awaitable[bytes]]


class Sample(NamedTuple):
    latency_us: float
    cpu_us: float


def data_of(sequence: int) -> bytes:
    return b"%016d" % sequence


@dataclass
class Holder:
    """The holder of one lock. ``save`` takes a sequence number, and ``pids`` are the servers that it uses."""

    pids: list[int]
    save: Save
    load: Load
    sequence: int = 0

    async def sample(self, operation: str, seconds: float) -> Sample:
        step = self._save_next if operation == SAVE else self._load_last
        meter, times = CpuMeter(self.pids), [time.perf_counter()]
        while times[-1] - times[0] < seconds:
            await step()
            times.append(time.perf_counter())
        cpu_s = meter.seconds() / (len(times) - 1)
        return Sample(1e6 * statistics.median(end - start for start, end in itertools.pairwise(times)), 1e6 * cpu_s)

    async def _save_next(self) -> None:
        self.sequence += 1
        await self.save(self.sequence)

    async def _load_last(self) -> None:
        if (data := await self.load()) != data_of(self.sequence):
            raise RunFailed(f"a load must return the last save, {data_of(self.sequence)!r}, got {data!r}")


def over_asyncio(lock: holdfast.Lock) -> tuple[Save, Load]:
    return lambda sequence: lock.save_checkpoint(data_of(sequence)), lock.load_checkpoint


def over_threads(lock: holdfast.sync.Lock) -> tuple[Save, Load]:
    """Block the event loop, because a switch to another thread would count as latency."""

    async def save(sequence: int) -> None:
        lock.save_checkpoint(data_of(sequence))

    async def load() -> bytes:
        return lock.load_checkpoint()

    return save, load


def over_http(client: HttpClient, lock: holdfast.Lock) -> tuple[Save, Load]:
    grant = {"name": lock.name, "token": lock.token}

    async def save(sequence: int) -> None:
        await client.post("/v1/checkpoint", {**grant, "sequence": sequence, "data": data_of(sequence).decode()})

    async def load() -> bytes:
        checkpoint = (await client.post("/v1/get", {"name": lock.name}))["checkpoint"]
        return checkpoint["data"].encode() if checkpoint else b""

    return save, load


def over_grpc(channel: grpc.aio.Channel, key: str, lock: holdfast.Lock) -> tuple[Save, Load]:
    recipes, locks = recipes_pb2_grpc.RecipeServiceStub(channel), locks_pb2_grpc.LockServiceStub(channel)
    grant, metadata = types_pb2.GrantRef(name=lock.name, token=lock.token), (("authorization", f"Bearer {key}"),)

    async def save(sequence: int) -> None:
        request = recipes_pb2.SaveCheckpointRequest(grant=grant, sequence=sequence, data=data_of(sequence))
        await recipes.SaveCheckpoint(request, metadata=metadata)

    async def load() -> bytes:
        response = await locks.Get(locks_pb2.GetRequest(name=lock.name), metadata=metadata)
        return bytes(response.lock.checkpoint.data)

    return save, load


async def fill(client: holdfast.Client, stored: int) -> None:
    remaining = iter(range(stored))

    async def filler() -> None:
        for number in remaining:
            async with client.lock(f"stored/{number}") as lock:
                await lock.save_checkpoint(data_of(number))

    await asyncio.gather(*(filler() for _ in range(FILLERS)))


async def holdfast_holders(
    stack: AsyncExitStack, cluster: LocalCluster, agent: Server, agent_url: str, stored: int
) -> dict[str, Holder]:
    """Store the checkpoints, and return a holder for each interface."""
    key, calls = cluster.api_key, {}
    client = await stack.enter_async_context(holdfast.connect(cluster.url, key, timeout=TIMEOUT_S))
    await fill(client, stored)
    by_agent = await stack.enter_async_context(holdfast.connect(agent_url, key, timeout=TIMEOUT_S))
    for title, each in {"asyncio SDK": client, "asyncio SDK, agent": by_agent}.items():
        calls[title] = over_asyncio(await stack.enter_async_context(each.lock(NAME + title)))
    for title, url in {"thread SDK": cluster.url, "thread SDK, agent": agent_url}.items():
        blocking = stack.enter_context(holdfast.sync.connect(url, key, timeout=TIMEOUT_S))
        calls[title] = over_threads(stack.enter_context(blocking.lock(NAME + title)))
    http = HttpClient(split_address(cluster.http_url.partition("//")[2]), key)
    stack.push_async_callback(http.close)
    calls["HTTP"] = over_http(http, await stack.enter_async_context(client.lock(NAME + "HTTP")))
    channel = await stack.enter_async_context(grpc.aio.insecure_channel(cluster.environment["HOLDFAST_GRPC"]))
    calls["gRPC"] = over_grpc(channel, key, await stack.enter_async_context(client.lock(NAME + "gRPC")))
    pids = [*with_children(cluster.pids.values()), agent.pid]
    return {title: Holder(pids, *each) for title, each in calls.items()}


async def etcd_holder(stack: AsyncExitStack, etcd: Etcd, stored: int) -> Holder:
    """Store the keys, and return a holder whose puts succeed only while its lock key has the same revision."""
    connection = await session(etcd.target(TRANSACTION))
    stack.push_async_callback(connection.close)
    transact = connection.call("/etcdserverpb.KV/Txn", "TxnRequest", "TxnResponse")
    read = connection.call("/etcdserverpb.KV/Range", "RangeRequest", "RangeResponse")
    lock_key, revision = await Transactions(connection).acquire("lock")
    guard = MESSAGES.Compare(target=MESSAGES.Compare.CREATE, key=lock_key, create_revision=revision)

    async def put(values: Mapping[bytes, int]) -> None:
        puts = [{"put": {"key": key, "value": data_of(number)}} for key, number in values.items()]
        if not (await transact(MESSAGES.TxnRequest(compare=[guard], success=puts))).succeeded:
            raise RunFailed("the etcd lock was lost: stop other programs")

    async def load() -> bytes:
        return b"".join(each.value for each in (await read(MESSAGES.RangeRequest(key=b"timed"))).kvs)

    for at in range(0, stored, ETCD_PUTS_MAX):
        await put({b"stored/%d" % number: number for number in range(stored)[at : at + ETCD_PUTS_MAX]})
    return Holder(etcd.pids(), lambda sequence: put({b"timed": sequence}), load)


def ratios(sample: Sample, reference: Sample) -> list[float]:
    return [ours / theirs for ours, theirs in zip(sample, reference, strict=True)]


async def measure(sizes: Sequence[int], rounds: int, seconds: float) -> Table:
    samples: dict[tuple[str, str], list[list[Sample]]] = defaultdict(list)
    async with AsyncExitStack() as stack:
        # All servers start first, because a fork can crash once gRPC has threads.
        clusters = [stack.enter_context(LocalCluster(shape=Shape(groups=DEPLOY_GROUPS))) for _ in sizes]
        balanced_at = time.monotonic() + BALANCED_S
        agents = [stack.enter_context(local_agent(cluster)) for cluster in clusters]
        peers = [stack.enter_context(Etcd()) for _ in sizes]
        etcd, sides = f"etcd {peers[0].version()}", []
        for cluster, agent, peer, stored in zip(clusters, agents, peers, sizes, strict=True):
            holders = await holdfast_holders(stack, cluster, *agent, stored)
            sides.append(holders | {etcd: await etcd_holder(stack, peer, stored)})
        await asyncio.sleep(balanced_at - time.monotonic())
        for number, operation in itertools.product(range(1 + rounds), OPERATIONS):  # The first round only warms up.
            order = -1 if number % 2 else 1
            for title in [*sides[0]][::order]:
                pair = [await side[title].sample(operation, seconds) for side in sides[::order]]
                if number:
                    samples[operation, title].append(pair[::order])
    few, many = sizes
    table = table_of(f"Saves and loads with {many:,} checkpoints, {rounds} samples", ["operation", "interface"])
    numbers(table, ["latency µs", "server CPU µs", "latency vs etcd", "CPU vs etcd"])
    numbers(table, [f"latency vs {few:,}", f"CPU vs {few:,}"])
    for operation, title in itertools.product(OPERATIONS, sides[0]):
        pairs = zip(samples[operation, title], samples[operation, etcd], strict=True)
        rows = [[*large, *ratios(large, theirs), *ratios(large, small)] for (small, large), (_, theirs) in pairs]
        table.add_row(operation, title, *columns_with_spans(rows, (0, 0, 2, 2, 2, 2)))
    return table


def main(words: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(prog="python -m loadtests.checkpoints", description=__doc__)
    parser.add_argument(
        "--stored", nargs=2, type=int, default=[100, 100_000], metavar=("FEW", "MANY"),
        help="numbers of stored checkpoints (default: %(default)s)",
    )  # fmt: skip
    parser.add_argument("--samples", type=int, default=7, help="samples of each result (default: %(default)s)")
    parser.add_argument("--seconds", type=float, default=0.25, help="duration of a sample (default: %(default)s)")
    options = parser.parse_args(words)
    if (least := min(options.samples, options.seconds, *options.stored)) <= 0:
        parser.error(f"all values must be above 0, got {least}")
    if missing := Etcd.missing():
        sys.exit(f"error: {missing}")
    try:
        show(uvloop.run(measure(options.stored, options.samples, options.seconds)))
    except RunFailed as error:
        sys.exit(f"error: {error}")


if __name__ == "__main__":
    main()
