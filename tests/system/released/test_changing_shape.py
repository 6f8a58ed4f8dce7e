"""A cluster changes its shape in the middle of a rolling upgrade, while the last release's SDK uses it."""

import os
from contextlib import closing

import pytest

from tests.support.polling import wait_until

from .checkout import LAST_RELEASE, check_out, environment_of
from .mixed_cluster import Servers, Worker

TODAY = dict(os.environ)


@pytest.mark.long
@pytest.mark.timeout(300)
def test_nodes_of_both_releases_exchange_replicas_and_slots(tmp_path):
    before = environment_of(check_out(LAST_RELEASE, tmp_path / "released"))
    releases = {"node-1": before, "node-2": before, "node-3": TODAY, "router-1": before, "router-2": TODAY}
    with closing(Servers(tmp_path, before)) as servers:
        for name, release in releases.items():
            servers.start(name, release)
        wait_until(servers.is_well, "both releases to serve", 60)
        worker = Worker(servers, before)

        servers.join(4)
        servers.result_of("cluster", "set", "--groups", "3", "--yes")
        groups = servers.result_of("node", "remove", "1", "--yes")["groups"]
        assert [(group["voters"], group["slots"] // 1365) for group in groups[1:]] == [([2, 3, 4], 1)] * 3
        assert servers.running["node-1"].wait(60) == 3

        worker.end()
