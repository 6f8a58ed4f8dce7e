"""A cluster that an earlier release formed is upgraded and then changes its shape, while that release's SDK uses it."""

import os
from contextlib import closing

import pytest

from tests.support.polling import wait_until

from .checkout import FIRST_RELEASE, RELEASE_0_4, check_out, environment_of
from .mixed_cluster import Servers, Worker

TODAY = dict(os.environ)
NODES = [f"node-{number}" for number in range(1, 6)]


@pytest.mark.long
@pytest.mark.timeout(300)
@pytest.mark.parametrize("revision", [RELEASE_0_4, pytest.param(FIRST_RELEASE, marks=pytest.mark.soak)])
def test_upgraded_cluster_evens_out_its_replicas_and_changes_its_nodes(tmp_path, revision):
    before = environment_of(check_out(revision, tmp_path / "released"))

    def voters(state):
        return [group["voters"] for group in state["groups"][1:]]

    def sees_all_nodes():
        return all(node["up"] for node in servers.result_of("cluster", "show")["nodes"])

    with closing(Servers(tmp_path, before, len(NODES))) as servers:
        for name in (*NODES, "router-1"):
            servers.start(name, before)
            assert b"listening" in servers.running[name].stdout.readline()
        wait_until(servers.is_well, "the earlier release to serve", 60)
        worker = Worker(servers, before)
        servers.start("router-2", TODAY)
        for name in NODES:
            servers.replace(name, TODAY)
        servers.stop("router-1")

        for change in (["node", "token"], ["node", "remove", "1", "--yes"]):
            refused = servers.run(*change)
            assert (refused.returncode, "holdfast upgrade" in refused.stderr) == (1, True), refused.stderr
        assert voters(servers.result_of("cluster", "show")) == [[1, 2, 3], [2, 3, 4]]
        servers.replace("node-2", before)
        servers.replace("node-2", TODAY)
        # The controller may reconnect after the routers. It evens out replicas only while all nodes are up.
        wait_until(sees_all_nodes, "the controller to reach node 2", 30)

        servers.run("upgrade", "--yes").check_returncode()
        assert any(5 in each for each in voters(servers.result_of("cluster", "wait")))
        servers.join(6)
        servers.result_of("cluster", "set", "--replicas", "5", "--yes", "--no-wait")
        assert voters(servers.result_of("node", "remove", "1", "--yes")) == [[2, 3, 4, 5, 6]] * 2
        assert servers.running["node-1"].wait(60) == 3

        worker.end()
