"""Real nodes with little memory pause a tenant that leaks state, and go on serving the others."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import os
import re
import sys
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path

import grpc
import httpx
import pytest
import redis.asyncio

import holdfast
from holdfast.cluster import LocalCluster, Shape
from holdfast.core.write_channel import WriteChannel
from holdfast.errors import QuotaExceeded, Throttled, Unavailable
from holdfast.v1.locks_pb2 import AcquireRequest
from holdfast.v1.locks_pb2_grpc import LockServiceStub
from holdfast_common.protocol.status import MemoryStatus
from tests.support.agent import AgentProcess
from tests.support.polling import until
from tests.support.steady_cluster import SteadyCluster
from tests.system.integration import running

pytestmark = [pytest.mark.long, pytest.mark.skipif(sys.platform != "linux", reason="only Linux reports free memory")]

MIB = 1 << 20
AT_ONCE = 1000
PATIENCE_S = 60.0
NUMBERS = itertools.count()


def memory_of(cluster: LocalCluster) -> dict[int, MemoryStatus]:
    return {node.node: node.memory for node in cluster.status(PATIENCE_S).nodes if node.memory is not None}


async def until_memory(cluster: LocalCluster, condition: Callable[[dict[int, MemoryStatus]], bool]) -> None:
    async def is_met() -> bool:
        return condition(await asyncio.to_thread(memory_of, cluster))

    await until(is_met, PATIENCE_S, interval_s=0.1)


def resident_mib(cluster: LocalCluster, node: int, field: str) -> int:
    """Return the node's present (``VmRSS``) or highest (``VmHWM``) resident memory."""
    status = Path(f"/proc/{cluster.nodes[node].pid}/status").read_text()
    return int(re.findall(rf"{field}:\s+(\d+) kB", status)[0]) >> 10


async def status_output(cluster: LocalCluster, **variables: str) -> str:
    environment = {**os.environ, **cluster.environment, **variables}
    done = await asyncio.to_thread(running.holdfast, "status", "--json", environment=environment)
    assert "nodes" in done.stdout, done.stderr
    return done.stdout + done.stderr


def long_name(prefix: str) -> str:
    return f"{prefix}{next(NUMBERS)}-".ljust(500, "x")


async def leak_lock(client: holdfast.Client) -> holdfast.Lock:
    lock = client.lock(long_name("leaked/"), ttl=86_400, metadata=bytes(1024))
    await lock.acquire()
    return lock


async def leak_until_paused(leak: Callable[[], Awaitable[object]], leaked: list, at_once: int = AT_ONCE) -> None:
    """Add the results of ``leak`` to ``leaked``, until all calls of several rounds are rejected for memory."""
    rejected_rounds = 0
    while rejected_rounds < 3:
        results = await asyncio.gather(*(leak() for _ in range(at_once)), return_exceptions=True)
        errors = [each for each in results if isinstance(each, Exception)]
        leaked += [each for each in results if not isinstance(each, Exception)]
        assert all(isinstance(each, QuotaExceeded | Throttled | Unavailable) for each in errors), errors[0]
        if sum(isinstance(each, QuotaExceeded) and each.which == "memory" for each in errors) == at_once:
            rejected_rounds += 1
            await asyncio.sleep(0.5)


async def release_all(locks: list[holdfast.Lock]) -> None:
    while locks:
        await asyncio.gather(*(locks.pop().release() for _ in range(min(len(locks), AT_ONCE))))


@contextlib.asynccontextmanager
async def small_tenant(cluster: LocalCluster) -> AsyncIterator[str]:
    """Yield the key of a tenant that holds and cycles locks during the block. Fail if it has an error or a loss."""
    async with cluster.admin() as admin:
        key = (await admin.create_tenant("small")).api_key
    async with holdfast.connect(cluster.url, key, timeout=20) as client:
        held = [client.lock(f"held/{number}") for number in range(20)]
        await asyncio.gather(*(lock.acquire() for lock in held))
        has_ended = asyncio.Event()

        async def cycle() -> None:
            while not has_ended.is_set():
                async with client.lock(f"cycled/{next(NUMBERS)}"):
                    await asyncio.sleep(0.05)

        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(cycle())
            yield key
            has_ended.set()
        assert all([lock.held and await client.check(lock.name, lock.token) for lock in held])


class UnevenCluster(SteadyCluster):
    """A cluster in which a node can be restarted with less memory than the others."""

    history_size = 0

    async def shrink_follower(self, spare_mib: int) -> int:
        """Restart a node that leads no group, with ``spare_mib`` more than it uses. Return its number."""
        node = min(self.nodes.keys() - self.status(PATIENCE_S).leaders().values())
        self.restart(node)
        limit_mib = resident_mib(self, node, "VmRSS") + spare_mib
        self.nodes[node].arguments += ["--memory-limit", f"{limit_mib}MiB"]
        self.restart(node)
        await until_memory(self, lambda memory: node in memory)
        return node


async def check_that_every_interface_names_memory(cluster: LocalCluster, socket: Path) -> None:
    agent = AgentProcess(socket, env={**os.environ, **cluster.environment})
    await asyncio.to_thread(agent.start)
    try:
        for url in (cluster.url, agent.url):
            async with holdfast.connect(url, cluster.api_key) as client:
                for call in (client.lock("new").acquire, lambda: client.offer("a/b"), lambda: client.gate("new", 1)):
                    with pytest.raises(QuotaExceeded, match="short of memory") as caught:
                        await call()
                    assert caught.value.which == "memory"
    finally:
        agent.stop()
    headers = {"authorization": f"Bearer {cluster.api_key}"}
    async with httpx.AsyncClient(base_url=cluster.http_url, headers=headers, timeout=30) as http:
        for path, body in (("acquire", {"name": "new"}), ("sessions", {"ttl_ms": 30_000})):
            response = await http.post(f"/v1/{path}", json=body)
            assert (response.status_code, response.json().get("quota")) == (429, "memory"), response.text
    async with grpc.aio.insecure_channel(cluster.grpc_address) as channel:
        with pytest.raises(grpc.aio.AioRpcError, match="short of memory") as failed:
            await LockServiceStub(channel).Acquire(AcquireRequest(name="new"), metadata=list(headers.items()))
        assert failed.value.code() == grpc.StatusCode.RESOURCE_EXHAUSTED
    async with redis.asyncio.from_url(cluster.resp_url) as keys:
        with pytest.raises(redis.ResponseError, match="short of memory"):
            await keys.set("new", "value", nx=True, px=30_000)


@pytest.mark.timeout(300)
async def test_follower_with_less_memory_pauses_the_largest_tenant_on_every_interface(tmp_path: Path) -> None:
    with UnevenCluster(shape=Shape(groups=1)) as cluster:
        node = await cluster.shrink_follower(spare_mib=56)
        async with small_tenant(cluster) as small_key, holdfast.connect(cluster.url, cluster.api_key) as client:
            locks: list[holdfast.Lock] = []
            await leak_until_paused(lambda: leak_lock(client), locks, at_once=250)
            await until_memory(cluster, lambda memory: [n for n, each in memory.items() if each.paused] == [node])
            await check_that_every_interface_names_memory(cluster, tmp_path / "agent.sock")

            async def is_reported() -> bool:
                return bool(re.search(f"node {node} is short of memory.*paused: default", await status_output(cluster)))

            await until(is_reported, PATIENCE_S, interval_s=0.1)
            seen_by_tenant = await status_output(cluster, HOLDFAST_OPERATOR_KEY="", HOLDFAST_API_KEY=small_key)
            assert not re.search("short of memory|largest", seen_by_tenant)

            await release_all(locks)
            await until_memory(cluster, lambda memory: node in memory and not memory[node].paused)
            await leak_lock(client)


class SmallCluster(LocalCluster):
    LIMIT_MIB = 256

    def node_arguments(self, number: int) -> list[str]:
        return ["--memory-limit", f"{self.LIMIT_MIB}MiB"]


@pytest.mark.soak
@pytest.mark.timeout(1200)
async def test_nodes_with_256_mib_outlive_a_tenant_that_leaks_locks_and_then_offers() -> None:
    peaks_mib, started_at = [], time.monotonic()

    def check_nodes(phase: str) -> None:
        assert len(cluster.pids) == 4
        peaks_mib.extend(peaks := [resident_mib(cluster, node, "VmHWM") for node in cluster.nodes])
        print(f"{time.monotonic() - started_at:.0f} s: {phase}; peak resident MiB: {peaks}")
        assert max(peaks_mib) < cluster.LIMIT_MIB

    async def until_resumed() -> None:
        await until_memory(cluster, lambda memory: len(memory) == 3 and not any(m.paused for m in memory.values()))

    async def offer() -> str:
        await client.offer(name := long_name("offered/"))
        return name

    async def finish_offer() -> str:
        async with client.claim_any(prefix="offered/", wait=PATIENCE_S) as claim:
            name = claim.name
            await claim.done()
        return name

    with SmallCluster(shape=Shape(groups=3)) as cluster:
        async with small_tenant(cluster), holdfast.connect(cluster.url, cluster.api_key, timeout=20) as client:
            locks: list[holdfast.Lock] = []
            leaking = asyncio.create_task(leak_until_paused(lambda: leak_lock(client), locks))
            async with asyncio.timeout(300):
                while not (low := [m for m in (await asyncio.to_thread(memory_of, cluster)).values() if m.largest]):
                    await asyncio.sleep(0.05)
            assert [(next(iter(memory.largest)), memory.paused) for memory in low] == [("default", 0)] * len(low)
            warned_at = len(locks)
            await leaking
            first_size = len(locks)
            check_nodes(f"warned at {warned_at} locks, paused at {first_size}")
            assert re.search("is short of memory.*paused: default", await status_output(cluster))

            await asyncio.to_thread(cluster.restart, 1, PATIENCE_S)
            await until_memory(cluster, lambda memory: 1 in memory)
            await asyncio.to_thread(cluster.ready, PATIENCE_S, all_nodes=True)
            await leak_until_paused(lambda: leak_lock(client), locks)
            check_nodes(f"restarted node 1, paused at {len(locks)} locks")

            await release_all(locks)
            await until_resumed()
            offers: list[str] = []
            await leak_until_paused(offer, offers)
            check_nodes(f"released the locks, paused at {len(offers)} offers")
            assert len(offers) > first_size / 2

            finished: set[str] = set()
            while any(memory.paused for memory in (await asyncio.to_thread(memory_of, cluster)).values()):
                finished.update(await asyncio.gather(*(finish_offer() for _ in range(100))))
            assert finished
            check_nodes(f"ended the pause with {len(finished)} claims")
            rest = [name for name in offers if name not in finished]
            for start in range(0, len(rest), AT_ONCE):
                await client.withdraw(*rest[start : start + AT_ONCE])
            await leak_until_paused(lambda: leak_lock(client), locks)
            check_nodes(f"removed the offers, paused at {len(locks)} locks")
            assert len(locks) > 0.75 * first_size


async def run_job(cluster: LocalCluster, names: list[str], wait: float) -> Counter[str]:
    """Request busy locks with a new client, and count the errors."""
    async with holdfast.connect(cluster.url, cluster.api_key, timeout=20) as job:
        errors = await asyncio.gather(*(job.lock(name, wait=wait).acquire() for name in names), return_exceptions=True)
    return Counter(each.which if isinstance(each, QuotaExceeded) else type(each).__name__ for each in errors)


async def send_idempotency_keys(cluster: LocalCluster, count: int) -> Counter[int]:
    """Acquire and release locks over HTTP, each with a new key, and count the statuses of the acquires."""
    statuses: Counter[int] = Counter()
    headers = {"authorization": f"Bearer {cluster.api_key}"}
    async with httpx.AsyncClient(base_url=cluster.http_url, headers=headers, timeout=30) as http:
        for _ in range(count):
            name = f"keyed-{next(NUMBERS):016}"
            response = await http.post("/v1/acquire", json={"name": name}, headers={"idempotency-key": name})
            statuses[response.status_code] += 1
            if response.is_success:
                await http.post("/v1/release", json={"name": name, "token": response.json()["token"]})
    return statuses


@pytest.mark.soak
@pytest.mark.timeout(1800)
async def test_nodes_with_256_mib_outlive_a_tenant_that_leaves_each_kind_of_state_in_turn(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(WriteChannel, "acknowledge", lambda _: None)  # like a killed program
    locks: list[holdfast.Lock] = []
    busy, started_at = [f"busy/{number}" for number in range(500)], time.monotonic()

    async def end_phase(text: str) -> None:
        """Check the nodes, and release locks until the tenant can grow again."""
        assert len(cluster.pids) == 4
        peaks = [resident_mib(cluster, node, "VmHWM") for node in cluster.nodes]
        print(f"{time.monotonic() - started_at:.0f} s: {text}; {len(locks)} locks; peak resident MiB: {peaks}")
        assert max(peaks) < cluster.LIMIT_MIB
        while True:
            memory = (await asyncio.to_thread(memory_of, cluster)).values()
            paused = {tenant for each in memory for tenant in list(each.largest)[: each.paused]}
            assert paused <= {"default"}
            await release_all([locks.pop() for _ in range(3 * AT_ONCE)])
            if not paused:
                return
            await asyncio.sleep(3)  # The nodes must check their memory again, or the loop would use up the locks.

    async def leak_session() -> holdfast.Session:
        session = client.session(ttl=86_400, metadata=bytes(1024))
        await session.lock(long_name("session/")).acquire()
        return session

    with SmallCluster(shape=Shape(groups=3)) as cluster:
        async with small_tenant(cluster), holdfast.connect(cluster.url, cluster.api_key, timeout=20) as client:
            held = [client.lock(name, ttl=86_400) for name in busy]
            await asyncio.gather(*(lock.acquire() for lock in held))
            await leak_until_paused(lambda: leak_lock(client), locks)
            await end_phase("leaked locks")

            for phase, wait in (("tries", 0), ("timeouts", 0.1)):
                errors: Counter[str] = Counter()
                while errors.total() < 250_000:  # So many stored responses would not fit into the margin.
                    errors += await run_job(cluster, busy, wait)
                    assert errors.keys() <= {"memory", "LockTimeout"}
                assert await run_job(cluster, busy[:1], wait=1) == {"LockTimeout": 1}
                await end_phase(f"{phase} {dict(errors)}")

            sessions: list[holdfast.Session] = []
            await leak_until_paused(leak_session, sessions)
            await end_phase(f"{len(sessions)} sessions")

            statuses = sum(await asyncio.gather(*(send_idempotency_keys(cluster, 1000) for _ in range(16))), Counter())
            assert statuses.keys() - {429} == {200}
            await end_phase(f"idempotency keys {dict(statuses)}")
            assert all(lock.held for lock in [*held, *locks])
