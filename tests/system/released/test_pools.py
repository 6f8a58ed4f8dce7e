"""The SDKs and agents of all releases work for a tenant in a second pool."""

from __future__ import annotations

import asyncio
import os
import sys
import tempfile
from pathlib import Path

import pytest

from holdfast.cluster import Shape
from tests.support.polling import wait_until
from tests.support.second_pool import POOL, TwoPools

from ..integration.running import HOLDFAST
from .checkout import FIRST_RELEASE, RELEASES, check_out, environment_of
from .test_moving_slots import RESIDENT, lines_of, set_groups, start  # noqa: F401 - a fixture

pytestmark = [pytest.mark.long, pytest.mark.timeout(400)]


@pytest.fixture
def cluster():
    with TwoPools(Shape(3, 1, 3), groups=2) as cluster:
        yield cluster


async def check(residents):
    for resident in residents.values():
        print(file=resident.stdin, flush=True)
    assert await lines_of(residents) == dict.fromkeys(residents, "checked\n")


async def test_callers_keep_everything_across_slot_moves_and_failover(cluster, start, tmp_path):  # noqa: F811
    releases = {revision: environment_of(check_out(revision, tmp_path / revision)) for revision in RELEASES}
    releases["today"] = os.environ
    residents = {name: start(release, sys.executable, RESIDENT, name) for name, release in releases.items()}
    with tempfile.TemporaryDirectory() as folder:  # The path of a socket has at most 107 bytes.
        for name, release in releases.items():
            if name != FIRST_RELEASE and sys.platform == "linux":
                socket = Path(folder, name)
                start(release, HOLDFAST, "agent", "--listen", socket)
                await asyncio.to_thread(wait_until, socket.exists, "the agent listens", 60)
                settings = {"HOLDFAST_URL": f"holdfast+unix://{socket}", "HOLDFAST_HELD_BY": "agent"}
                residents[f"agent-{name}"] = start(release, sys.executable, RESIDENT, f"agent-{name}", **settings)
        assert await lines_of(residents) == dict.fromkeys(residents, "ready\n")

        async with cluster.admin() as admin:
            await set_groups(admin, 3, pool=POOL)
            await check(residents)
            groups = {each.group: each for each in (await admin.cluster()).groups}
            assert groups[cluster.groups[-1] + 1].slots
        cluster.kill(groups[cluster.groups[0]].leader)
        await check(residents)

        for resident in residents.values():
            resident.stdin.close()
        assert await lines_of(residents) == dict.fromkeys(residents, "done\n")
