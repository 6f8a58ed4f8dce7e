"""The commands on the scaling page run as written, in their order, against a cluster with TLS."""

import json
import os
import re
import subprocess
import time

import pytest

from holdfast.cluster import LocalCluster, Shape
from tests.support.ports import free_ports
from tests.system.integration.examples import BIN, ROOT, blocks, commands, run
from tests.system.integration.infra import replaced
from tests.system.integration.running import formation

PAGE = (ROOT / "docs" / "operations" / "scaling.md").read_text()


class ZonedCluster(LocalCluster):
    def node_arguments(self, number):
        return ["--zone", "eu/a" if number == 4 else "us/a"]


@pytest.fixture
def background():
    started = []

    def start(script, environment):
        started.append(subprocess.Popen(["sh", "-c", f"exec env {script}"], env=environment, stdout=subprocess.PIPE))
        return next(line for line in map(json.loads, started[-1].stdout) if line["event"] == "listening")

    yield start
    for process in started:
        with process:
            process.kill()


@pytest.mark.guarantee
@pytest.mark.long
@pytest.mark.timeout(300)
def test_commands_change_a_cluster_that_keeps_its_shape_after_a_restart(tmp_path, monkeypatch, background):
    (join,) = commands("docs/reference/node-form.md", "Add a node")  # test_deploy_page.py runs this page's own.
    show, _, create_token, remove, more_replicas, more_groups, leader_zone, fewer_replicas = blocks(PAGE, "sh")
    cluster = ZonedCluster(tmp_path, shape=Shape(nodes=4, groups=1), tls=True)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", f"{BIN}{os.pathsep}{os.environ['PATH']}")

    def shell(script):
        return run(["sh", "-ec", script], os.environ | cluster.environment)

    def voters():
        return json.loads(shell("holdfast cluster wait --json"))["groups"][1]["voters"]

    with cluster:
        assert "1 lock group with 3 replicas" in shell(show)
        (token,) = re.findall(r"hfj_\S+", shell(create_token))
        local = {
            "hfj_…": token,
            "/var/lib/holdfast/node": "newcomer",
            "10.0.0.1:7001,10.0.0.2:7001": ",".join(address for _, address, _ in formation(cluster)["nodes"][:2]),
            "10.0.0.4:7001": f"127.0.0.1:{free_ports(1)[0]}",
        }
        assert background(replaced(join, local), os.environ)["node"] == 5
        assert cluster.add_node(token) == 6
        shell(f"{remove.strip()} --yes")
        assert cluster.nodes[2].wait(time.monotonic() + 60) == 3
        shell(f"{more_replicas.strip()} --yes")
    with cluster:
        assert list(cluster.nodes) == [1, 3, 4, 6]
        assert voters() == [1, 3, 4, 5, 6]
        shell(fewer_replicas)
        remaining = voters()
        assert len(remaining) == 3
        assert {4, 5} < set(remaining), "each is the only node of its zone"
        assert "leaders in eu" in shell(f"{leader_zone.strip()} --yes")
        assert "8 lock groups" in shell(f"{more_groups.strip()} --yes")
        shell("holdfast lock deploy -- true")
