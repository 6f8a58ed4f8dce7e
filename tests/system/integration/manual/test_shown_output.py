"""The commands of the pages on tenants and recovery print what the pages show."""

import json
import shutil

import pytest

import holdfast.sync as sdk
from holdfast.cluster import LocalCluster, Shape
from tests.support.history import WITH_HISTORY
from tests.support.polling import wait_until
from tests.system.integration.cluster.test_init import Hosts
from tests.system.integration.examples import assert_shape, commands, outputs
from tests.system.integration.shell import Shell

pytestmark = pytest.mark.long

TENANTS, RECOVERY = "docs/operations/tenants.md", "docs/operations/recovery.md"


def check(shell, page, heading, index=0):
    assert_shape(outputs(page, heading)[index], shell.run(commands(page, heading)[index]))


def test_tenants_page_shows_what_its_commands_print(monkeypatch, capfd):
    shell = Shell(monkeypatch, capfd)
    with LocalCluster(shape=Shape(1, 1, 1), **WITH_HISTORY) as cluster:
        shell.export(**cluster.environment)
        check(shell, TENANTS, "Create a tenant")
        check(shell, TENANTS, "Create a tenant", 1)
        check(shell, TENANTS, "API keys")
        with sdk.connect(cluster.url, shell.out.strip()) as client:
            client.lock("jobs/8", ttl=60, renew=False).acquire()
            shell.run("break jobs/8 --tenant shop --reason stuck")
        check(shell, TENANTS, "Audit log")
        wait_until(lambda: "127.0.0.1" in shell.run("key list shop"), "the key's usage", 30, interval_s=0.25)
        check(shell, TENANTS, "A leaked key")
        days = commands(TENANTS, "Billing")[0]
        wait_until(lambda: shell.run(days, None).endswith("  open\n"), "the history", 30, interval_s=0.25)
        assert_shape(*outputs(TENANTS, "Billing"), shell.out)
        check(shell, TENANTS, "Suspend or delete a tenant")
        shell.run(commands(TENANTS, "Suspend or delete a tenant")[1])


@pytest.mark.timeout(180)
def test_recovery_page_shows_what_its_commands_print(monkeypatch, capfd, tmp_path):
    monkeypatch.chdir(tmp_path)
    shell, hosts = Shell(monkeypatch, capfd), Hosts(tmp_path)
    try:
        hosts.start(0, 1, 2)
        shell.run("init --config holdfast.toml --groups 1")
        shell.export(
            HOLDFAST_URL=f"holdfast://{hosts.router}", HOLDFAST_OPERATOR_KEY=json.loads(shell.out)["operator_key"]
        )
        hosts.start_router()
        assert_shape(*outputs(RECOVERY, "Replace a lost disk"), shell.run("cluster wait"))
        summary = outputs(RECOVERY, "Back up")[0]
        for line in commands(RECOVERY, "Back up")[0].splitlines()[:2]:
            assert_shape(summary, shell.run(line))
        check(shell, RECOVERY, "Back up", 1)
        check(shell, RECOVERY, "Lost operator key")
        hosts.kill(*hosts.running)
        (rescue,) = commands(RECOVERY, "Lost majority")
        summary = summary.replace("cluster.backup", "rescued.backup")
        assert_shape(summary, shell.run(rescue.replace("/var/lib/holdfast/node", "host-0/node")))
        for host in range(3):
            shutil.rmtree(hosts.data(host))
        hosts.start(0, 1, 2)
        assert_shape(*outputs(RECOVERY, "Restore"), shell.run(f"{commands(RECOVERY, 'Restore')[-1]} --yes"))
    finally:
        hosts.kill(*hosts.running)
