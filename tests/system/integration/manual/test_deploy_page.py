"""The commands of the pages on deployment and recovery run as written, with processes in place of hosts.

``tests/system/hosts`` runs those that need systemd.
"""

import json
import os
import shutil
import subprocess
import tomllib

import pytest

from tests.support.ports import free_addresses
from tests.system.integration.examples import BIN, ROOT, assert_shape, blocks, commands, outputs, run
from tests.system.integration.infra import replaced

DEPLOY, SCALING, RECOVERY = (f"docs/operations/{name}.md" for name in ("deploy", "scaling", "recovery"))


def test_settings_on_the_page_equal_those_that_the_hosts_test_runs():
    (settings,) = blocks((ROOT / DEPLOY).read_text(), "toml")
    assert tomllib.loads(settings) == tomllib.loads((ROOT / "infra/systemd/holdfast.toml").read_text())


@pytest.mark.long
@pytest.mark.timeout(400)
def test_commands_found_extend_back_up_and_restore_a_cluster(deployment, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", f"{BIN}{os.pathsep}{os.environ['PATH']}")
    *nodes, router, stopped_router = free_addresses(6)
    (settings,) = blocks((ROOT / DEPLOY).read_text(), "toml")
    names = {f"host-{number}.example:7001": address for number, address in enumerate(nodes[:3], start=1)}
    (tmp_path / "holdfast.toml").write_text(replaced(settings, names | {'metrics = "[::]:7002"': ""}))
    run_node, run_router = commands(DEPLOY, "Start nodes and routers")[1].splitlines()
    (init,), (trial,) = commands(DEPLOY, "Create the cluster"), commands(DEPLOY, "Check the cluster")
    url = trial.split()[1].removeprefix("HOLDFAST_URL=")

    def shell(script):
        return run(["sh", "-ec", script], os.environ)

    def check_output(heading, script):
        assert_shape(*outputs(DEPLOY, heading), shell(f"exec 2>&1\n{script}"))

    def trial_of(*routers):
        nth_router = f"$(echo {','.join(routers)} | cut -d, -f$n)"
        return replaced(trial, {url: f"holdfasts://{','.join(routers)}", "host-$n.example:8420": nth_router})

    def start_node(number, command=run_node):
        deployment.start(f"node-{number}", *command.split()[1:], "--data", f"{number}", "--listen", nodes[number - 1])

    def start_servers():
        for number in (1, 2, 3):
            start_node(number)
        deployment.start("router", *run_router.split()[1:], "--listen", router, "--http", "", "--grpc", "")

    check_output("Prepare the files", *commands(DEPLOY, "Prepare the files"))
    start_servers()
    check_output("Create the cluster", init)
    keys = json.loads((tmp_path / "prod.json").read_text())
    variables = {"URL": f"holdfasts://{router}", "CA": "tls/authority.pem"}
    for name, value in (variables | {"API_KEY": keys["api_key"], "OPERATOR_KEY": keys["operator_key"]}).items():
        monkeypatch.setenv(f"HOLDFAST_{name}", value)
    check_output("Check the cluster", trial_of(router, router, router))
    # An operator's shell has no -e.
    command = ["sh", "-c", trial_of(router, stopped_router, router)]
    failed = subprocess.run(command, capture_output=True, text=True, timeout=100, check=False)
    assert (failed.returncode, failed.stdout, stopped_router in failed.stderr) == (69, "locked through host-1\n", True)

    start_node(4, commands(SCALING, "Add a node")[0])
    assert deployment.address("node-4") == nodes[3]

    back_up, audit = commands(RECOVERY, "Back up")
    shell(back_up)
    assert "cluster.backup" in shell(audit)
    monkeypatch.setenv("HOLDFAST_OPERATOR_KEY", shell(*commands(RECOVERY, "Lost operator key")).strip())
    deployment.stop()
    (rescue,) = commands(RECOVERY, "Lost majority")
    shell(replaced(rescue, {"/var/lib/holdfast/node": "1 --data 2"}))
    for number in (1, 2, 3):
        shutil.rmtree(f"{number}")
    start_servers()
    # Only the rescued backup has the recovered key.
    shell(replaced(commands(RECOVERY, "Restore")[-1], {"cluster.backup": "rescued.backup --yes"}))
    deployment.address("router")
    records = json.loads(shell("holdfast audit --json"))
    assert [record["action"] for record in records[:3]] == ["cluster.restore", "key.create", "key.recover"]
