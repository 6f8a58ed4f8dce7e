"""An operator follows ``docs/operations/upgrading.md`` while programs of both releases use the cluster."""

from __future__ import annotations

import asyncio
import json
import os
import sys
import tempfile
from contextlib import closing
from pathlib import Path

import pytest

import holdfast.sync
from holdfast_common.protocol.levels import NEWEST
from loadtests.harness.filler import Filler
from loadtests.harness.used import HELD, hold_locks
from loadtests.scale.long_logs import PADDING
from tests.support.polling import until, wait_until

from .checkout import (
    FIRST_RELEASE,
    LEVEL_2,
    RELEASE_0_4,
    RELEASE_0_5,
    RELEASE_0_6,
    RELEASE_0_7,
    RELEASE_0_8,
    RELEASE_0_9,
    RELEASE_0_10,
    RELEASES,
    ROOT,
    check_out,
    environment_of,
)
from .mixed_cluster import Agent, Servers, Worker

TODAY = dict(os.environ)
LEVELS = {
    FIRST_RELEASE: 1,
    LEVEL_2: 2,
    RELEASE_0_4: 4,
    RELEASE_0_5: 5,
    RELEASE_0_6: 6,
    RELEASE_0_7: 7,
    RELEASE_0_8: 8,
    RELEASE_0_9: 9,
    RELEASE_0_10: 9,
}
OLD_ROUTER_SAYS = {
    FIRST_RELEASE: "this router runs an older release",
    LEVEL_2: "does not know level 2",
    RELEASE_0_4: "does not know level 4",
    RELEASE_0_5: "does not know level 5",
    RELEASE_0_6: "does not know level 6",
    RELEASE_0_7: "does not know level 7",
    RELEASE_0_8: "does not know level 8",
}
SERVERS = ("node-1", "node-2", "node-3", "router-1", "router-2")


@pytest.fixture
def short_path():
    """Return a directory for a socket, whose path has at most 107 bytes. pytest's own folders can exceed that."""
    with tempfile.TemporaryDirectory() as folder:
        yield Path(folder)


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("revision", "rolled_back"),
    [
        pytest.param(RELEASE_0_9, SERVERS[:1], id=f"{RELEASE_0_9}-one-node"),
        pytest.param(RELEASE_0_10, SERVERS[:1], id=f"{RELEASE_0_10}-one-node", marks=pytest.mark.suite("test-long")),
        *(pytest.param(revision, SERVERS, id=f"{revision}-all", marks=pytest.mark.soak) for revision in LEVELS),
    ],
)
def test_upgrade_rollback_and_growth_do_not_disturb_callers(tmp_path, short_path, revision, rolled_back):
    tree = check_out(revision, tmp_path / "released")
    before = environment_of(tree)
    has_older_level = LEVELS[revision] < NEWEST

    def check_callers():
        for worker in workers:
            worker.check()

    def install(release, names):
        servers.install(release, names)
        check_callers()

    def reload_agents(installed):
        for agent in agents:
            agent.install(installed)
            check_callers()

    with closing(Servers(tmp_path, before)) as servers:
        for name in SERVERS:
            servers.start(name, before)
        wait_until(servers.is_well, "the earlier release to serve", 60)
        has_agent = revision not in (FIRST_RELEASE, LEVEL_2) and sys.platform == "linux"
        agents = [Agent(servers, short_path, tree)] if has_agent else []
        urls = [servers.environment["HOLDFAST_URL"], *(agent.url for agent in agents)]
        workers = [Worker(servers, release, HOLDFAST_URL=url) for url in urls for release in (before, TODAY)]

        install(TODAY, rolled_back)
        reload_agents(ROOT)
        reload_agents(tree)
        install(before, reversed(rolled_back))

        install(TODAY, SERVERS[:4])
        if has_older_level:
            assert_upgrade_is_refused(servers, "router-1", f"does not know level {NEWEST}")
            assert_upgrade_is_refused(servers, "router-2", OLD_ROUTER_SAYS[revision])
        install(TODAY, SERVERS[4:])
        reload_agents(ROOT)
        assert servers.levels() == {LEVELS[revision]}

        done = servers.run("upgrade", "--yes")
        previous = f"it was at {LEVELS[revision]}" if has_older_level else "as before"
        assert done.stdout == f"the cluster is at level {NEWEST}, {previous}\n", done.stderr
        wait_until(lambda: servers.levels() == {NEWEST}, "every replica to reach the new level")
        check_callers()

        assert servers.result_of("backup", str(tmp_path / "backup"))["level"] == NEWEST
        servers.result_of("cluster", "wait")
        servers.join(4)
        groups = servers.result_of("cluster", "set", "--groups", "3", "--yes")["groups"]
        assert [group["slots"] // 1365 for group in groups[1:]] == [1, 1, 1]
        assert any(4 in group["voters"] for group in groups)
        check_callers()

        servers.result_of("pool", "create", "second", "--groups", "1", "--yes")
        made = servers.result_of("tenant", "create", "pooled", "--plan", "unlimited", "--pool", "second")
        assert made["tenant"]["pool"] == "second"
        workers += [Worker(servers, release, "pooled", HOLDFAST_API_KEY=made["api_key"]) for release in (before, TODAY)]
        for worker in workers:
            worker.end()
        wait_until(lambda: days_add_up(servers), "the usage by day to match the totals", 60)

        servers.stop("node-3")
        servers.start("node-3", before)
        if has_older_level:
            assert servers.running["node-3"].wait(60) == 3, "the earlier release must refuse the directory"
        else:
            assert b"listening" in servers.running["node-3"].stdout.readline()


@pytest.mark.long
@pytest.mark.soak
@pytest.mark.timeout(900)
def test_used_cluster_keeps_its_locks_through_an_upgrade_and_a_rollback(tmp_path, short_path):
    """Each release takes over the other's snapshots and long logs, while the SDKs of all releases work."""
    trees = {revision: check_out(revision, tmp_path / revision) for revision in RELEASES}
    tree = trees[RELEASES[-1]]
    before = environment_of(tree)
    with closing(Servers(tmp_path, before)) as servers:
        for name in SERVERS:
            servers.start(name, before)
        wait_until(servers.is_well, "the earlier release to serve", 60)
        asyncio.run(hold_locks(servers, HELD))
        tokens = tokens_under("orders/", servers)
        assert len(tokens) == HELD
        agent = Agent(servers, short_path, tree)
        workers = [Worker(servers, release) for release in (*map(environment_of, trees.values()), TODAY)]
        workers += [Worker(servers, release, HOLDFAST_URL=agent.url) for release in (before, TODAY)]

        for release, installed, names in ((TODAY, ROOT, SERVERS), (before, tree, SERVERS[::-1])):
            asyncio.run(fill_logs(servers))
            servers.install(release, names)
            agent.install(installed)
            for worker in workers:
                worker.check()
            assert tokens_under("orders/", servers) == tokens
        for worker in workers:
            worker.end()


async def fill_logs(servers):
    """Make every replica take another snapshot, and then add 20,000 single calls to each group's log."""
    earlier = servers.snapshots()
    async with Filler(servers) as filler, asyncio.timeout(400):
        while len({(file.parent, file.stem.split("-")[1]) for file in servers.snapshots() - earlier}) < 2 * 3:
            await asyncio.gather(*(filler.pad(group, PADDING) for group in filler.names))
        await until(lambda: not tokens_under("jobs/", servers), 60, interval_s=1)  # The padding has left locks.
        await asyncio.gather(*(filler.cycle(group, 10_000) for group in filler.names))


def tokens_under(prefix, servers):
    with holdfast.sync.connect(servers.environment["HOLDFAST_URL"], servers.api_key) as client:
        return {lock.name: lock.holders[0].token for lock in client.list(prefix)}


def days_add_up(servers):
    listed = servers.run("usage", "--since", "2d", "--json")
    days = json.loads(listed.stdout) if listed.returncode == 0 else []
    return all(
        sum(day["grants"] for day in days if day["tenant"] == totals["tenant"]) == totals["grants"] > 0
        for totals in servers.result_of("usage")
    )


def assert_upgrade_is_refused(servers, router, reason):
    refused = servers.run("upgrade", "--yes", HOLDFAST_URL=servers.url_of(router))
    assert (refused.returncode, reason in refused.stderr) == (1, True), refused.stderr
