"""Commands warn of dangers, their advice works as printed, and their tables fit a terminal."""

import json
import re
import socket

import pytest

import holdfast.sync as sdk
from holdfast.cluster import LocalCluster, Shape
from holdfast.errors import LockTimeout
from tests.support.history import WITH_HISTORY
from tests.support.polling import wait_until
from tests.system.integration.shell import Shell

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster(shape=Shape(1, 1, 1), **WITH_HISTORY) as cluster:
        yield cluster


@pytest.fixture
def shell(cluster, monkeypatch, capfd):
    shell = Shell(monkeypatch, capfd)
    shell.export(**cluster.environment)
    return shell


def test_only_commands_that_cut_clients_off_warn_of_lost_locks(shell):
    shell.run("tenant create shop")
    shell.run("key create worker --tenant shop --expires 1d")
    shell.run("key list shop")
    assert "leases expire" not in shell.run(shell.advice())
    for command in ("key rotate {} --overlap 0", "key revoke {}", "tenant suspend shop"):
        shell.run(command.format(shell.out))
        assert "leases expire" in shell.err
    shell.run(shell.advice())
    assert "active" in shell.run("tenant show shop")


def test_lasting_changes_are_announced_without_a_prompt_too(shell):
    assert "lost with that node's disk" in shell.run("cluster set --replicas 1 --yes")
    assert "cannot be renamed or deleted" in shell.run("pool create eu --groups 1 --yes")
    assert "cannot change" not in shell.run(shell.advice().replace("ID", "chosen"))
    assert "pool default, which cannot change" in shell.run("tenant create unplaced")


def test_advice_of_break_works_for_a_name_like_an_option(shell):
    shell.run("acquire --ttl 1m -- -x")
    shell.run("break --tenant default -- -x")
    shell.run(shell.advice())
    assert "free" in shell.run("get -- -x")


def test_advice_after_breaking_shared_holds_spares_the_next_holder(shell):
    tokens = [json.loads(shell.run("acquire shared --shared --ttl 1m --json"))["token"] for _ in range(2)]
    shell.run("break shared")
    advice = [shell.advice().replace("TOKEN", str(token)) for token in tokens]
    for line in advice:
        shell.run(line)
    lock_id = shell.run("acquire shared --ttl 1m --wait 0")
    shell.run(advice[0], 1)
    shell.run(f"check {lock_id}")


def test_advice_of_an_empty_history_keeps_the_tenant(shell):
    shell.run("locks history unused --tenant default")
    assert shell.advice() == "holdfast locks lost --name unused --since 14d --tenant default"


@pytest.mark.parametrize(("setting", "pid"), [("", 0), ("pid=999999999", 999999999)])
def test_timeout_names_a_pipelines_pid_only_if_the_job_has_set_it(shell, cluster, setting, pid):
    shell.export(HOLDFAST_PROCESS=setting)
    shell.run(f"acquire job/{pid} --ttl 1m")
    with sdk.connect(cluster.url, cluster.api_key) as client, pytest.raises(LockTimeout) as raised:
        client.lock(f"job/{pid}", wait=0).acquire()
    assert (raised.value.holder.host, raised.value.holder.pid) == (socket.gethostname(), pid)


def test_tables_fit_80_columns(shell, monkeypatch):
    shell.export(COLUMNS="80")
    shell.run("acquire deploy --ttl 1m")
    shell.run("break deploy --now --reason stuck")
    shell.run("acquire deploy --ttl 1m")
    shell.run("acquire deploy --ttl 1m --wait 0.2", 75)
    for line in ("locks lost", "locks timeouts"):
        wait_until(lambda line=line: "deploy" in shell.run(line, None), line, 30, interval_s=0.25)
    monkeypatch.setattr("sys.stdout.isatty", lambda: True)
    for line in ("list", "locks lost", "locks timeouts", "locks history deploy", "key list", "audit", "stats"):
        shell.run(line)
        assert not re.search(r"(?m)^  ", shell.out), shell.out


def test_only_a_pipe_gets_the_old_word_for_shard_groups(shell, monkeypatch):
    assert "lock group" in shell.run("cluster show")
    monkeypatch.setattr("sys.stdout.isatty", lambda: True)
    assert "shard group" in shell.run("cluster show")
