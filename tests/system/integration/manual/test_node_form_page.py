"""The offline commands run as their page has them, with TLS. ``test_scaling_page.py`` adds a node."""

import json
import os
import re
import shutil

import pytest

from holdfast.cluster import LocalCluster, Shape
from tests.support.ports import free_addresses
from tests.system.integration.examples import BIN, commands, run
from tests.system.integration.infra import replaced, with_lock

PAGE = "docs/reference/node-form.md"
NODES = "10.0.0.1:7001,10.0.0.2:7001,10.0.0.3:7001"


@pytest.fixture(autouse=True)
def _in_own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", f"{BIN}{os.pathsep}{os.environ['PATH']}")


def shell(script, **variables):
    return run(["sh", "-ec", script], os.environ | variables)


@pytest.mark.long
def test_commands_form_and_start_a_cluster(deployment, monkeypatch):
    form, start = commands(PAGE, "Form a cluster")
    keys = json.loads(
        shell(replaced(form, {NODES: free_addresses(1)[0], "--replicas 3": "--replicas 1"})).split("\n")[0]
    )
    node, router = replaced(start, {"\\\n": "", "0.0.0.0:8420": "127.0.0.1:0"}).splitlines()
    deployment.run("node", *node.split()[1:])
    monkeypatch.setenv("HOLDFAST_CA", "tls/authority.pem")
    with_lock(f"holdfasts://{deployment.run('router', *router.split()[1:])}", keys["api_key"])


@pytest.mark.long
@pytest.mark.timeout(180)
def test_commands_recover_the_key_and_restore_a_cluster_that_accepts_it(tmp_path):
    (restore,), (recover,) = commands(PAGE, "Restore"), commands(PAGE, "Recover the operator key")
    old, new = (LocalCluster(tmp_path / name, shape=Shape(), tls=True) for name in ("cluster", "restored"))
    with old:
        (tmp_path / "tls").symlink_to(old.directory / "tls")
        key = shell(recover).strip()
        shell("holdfast backup cluster.backup", **old.environment)
    shell(re.sub(r"--nodes \S+", "--yes --nodes " + ",".join(free_addresses(3)), restore))
    shutil.copy(old.directory / "local.json", new.directory)
    shutil.copytree(old.directory / "tls", new.directory / "tls")
    with new:
        variables = {"HOLDFAST_OPERATOR_KEY": key, "HOLDFAST_CA": str(old.authority)}
        records = json.loads(shell("holdfast audit --json", **new.environment | variables))
    assert {"cluster.restore", "key.create", "key.recover"} <= {record["action"] for record in records}
