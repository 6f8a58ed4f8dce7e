"""While the meta group is down, routers reject new work and revoked keys, and serve every holder."""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import signal
import subprocess
import sys
from collections.abc import Awaitable, Callable, Iterator, Mapping
from pathlib import Path

import grpc
import httpx
import pytest

import holdfast
import holdfast.admin
from holdfast.cluster import LocalCluster, Shape
from holdfast.errors import HoldfastError, Unauthenticated, Unavailable
from holdfast.v1 import locks_pb2, locks_pb2_grpc, types_pb2
from tests.support.polling import until
from tests.support.ports import free_addresses
from tests.system.integration.running import HOLDFAST
from tests.system.integration.running import holdfast as command
from tests.system.released.checkout import LAST_RELEASE, check_out, environment_of

pytestmark = pytest.mark.long
SILENCE_S = 1.5
TTL_S = 5.0
HOLDER = str(Path(__file__).with_name("meta_holder.py"))
THREADED_HOLDER = f"""
import sys, holdfast.sync
with holdfast.sync.connect(timeout=20) as client:
    for _ in range(20):  # The agent gets a delegated hold for a lock that is taken repeatedly.
        with client.lock("threaded", ttl={2 * TTL_S}):
            pass
    with client.lock("threaded", ttl={2 * TTL_S}) as lock:
        print("holding", flush=True)
        sys.stdin.read()
        assert lock.held
"""


@pytest.fixture
def cluster() -> Iterator[LocalCluster]:
    """Yield a cluster with the meta group on nodes 1 to 3, and the only lock group on node 1."""
    with LocalCluster(shape=Shape(nodes=3, groups=1, replicas=1)) as cluster:
        yield cluster


@pytest.fixture
def stack() -> Iterator[contextlib.ExitStack]:
    with contextlib.ExitStack() as stack:
        yield stack


def spawn(stack: contextlib.ExitStack, *words: str, environment: Mapping[str, str] | None = None) -> subprocess.Popen:
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    process = stack.enter_context(subprocess.Popen(words, env=environment, text=True, **pipes))
    stack.callback(process.kill)
    return process


async def eventually(attempt: Callable[[], Awaitable[object]]) -> None:
    async with asyncio.timeout(60):
        while True:
            with contextlib.suppress(HoldfastError, httpx.TransportError):
                if await attempt():
                    return
            await asyncio.sleep(0.05)


class Router:
    """A router whose addresses are known before it is started."""

    def __init__(self, cluster: LocalCluster, stack: contextlib.ExitStack) -> None:
        self._cluster, self._stack = cluster, stack
        self.address, self._http, self.grpc = free_addresses(3)
        self.url = f"holdfast://{self.address}"

    async def start(self) -> Router:
        options = f"--listen {self.address} --http {self._http} --grpc {self.grpc} --meta-silence {SILENCE_S}".split()
        formation = str(self._cluster.formation)
        self.process = spawn(self._stack, sys.executable, "-m", "holdfast_router", "--formation", formation, *options)
        await eventually(lambda: self.responds("/healthz", 200))
        return self

    async def request(self, method: str, path: str, body: object = None, key: str = "") -> httpx.Response:
        headers = {"authorization": f"Bearer {key or self._cluster.api_key}"}
        async with httpx.AsyncClient(base_url=f"http://{self._http}", timeout=30, verify=False) as http:
            return await http.request(method, path, json=body, headers=headers)

    async def post(self, path: str, **body: object) -> dict:
        response = await self.request("POST", path, body or None)
        assert response.is_success, response.text
        return response.json()

    async def responds(self, path: str, status: int) -> bool:
        return (await self.request("GET", path)).status_code == status

    async def until_stale(self) -> None:
        await eventually(lambda: self.responds("/readyz?whole=1", 503))
        await eventually(self._is_stale)

    async def _is_stale(self) -> bool:
        return bool(re.search(r"^holdfast_meta_fresh 0", await self.metrics(), re.MULTILINE))

    async def metrics(self) -> str:
        return (await self.request("GET", "/metrics", key=self._cluster.operator_key)).text


async def test_every_holder_moves_to_a_router_that_started_during_the_outage(
    cluster: LocalCluster, stack: contextlib.ExitStack, tmp_path: Path
) -> None:
    first, second = await Router(cluster, stack).start(), Router(cluster, stack)
    direct = {**os.environ, **cluster.environment, "HOLDFAST_URL": f"{first.url},{second.address}"}
    socket = tmp_path / "agent.sock"
    agent = spawn(stack, HOLDFAST, "agent", "--listen", str(socket), environment=direct)
    await until(socket.exists, 60)
    local = {**direct, "HOLDFAST_URL": f"holdfast+unix://{socket}"}
    job = ("--", "sh", "-c", "echo holding; cat")
    holders = {
        "sdk": spawn(stack, sys.executable, HOLDER, "sdk", environment=direct),
        "threads": spawn(stack, sys.executable, "-c", THREADED_HOLDER, environment=local),
        "command": spawn(stack, HOLDFAST, "lock", "--ttl", str(TTL_S), "command", *job, environment=direct),
    }
    path = environment_of(check_out(LAST_RELEASE, tmp_path / "released"))["PYTHONPATH"]
    holders["released"] = spawn(stack, sys.executable, HOLDER, "released", environment={**direct, "PYTHONPATH": path})
    assert [holder.stdout.readline() for holder in holders.values()] == ["holding\n"] * len(holders)
    plain = await first.post("/v1/acquire", name="http", ttl_ms=120_000)
    session = (await first.post("/v1/sessions", ttl_ms=120_000))["session"]
    await first.post("/v1/acquire", name="http-session", session=session)

    for node in (2, 3):
        cluster.kill(node)
    await first.until_stale()
    await second.start()
    await eventually(lambda: second.responds("/readyz", 200))
    first.process.kill()
    await second.post("/v1/renew", lock_id=plain["lock_id"], ttl_ms=120_000)
    await second.post("/v1/checkpoint", lock_id=plain["lock_id"], sequence=1, data="saved")
    assert (await second.post("/v1/get", name="http"))["checkpoint"]["data"] == "saved"
    await second.post(f"/v1/sessions/{session}/keepalive")
    async with grpc.aio.insecure_channel(second.grpc) as channel:
        renewal = locks_pb2.RenewRequest(grant=types_pb2.GrantRef(lock_id=plain["lock_id"]))
        await locks_pb2_grpc.LockServiceStub(channel).Renew(
            renewal, metadata=[("authorization", f"Bearer {cluster.api_key}")]
        )
    agent.send_signal(signal.SIGHUP)
    await asyncio.sleep(2 * TTL_S + 1)  # Every lease that is not renewed at the second router expires.

    for holder in holders.values():
        holder.stdin.close()
    assert {name: holder.wait(60) for name, holder in holders.items()} == dict.fromkeys(holders, 0)
    await second.post("/v1/release", lock_id=plain["lock_id"])
    assert (await second.request("DELETE", f"/v1/sessions/{session}")).is_success
    locks = (await second.request("GET", "/v1/locks")).json()["locks"]
    assert {lock["name"] for lock in locks if lock["holders"]} <= {"threaded"}, "only the agent may still keep a lock"


async def test_routers_reject_only_new_work_until_the_meta_group_returns(
    cluster: LocalCluster, stack: contextlib.ExitStack
) -> None:
    router = await Router(cluster, stack).start()
    async with holdfast.connect(router.url, cluster.api_key, timeout=3.0) as client:
        kept = await client.lock("kept", ttl=TTL_S).acquire()
        for node in (2, 3):
            cluster.kill(node)
        await router.until_stale()
        with pytest.raises(Unavailable, match="cannot reach the meta group"):
            await client.lock("new").acquire()
        settings = {**os.environ, **cluster.environment, "HOLDFAST_URL": router.url}
        status = await asyncio.to_thread(command, "status", "--json", environment=settings)
        assert (status.returncode, "node 2 at" in status.stdout) == (1, True), status.stderr
        assert re.search(r'"admission":\s*\{\s*"admitted":\s*[1-9]', status.stdout)
        assert await router.responds("/readyz", 200)
        assert re.findall(r'holdfast_node_up\{node="(\d)"\} 0', await router.metrics()) == ["2", "3"]
        await asyncio.to_thread(cluster.restart, 2)
        await eventually(lambda: client.lock("new").acquire())
        assert kept.held


async def test_revoked_key_stays_rejected_when_routers_and_nodes_restart_during_the_outage(
    cluster: LocalCluster, stack: contextlib.ExitStack
) -> None:
    """The revoked key is part of the formation, so it is valid in the state with which a node starts."""
    before = await Router(cluster, stack).start()
    async with holdfast.admin.connect(cluster.url, cluster.api_key) as admin:
        valid = (await admin.create_key(role="admin")).api_key
    async with holdfast.admin.connect(cluster.url, valid) as admin:
        await admin.revoke_key(cluster.api_key)
    await eventually(lambda: before.responds("/v1/locks", 401))
    applied = [group.applied for node in cluster.status().nodes for group in node.groups if group.group == 0]
    await until(lambda: cluster.status().nodes[0].groups[0].applied >= max(applied), 30)
    for node in (2, 3):
        cluster.kill(node)
    await before.until_stale()
    during = await Router(cluster, stack).start()
    await eventually(lambda: during.responds("/readyz", 200))
    cluster.kill(1)
    await asyncio.to_thread(cluster.restart, 1)
    after = await Router(cluster, stack).start()

    async def reaches_node() -> bool:
        return 'holdfast_node_up{node="1"} 1' in await after.metrics()

    await eventually(reaches_node)
    assert await after.responds("/v1/locks", 503)
    assert await after.responds("/readyz", 503)
    with pytest.raises(Unavailable):
        await holdfast.connect(after.url, cluster.api_key, timeout=1.0).__aenter__()
    await eventually(lambda: before.responds("/readyz", 200))
    with pytest.raises(Unauthenticated):
        await holdfast.connect(before.url, cluster.api_key, timeout=20).__aenter__()
    assert (await during.request("GET", "/v1/locks")).status_code in (401, 503)
    assert (await during.request("GET", "/v1/locks", key=valid)).is_success
