"""Backups of clusters that an earlier release has formed."""

from __future__ import annotations

import json
import os
from pathlib import Path

import pytest

from tests.support.polling import wait_until

from ..integration.running import holdfast
from .mixed_cluster import Release, Servers, earlier, servers

__all__ = ["earlier", "servers"]  # fixtures

pytestmark = pytest.mark.long


@pytest.mark.timeout(120)
def test_cluster_of_earlier_release_is_backed_up_without_upgrade(
    servers: Servers, earlier: Release, tmp_path: Path
) -> None:
    today, nodes = dict(os.environ), ("node-1", "node-2", "node-3")
    settings, command = {**today, **servers.environment}, ("backup", str(tmp_path / "file"), "--json")
    for name in (*nodes, "router-2"):
        servers.start(name, earlier.environment)
    servers.start("router-1", today)
    wait_until(servers.is_well, "the earlier release serves", 30)
    assert holdfast("tenant", "create", "shop", environment=settings).returncode == 0
    for router, why in (("router-1", "runs a release without backups"), ("router-2", "runs an older release")):
        refused = holdfast(*command, environment={**settings, "HOLDFAST_URL": servers.url_of(router)})
        assert (refused.returncode, why in refused.stderr) == (1, True), refused.stderr
    for name in nodes:
        servers.stop(name)
    offline = holdfast(*command, *(f"--data={tmp_path / 'cluster' / name}" for name in nodes))
    for name in nodes:
        servers.start(name, today)
    wait_until(servers.is_well, "this release serves", 30)
    for done in (offline, holdfast(*command, environment={**settings, "HOLDFAST_URL": servers.url_of("router-1")})):
        assert done.returncode == 0, done.stderr
        found = json.loads(done.stdout)
        assert (found["level"], found["tenants"], found["slots_missing"]) == (earlier.level, 2, 0)
