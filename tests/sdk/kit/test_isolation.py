"""Tests that the kit redirects clients created before a test, and keeps tests away from real clusters."""

from __future__ import annotations

import asyncio
import gc
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from pathlib import Path

import psutil
import pytest

import holdfast
import holdfast.admin
import holdfast.sync
from holdfast._sync.agent_threads import BlockingAgentTransport
from holdfast.cluster import LocalCluster, Shape
from holdfast.fencing import files
from holdfast.testing import Simulation, SyncSimulation, fresh_tenant, local_cluster
from tests.sdk.kit.isolation import KEY, Trap, run_pytest, trap

__all__ = ["trap"]  # fixtures

PROJECT = Path(__file__).parent / "project"


@pytest.mark.parametrize(
    ("fixture", "is_configured", "arguments"),
    [
        ("holdfast_sync_sim", True, []),
        ("holdfast_sim", False, []),
        ("holdfast_tenant", True, []),
        # With the default folder, xdist makes pytest delete the files of earlier runs, which can take minutes.
        ("holdfast_tenant", False, ["-p", "xdist", "-n", "1", "--basetemp=tmp"]),
    ],
)
@pytest.mark.long
def test_module_level_clients_are_reset_and_reach_no_real_cluster(
    tmp_path: Path, trap: Trap, fixture: str, is_configured: bool, arguments: list[str]
) -> None:
    shutil.copytree(PROJECT, tmp_path, dirs_exist_ok=True)
    (tmp_path / "conftest.py").write_text('pytest_plugins = ["holdfast.testing"]')
    variables = {"REAL_URL": trap.url, "REAL_KEY": KEY, "REAL_AGENT": trap.agent, "KIT_FIXTURE": fixture}
    variables |= {"REAL_HTTP_URL": trap.http_url, "HOLDFAST_HTTP_URL": trap.http_url}
    if is_configured:
        variables |= {"HOLDFAST_URL": trap.url, "HOLDFAST_API_KEY": KEY}
    assert "33 passed" in run_pytest(tmp_path, variables, "cases.py", *arguments)
    assert not trap.was_reached


FORGETFUL = """
import pytest, holdfast
from conftest import client

def test_without_a_fixture():
    with pytest.raises(holdfast.Forbidden, match="holdfast_sync_sim"):
        client.try_lock("a")
"""


@pytest.mark.long
def test_isolating_all_tests_blocks_connections_from_a_test_without_a_fixture(tmp_path: Path, trap: Trap) -> None:
    (tmp_path / "conftest.py").write_text("import holdfast.sync\nclient = holdfast.sync.connect()")
    (tmp_path / "test_it.py").write_text(FORGETFUL)
    variables = {"HOLDFAST_URL": trap.url, "HOLDFAST_API_KEY": KEY}
    assert "1 passed" in run_pytest(tmp_path, variables, "-p", "holdfast.testing", "-o", "holdfast_isolation=all")
    assert not trap.was_reached


def test_injected_fault_affects_a_client_from_an_earlier_simulation_before_its_first_call() -> None:
    with SyncSimulation():
        client = holdfast.sync.connect()
    with SyncSimulation() as sim:
        sim.cut_off()
        with sim.skipping(), pytest.raises(holdfast.Unavailable):
            client.try_lock("a")
        sim.heal(client)
        with pytest.raises(holdfast.LockLost), client.lock("a"):
            sim.expire("a")


async def test_injected_fault_affects_an_asyncio_client_from_an_earlier_simulation_before_its_first_call() -> None:
    with Simulation():
        client = await holdfast.connect()
    assert client.closed
    with Simulation() as sim:
        await sim.cut_off()
        async with sim.skipping():
            with pytest.raises(holdfast.Unavailable):
                await client.try_lock("a")
        await sim.heal(client)
        async with client.lock("a") as lock:
            await sim.advance(100)
            assert lock.held


def test_client_of_earlier_simulation_does_not_change_session_ids() -> None:
    kept = []
    for _ in range(2):
        with SyncSimulation():
            client = holdfast.sync.connect()
            kept.append((client, client.session().id))
    assert kept[0][1] == kept[1][1]


def test_client_of_outer_simulation_is_not_moved_to_inner_one() -> None:
    with SyncSimulation(), holdfast.sync.connect().lock("a") as lock, SyncSimulation():
        assert lock.held
        assert holdfast.sync.connect().try_lock("a", renew=False)


@pytest.fixture(scope="module")
def real() -> Iterator[LocalCluster]:
    with LocalCluster(shape=Shape(1, 1, 1)) as cluster:
        yield cluster


def connections_to(cluster: LocalCluster) -> int:
    return sum(
        each.raddr == cluster.address and each.status == "ESTABLISHED" for each in psutil.Process().net_connections()
    )


@pytest.mark.long
def test_connected_client_is_cut_off_for_the_simulation_and_returns_afterwards(real: LocalCluster) -> None:
    with holdfast.sync.connect(real.url, real.api_key) as client:
        job = client.once("invoices", every=86400, timezone="UTC")(lambda: "sent")
        with SyncSimulation():
            assert connections_to(real) == 0
            assert job() == "sent"
        assert job() == "sent"


@pytest.mark.long
async def test_connected_asyncio_client_and_admin_are_cut_off_and_return_afterwards(real: LocalCluster) -> None:
    async with (
        holdfast.connect(real.url, real.api_key) as client,
        holdfast.admin.connect(real.url, real.api_key) as admin,
    ):
        lock = client.lock("task")
        with Simulation():
            await asyncio.sleep(0)
            assert connections_to(real) == 1  # the admin's
            assert await lock.acquire(blocking=False)
            with pytest.raises(holdfast.Forbidden, match="the test kit"):
                await admin.tenant()
        assert not await lock.locked()
        assert not lock.held
        assert await admin.tenant()


@pytest.mark.long
def test_client_that_was_closed_before_the_simulation_is_closed_afterwards(real: LocalCluster) -> None:
    client = holdfast.sync.connect(real.url, real.api_key)
    client.close()
    with SyncSimulation():
        assert client.try_lock("a", renew=False)
    with pytest.raises(holdfast.ClientClosed):
        client.try_lock("a")


@pytest.mark.long
def test_fresh_tenant_redirects_only_the_clients_of_other_clusters(real: LocalCluster) -> None:
    with (
        holdfast.sync.connect(real.url, real.api_key) as outsider,
        local_cluster() as cluster,
        holdfast.sync.connect(cluster.url, cluster.api_key) as neighbour,
    ):
        with fresh_tenant(cluster), holdfast.sync.connect() as client, client.lock("mine"):
            assert outsider.get("mine").held
            assert not neighbour.get("mine").held
            # Another name for the router, as with a proxy.
            with holdfast.sync.connect(f"holdfast://localhost:{cluster.address[1]}", cluster.api_key) as relayed:
                assert not relayed.get("mine").held
        assert not outsider.get("mine").held


@contextmanager
def agent_of(url: str) -> Iterator[str]:
    with tempfile.TemporaryDirectory() as folder:
        command = [Path(sys.executable).with_name("holdfast"), "agent", "--listen", f"{folder}/agent"]
        with subprocess.Popen(command, env={**os.environ, "HOLDFAST_URL": url}) as agent:
            try:
                deadline = time.monotonic() + 60
                while not Path(folder, "agent").exists():
                    assert time.monotonic() < deadline
                    with pytest.raises(subprocess.TimeoutExpired):
                        agent.wait(0.05)
                yield f"holdfast+unix://{folder}/agent"
            finally:
                agent.terminate()


@pytest.mark.long
def test_client_of_an_agent_is_cut_off_for_the_simulation_and_returns_afterwards(real: LocalCluster) -> None:
    with agent_of(real.url) as url, holdfast.sync.connect(url, real.api_key) as client:
        lock = client.lock("through the agent")
        with lock:
            token = lock.token
        with SyncSimulation() as sim, pytest.raises(holdfast.LockLost), lock:
            sim.expire(lock.name)
        with lock:
            assert lock.token > token
            assert client.check(lock.name, lock.token)


@pytest.mark.long
async def test_agent_holds_the_locks_of_an_asyncio_client_again_after_a_simulation(real: LocalCluster) -> None:
    with agent_of(real.url) as url:
        async with holdfast.connect(url, real.api_key, held_by="agent") as client:
            lock = client.lock("held by the agent")
            async with lock:
                assert lock.held_by == "agent"
            with Simulation():
                async with lock:
                    assert lock.held_by == "client"
            for each in (lock, client.lock("new")):
                async with each:
                    assert each.held_by == "agent"


@pytest.mark.long
def test_agent_started_by_a_test_is_used_and_a_cached_client_follows_each_new_tenant_over_tls() -> None:
    async def take(client: holdfast.Client) -> holdfast.Lock | None:
        return await client.try_lock("a", renew=False)

    async def connect() -> holdfast.Client:
        return await holdfast.connect()

    with LocalCluster(shape=Shape(1, 1, 1), tls=True) as cluster:
        with fresh_tenant(cluster), agent_of(cluster.url) as url, holdfast.sync.connect(url) as client:
            assert isinstance(client.lock("a")._grant.transport, BlockingAgentTransport)
            cached = asyncio.run(connect())
        for _ in range(2):
            with fresh_tenant(cluster):
                assert asyncio.run(take(cached))
        assert connections_to(cluster) == 0
    gc.collect()  # an open transport would warn


MIXED = """
import holdfast.sync
client = holdfast.sync.connect(lazy=True)
job = client.once("mixed", every=86400, timezone="UTC")(lambda: "sent")

def test_real():
    assert job() == "sent"

def test_simulated(holdfast_sync_sim):
    assert job() == "sent"

def test_real_again():
    assert job() is None
"""


@pytest.mark.long
def test_tests_without_a_fixture_use_the_cluster_of_the_environment(tmp_path: Path, real: LocalCluster) -> None:
    (tmp_path / "test_it.py").write_text(MIXED)
    assert "3 passed" in run_pytest(tmp_path, real.environment, "-p", "holdfast.testing")


@pytest.mark.long
@pytest.mark.parametrize("through_agent", [False, True])
def test_real_locks_are_renewed_during_a_simulation_while_new_calls_are_redirected(real, through_agent: bool) -> None:
    with (
        agent_of(real.url) if through_agent else nullcontext(real.url) as url,
        holdfast.sync.connect(url, real.api_key) as client,
    ):
        unused = client.lock("unused")
        with client.lock("kept") as lock, client.session() as session, session.lock("in session") as in_session:
            for _ in range(2):
                with SyncSimulation(), client, unused:
                    assert not client.get("kept").held
                    assert client.get("unused").held
                    lock.renew()
                    assert not session.lost.is_set()
                    with pytest.raises(holdfast.Forbidden, match="another cluster"):
                        session.lock("new")
                assert all(client.check(each.name, each.token) for each in (lock, in_session))
        assert not client.get("in session").held


@pytest.mark.long
@pytest.mark.parametrize("held_by", ["client", "agent"])
async def test_real_asyncio_lock_survives_a_simulation_and_a_reconnect_during_it(real, held_by: str) -> None:
    with agent_of(real.url) if held_by == "agent" else nullcontext(real.url) as url:
        async with holdfast.connect(url, real.api_key, held_by=held_by) as client, client.session() as session:
            unused, link = client.lock("unused"), client._transport
            locks = [await client.lock("kept by task").acquire(), await session.lock("task session").acquire()]
            with Simulation():
                link.drop("the test has cut the connection")
                for lock in locks:
                    await lock.renew()
                    with pytest.raises(holdfast.Forbidden, match="another cluster"):
                        await lock.acquire()
                async with unused:
                    assert (await client.get("unused")).held
            for lock in [*locks, await unused.acquire()]:
                assert await client.check(lock.name, lock.token)
                await lock.release()


WIDE_FIXTURE = """
import holdfast.sync, pytest

@pytest.fixture(scope="class")
def staging():
    with holdfast.sync.connect() as client:
        yield client.lock("staging").acquire()

class TestStaging:
    def test_real(self, staging):
        assert staging.held

    def test_tenant(self, staging, holdfast_tenant):
        assert staging.held

    def test_simulated(self, staging, holdfast_sync_sim):
        assert staging.held

def test_teardown_has_released():
    with holdfast.sync.connect() as client:
        assert not client.get("staging").held
"""


@pytest.mark.long
def test_wide_fixture_keeps_its_real_lock_and_releases_it_after_a_simulated_test(tmp_path: Path, real) -> None:
    (tmp_path / "test_it.py").write_text(WIDE_FIXTURE)
    assert "4 passed" in run_pytest(tmp_path, real.environment, "-p", "holdfast.testing")


def test_simulations_repeat_their_tokens_until_a_store_has_seen_one(tmp_path: Path) -> None:
    def last_token(grants: int) -> int:
        with SyncSimulation(), holdfast.sync.connect() as client:
            for _ in range(grants):
                with client.lock("a") as lock:
                    token = lock.token
        return token

    assert last_token(1) == last_token(1)
    files.write(tmp_path / "report", "first", last_token(3))
    files.write(tmp_path / "report", "second", last_token(1))
