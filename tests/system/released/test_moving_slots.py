"""SDKs and agents of earlier releases keep working while groups are added and drained."""

from __future__ import annotations

import asyncio
import contextlib
import os
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

import holdfast
from holdfast.cluster import LocalCluster, Shape
from tests.support.polling import wait_until

from ..integration.running import HOLDFAST
from .checkout import FIRST_RELEASE, RELEASE_0_5, check_out, environment_of

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]

RESIDENT = Path(__file__).with_name("resident.py")
OLD_WORKER = """
import holdfast, holdfast.sync
with holdfast.sync.connect() as client:
    try:
        client.claim_any(prefix="orders/", wait=None).acquire()
    except holdfast.Rejected:
        print("rejected", flush=True)
"""


@pytest.fixture(scope="module")
def release_0_4(tmp_path_factory):
    return environment_of(check_out("b232105", tmp_path_factory.mktemp("released")))


@pytest.fixture
def cluster():
    with LocalCluster(shape=Shape(1, 2, 1)) as cluster:
        yield cluster


@pytest.fixture
def start(cluster):
    """Return a function that starts a command with the cluster's settings. The process ends with the test."""

    def started(release, *command, **settings):
        environment = {**release, **cluster.environment, **settings}
        process = subprocess.Popen(command, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        stack.enter_context(process)
        stack.callback(process.kill)
        return process

    with contextlib.ExitStack() as stack:
        yield started


async def set_groups(admin, groups, **options):
    await admin.set_cluster(groups=groups, **options)
    cluster = await admin.wait_until_settled(timeout=120)
    assert cluster.settled, cluster.waiting


async def lines_of(processes):
    return {name: await asyncio.to_thread(process.stdout.readline) for name, process in processes.items()}


async def test_callers_keep_locks_sessions_queue_places_watches_and_recipes(cluster, start, release_0_4, tmp_path):
    releases = {"first": environment_of(check_out(FIRST_RELEASE, tmp_path)), "second": release_0_4, "today": os.environ}
    releases["third"] = environment_of(check_out(RELEASE_0_5, tmp_path / "third"))
    residents = {name: start(release, sys.executable, RESIDENT, name) for name, release in releases.items()}
    # The path of a socket has at most 107 bytes, which pytest's own folders can exceed.
    with tempfile.TemporaryDirectory() as folder:
        if sys.platform == "linux":
            socket = Path(folder, "agent.sock")
            start(release_0_4, HOLDFAST, "agent", "--listen", socket)
            await asyncio.to_thread(wait_until, socket.exists, "the agent listens", 60)
            # The agent holds this program's locks, and keeps them while they are idle.
            settings = {"HOLDFAST_URL": f"holdfast+unix://{socket}", "HOLDFAST_HELD_BY": "agent"}
            residents["agent"] = start(os.environ, sys.executable, RESIDENT, "agent", **settings)
        assert await lines_of(residents) == dict.fromkeys(residents, "ready\n")

        async with cluster.admin() as admin:
            for groups in (4, 3):
                await set_groups(admin, groups)
                for resident in residents.values():
                    print(file=resident.stdin, flush=True)
                assert await lines_of(residents) == dict.fromkeys(residents, "checked\n")

        for resident in residents.values():
            resident.stdin.close()
        assert await lines_of(residents) == dict.fromkeys(residents, "done\n")


async def test_waiting_claim_of_0_4_holds_up_moves_until_the_operator_ends_it(cluster, start, release_0_4):
    worker = start(release_0_4, sys.executable, "-c", OLD_WORKER)
    async with cluster.admin() as admin, holdfast.connect(cluster.url, cluster.api_key, timeout=30) as client:
        claiming = asyncio.ensure_future(client.claim_any(prefix="jobs/", wait=None).acquire())
        async with asyncio.timeout(60):
            while [usage.quotas["waiters"].used async for usage in admin.usage("default")] != [4]:
                await asyncio.sleep(0.05)
            await admin.set_cluster(groups=1)
            while "old_claims" not in [waiting.reason for waiting in (await admin.cluster()).waiting]:
                await asyncio.sleep(0.05)
        assert worker.poll() is None

        await set_groups(admin, 1, end_old_claims=True)
        assert await lines_of({"worker": worker}) == {"worker": "rejected\n"}
        await client.offer("jobs/1")
        assert (await asyncio.wait_for(claiming, 30)).name == "jobs/1"
