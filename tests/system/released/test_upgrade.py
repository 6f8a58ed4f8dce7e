"""An operator follows ``docs/operations/upgrading.md`` while programs of both releases use the cluster."""

from __future__ import annotations

import asyncio
import json
import os
import sys
from contextlib import closing

import pytest

import holdfast.sync
from holdfast_common.protocol.levels import NEWEST, SERVING_LEVEL
from loadtests.harness.filler import Filler
from loadtests.harness.used import HELD, hold_locks
from loadtests.scale.long_logs import PADDING
from tests.support.polling import until, wait_until
from tests.support.restoring import RestoredCluster
from tests.support.sources import copy_checkout

from .checkout import LAST_RELEASE, ROOT, check_out, environment_of
from .mixed_cluster import Agent, Servers, Worker

TODAY = dict(os.environ)
SERVERS = ("node-1", "node-2", "node-3", "router-1", "router-2")


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    "rolled_back",
    [pytest.param(SERVERS[:1], id="one-node", marks=pytest.mark.suite("test-long")), pytest.param(SERVERS, id="all")],
)
def test_upgrade_rollback_disk_replacement_and_growth_do_not_disturb_callers(tmp_path, short_path, rolled_back):
    """The last release has formed the cluster. Its backup is restored at the end."""
    tree = check_out(LAST_RELEASE, tmp_path / "released")
    before = environment_of(tree)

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
        wait_until(servers.is_well, "the last release to serve", 60)
        agents = [Agent(servers, short_path, tree)] if sys.platform == "linux" else []
        urls = [servers.environment["HOLDFAST_URL"], *(agent.url for agent in agents)]
        workers = [Worker(servers, release, HOLDFAST_URL=url) for url in urls for release in (before, TODAY)]

        install(TODAY, rolled_back)
        reload_agents(ROOT)
        reload_agents(tree)
        install(before, reversed(rolled_back))

        install(TODAY, SERVERS)
        reload_agents(ROOT)
        raise_level(servers)
        check_callers()

        assert servers.result_of("backup", str(tmp_path / "backup"))["level"] == NEWEST
        servers.result_of("cluster", "wait")
        servers.replace_disk(2, successor=4)
        check_callers()

        servers.join(5)
        # Only the last release's SDKs need to go, because the agents have been reloaded.
        for worker in workers[::2]:
            worker.end()
        del workers[::2]
        groups = servers.result_of("cluster", "set", "--groups", "3", "--yes")["groups"]
        assert [group["slots"] // 1365 for group in groups[1:]] == [1, 1, 1]
        assert any(5 in group["voters"] for group in groups)
        check_callers()

        servers.result_of("pool", "create", "second", "--groups", "1", "--yes")
        made = servers.result_of("tenant", "create", "pooled", "--plan", "unlimited", "--pool", "second")
        assert made["tenant"]["pool"] == "second"
        workers += [Worker(servers, release, "pooled", HOLDFAST_API_KEY=made["api_key"]) for release in (before, TODAY)]
        for worker in workers:
            worker.end()
        wait_until(lambda: days_add_up(servers), "the usage by day to match the totals", 60)
        servers.result_of("backup", str(tmp_path / "backup"))

        if NEWEST > SERVING_LEVEL:
            servers.stop("node-3")
            servers.start("node-3", before)
            assert servers.running["node-3"].wait(60) == 3

    assert_tokens_rise_after_a_restore(servers, tmp_path / "backup", default=servers.api_key, pooled=made["api_key"])


@pytest.mark.long
@pytest.mark.suite("test-long")
@pytest.mark.timeout(600)
def test_release_with_a_new_level_can_be_rolled_back_until_the_cluster_is_upgraded(tmp_path):
    after = environment_of(release_with_next_level(tmp_path / "next"))
    with closing(Servers(tmp_path)) as servers:
        for name in SERVERS:
            servers.start(name, TODAY)
        wait_until(servers.is_well, "this release to serve", 60)
        worker = Worker(servers, TODAY)

        servers.install(after, ("node-1", "node-2", "router-1"))
        assert_upgrade_is_refused(servers, "install this release there first")
        servers.install(TODAY, ["node-1"])
        worker.check()
        servers.install(after, ("node-1", "node-3"))
        assert_upgrade_is_refused(servers, f"does not know level {NEWEST + 1}")
        servers.install(after, ["router-2"])
        assert servers.levels() == {NEWEST}

        done = servers.run("upgrade", "--yes")
        assert done.stdout == f"the cluster is at level {NEWEST + 1}, it was at {NEWEST}\n", done.stderr
        wait_until(lambda: servers.levels() == {NEWEST + 1}, "every replica to reach the new level")
        servers.stop("node-3")
        servers.start("node-3", TODAY)
        assert servers.running["node-3"].wait(60) == 3
        assert f"this cluster is at level {NEWEST + 1}" in servers.log_of("node-3")
        servers.stop("node-3")
        servers.start("node-3", after)
        wait_until(servers.is_well, "node 3 to catch up", 60)
        worker.end()


@pytest.mark.long
@pytest.mark.soak
@pytest.mark.timeout(1200)
def test_used_cluster_keeps_its_locks_through_upgrades_a_rollback_a_lost_disk_and_growth(tmp_path, short_path):
    """Each release takes over the other's snapshots and long logs, while the SDKs of both work.

    The programs with today's SDK keep the same grants from start to end. The others do so until they are upgraded.
    """

    def check_locks():
        for worker in workers:
            worker.check()
        assert tokens_under("orders/", servers) == tokens

    tree = check_out(LAST_RELEASE, tmp_path / "released")
    before = environment_of(tree)
    with closing(Servers(tmp_path, before)) as servers:
        for name in SERVERS:
            servers.start(name, before)
        wait_until(servers.is_well, "the last release to serve", 60)
        asyncio.run(hold_locks(servers, HELD))
        tokens = tokens_under("orders/", servers)
        assert len(tokens) == HELD
        agent = Agent(servers, short_path, tree)
        workers = [Worker(servers, release) for release in (before, TODAY)]
        workers += [Worker(servers, release, HOLDFAST_URL=agent.url) for release in (before, TODAY)]

        for release, installed, names in ((TODAY, ROOT, SERVERS), (before, tree, SERVERS[::-1])):
            asyncio.run(fill_logs(servers))
            servers.install(release, names)
            agent.install(installed)
            check_locks()

        servers.install(TODAY, SERVERS)
        agent.install(ROOT)
        check_locks()
        for worker in workers[::2]:
            worker.end()
        workers[::2] = [Worker(servers, TODAY), Worker(servers, TODAY, HOLDFAST_URL=agent.url)]
        raise_level(servers)
        check_locks()

        servers.replace_disk(2, successor=4)
        check_locks()

        groups = servers.result_of("cluster", "set", "--groups", "3", "--yes")["groups"]
        assert [group["slots"] // 1365 for group in groups[1:]] == [1, 1, 1]
        assert sum(group["stragglers"] for group in groups[1:]) > HELD // 4
        check_locks()
        servers.stop("node-1")  # Each group now needs the new node.
        check_locks()
        for worker in workers:
            worker.end()


def raise_level(servers):
    """Take the last step of an upgrade, which changes nothing unless this release adds a level."""
    done = servers.run("upgrade", "--yes")
    previous = f"it was at {SERVING_LEVEL}" if NEWEST > SERVING_LEVEL else "as before"
    assert (done.returncode, done.stdout) == (0, f"the cluster is at level {NEWEST}, {previous}\n"), done.stderr


def assert_tokens_rise_after_a_restore(servers, backup, **api_keys):
    """Restore the backup, and compare a new token of each tenant's locks with the last one that a worker has stored."""
    operator_key = servers.environment["HOLDFAST_OPERATOR_KEY"]
    with RestoredCluster(backup, backup.with_name("restored"), operator_key=operator_key) as cluster:
        for tenant, key in api_keys.items():
            with holdfast.sync.connect(cluster.url, key, timeout=60) as client, client.lock("busy/0") as lock:
                assert lock.token > int((servers.store / tenant / "busy-0").read_text())


def release_with_next_level(tree):
    """Copy the current code, and give it a further level that has no features."""
    with (copy_checkout(tree) / "clientsdk/holdfast_common/protocol/levels.py").open("a") as levels:
        levels.write("NEWEST += 1\nSUPPORTED_LEVELS = (SUPPORTED_LEVELS[0], NEWEST)\n")
    return tree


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


def assert_upgrade_is_refused(servers, reason):
    refused = servers.run("upgrade", "--yes", HOLDFAST_URL=servers.url_of("router-1"))
    assert (refused.returncode, reason in refused.stderr) == (1, True), refused.stderr
