"""The commands on the scaling page run as written, in their order, against a cluster with TLS."""

import json
import os

import pytest

from holdfast.cluster import LocalCluster, Shape

from .examples import BIN, ROOT, blocks, run

PAGE = (ROOT / "docs" / "operations" / "scaling.md").read_text()


@pytest.mark.long
@pytest.mark.timeout(300)
def test_commands_change_a_cluster_that_keeps_its_shape_after_a_restart(tmp_path):
    show, more_replicas, fewer_replicas = blocks(PAGE, "sh")
    cluster = LocalCluster(tmp_path / "cluster", shape=Shape(nodes=5, groups=1), tls=True)

    def shell(script):
        path = f"{BIN}{os.pathsep}{os.environ['PATH']}"
        return run(["sh", "-ec", script], {**os.environ, **cluster.environment, "PATH": path})

    def voters():
        return json.loads(shell("holdfast cluster wait --json"))["groups"][1]["voters"]

    with cluster:
        assert "1 lock group with 3 replicas" in shell(show)
        shell(f"{more_replicas.strip()} --yes")
    with cluster:
        assert voters() == [1, 2, 3, 4, 5]
        shell(fewer_replicas)
        assert len(voters()) == 3
        shell("holdfast lock deploy -- true")
