"""The commands for formed clusters run as their page has them, with TLS. ``test_scaling_page.py`` adds a node."""

import json
import os
import shutil

import pytest

from holdfast.cluster import LocalCluster, Shape
from tests.support.offline import form
from tests.support.ports import free_addresses
from tests.system.integration.examples import BIN, commands, run
from tests.system.integration.infra import replaced, with_lock

PAGE = "docs/reference/node-form.md"
SETTINGS = """
cluster = "prod"
join = "{address}"
join-token-file = "tls/token"
tls-ca = "tls/authority.pem"
[node]
data = "restored"
listen = "{address}"
tls-cert = "tls/node.pem"
tls-key = "tls/node-key.pem"
[router]
listen = "127.0.0.1:0"
tls-cert = "tls/router.pem"
tls-key = "tls/router-key.pem"
"""


@pytest.fixture(autouse=True)
def _in_own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", f"{BIN}{os.pathsep}{os.environ['PATH']}")


def shell(script, **variables):
    return run(["sh", "-ec", script], os.environ | variables)


@pytest.mark.long
def test_commands_start_a_formed_cluster(deployment, monkeypatch):
    certify, start = commands(PAGE, "Start the servers")
    keys = form("--nodes", free_addresses(1)[0], "--replicas", "1", "--out", "cluster")
    shell(certify)
    node, router = replaced(start, {"\\\n": "", "0.0.0.0:8420": "127.0.0.1:0"}).splitlines()
    deployment.run("node", *node.split()[1:])
    monkeypatch.setenv("HOLDFAST_CA", "tls/authority.pem")
    with_lock(f"holdfasts://{deployment.run('router', *router.split()[1:])}", keys["api_key"])


@pytest.mark.long
@pytest.mark.timeout(180)
def test_commands_recover_the_key_and_restore_a_cluster_that_accepts_it(tmp_path, deployment):
    (certify,), (recover,) = commands(PAGE, "Restore"), commands(PAGE, "Recover the operator key")
    old = LocalCluster(tmp_path / "cluster", shape=Shape(), tls=True)
    with old:
        (tmp_path / "tls").symlink_to(old.directory / "tls")
        key = shell(recover).strip()
        shell("holdfast backup cluster.backup", **old.environment)
    trusted = shutil.copy(old.authority, "trusted.pem")
    shell(certify)
    (tmp_path / "holdfast.toml").write_text(SETTINGS.format(address=free_addresses(1)[0]))
    deployment.start("node", "node", "run", "--config", "holdfast.toml")
    shell("holdfast init --config holdfast.toml --from cluster.backup --closed-for 0s --replicas 1 --yes")
    url = f"holdfasts://{deployment.run('router', 'router', '--config', 'holdfast.toml')}"
    variables = {"HOLDFAST_URL": url, "HOLDFAST_OPERATOR_KEY": key, "HOLDFAST_CA": trusted}
    records = json.loads(shell("holdfast audit --json", **variables))
    assert {"cluster.restore", "key.create", "key.recover"} <= {record["action"] for record in records}
