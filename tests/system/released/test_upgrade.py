"""Servers and SDKs of earlier releases work with current ones, as in a rolling upgrade
(``docs/operations/upgrading.md``)."""

from __future__ import annotations

import os
import subprocess

import pytest

from holdfast.protocol.levels import NEWEST
from tests.support.polling import wait_until

from ..integration.running import HOLDFAST
from .mixed_cluster import Release, Servers, Worker, earlier, servers

__all__ = ["earlier", "servers"]  # fixtures

pytestmark = pytest.mark.long


@pytest.mark.timeout(170)
def test_rolling_upgrade_causes_no_client_errors(servers: Servers, earlier: Release) -> None:
    today, before = dict(os.environ), earlier.environment
    nodes = ("node-1", "node-2", "node-3")
    for name in (*nodes, "router-1", "router-2"):
        servers.start(name, before)
    wait_until(servers.is_well, "the earlier release serves", 30)
    workers = [Worker(servers, release) for release in (before, today)]
    servers.replace("node-1", today)
    servers.replace("node-2", today)
    # And back again, as long as the cluster was not upgraded.
    servers.replace("node-1", before)
    for name in ("node-3", "node-1", "router-1"):
        servers.replace(name, today)
    upgrade = [HOLDFAST, "upgrade", "--yes"]
    environment = {**today, **servers.environment}
    old_router = "this router runs an older release" if earlier.level == 1 else "does not know level 2"
    for router, why in (("router-1", f"does not know level {NEWEST}"), ("router-2", old_router)):
        environment["HOLDFAST_URL"] = servers.url_of(router)
        early = subprocess.run(upgrade, env=environment, capture_output=True, text=True, check=False, timeout=30)
        assert early.returncode == 1
        assert "router" in early.stderr
        assert why in early.stderr
    servers.replace("router-2", today)
    done = subprocess.run(upgrade, env=environment, capture_output=True, text=True, check=True, timeout=30)
    assert done.stdout == f"the cluster is at level {NEWEST}, it was at {earlier.level}\n"
    wait_until(servers.is_well, "the upgraded cluster serves", 30)
    # Followers learn with the next heartbeat what was committed.
    wait_until(lambda: servers.levels() == {NEWEST}, "every replica is at the new level", 5)
    for worker in workers:
        told = worker.end()
        assert (told["errors"], told["lost"], told["falls"]) == ([], False, 0)
    servers.stop("node-3")
    servers.start("node-3", before)
    assert servers.running["node-3"].wait(20) == 3, "the earlier release refuses the directory"
