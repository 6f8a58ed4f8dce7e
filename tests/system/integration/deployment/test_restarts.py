"""The systemd units restart a server after a temporary fault, and not after an invalid setting."""

import os
import re
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support import offline
from tests.support.ports import free_ports

UNITS = Path(__file__).parents[4] / "infra" / "systemd"
WITHOUT_RESOLVER = """
import importlib, socket, sys, uvloop

def fail(*_, **__):
    raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")

async def fail_async(*_, **__):
    fail()

socket.getaddrinfo, uvloop.Loop.getaddrinfo = fail, fail_async
sys.exit(importlib.import_module(sys.argv.pop(1)).main())
"""
FAILING_READ = """
import errno, importlib, os, sys

def fail(event, arguments, name=sys.argv.pop(1)):
    if event == "open" and os.path.basename(str(arguments[0])) == name:
        raise OSError(errno.EIO, "Input/output error")

main = importlib.import_module(sys.argv.pop(1)).main
sys.addaudithook(fail)
sys.exit(main())
"""
IMPATIENT_PARENT = """
from holdfast_common.servers import systemd
from holdfast_shard.__main__ import main

systemd.INCOMPLETE_CHECKS = 2
raise SystemExit(main())
"""


def form(folder):
    address = f"127.0.0.1:{free_ports(1)[0]}"
    offline.form("--nodes", address, "--groups", "1", "--replicas", "1", "--out", str(folder))


@pytest.mark.long
@pytest.mark.parametrize(
    ("server", "words"),
    [
        ("node", "holdfast_shard.__main__ node --data node-1"),
        ("router", "holdfast_router.__main__ --formation formation.json --listen localhost:0"),
        ("agent", "holdfast.cli agent --url holdfast://localhost:1 --listen agent.sock --metrics localhost:0"),
    ],
)
def test_unit_restarts_after_a_resolver_failure_but_not_after_an_invalid_setting(tmp_path, server, words):
    def run(*more):
        command = [sys.executable, "-c", WITHOUT_RESOLVER, *words.split(), *more]
        environment = {name: value for name, value in os.environ.items() if not name.startswith("HOLDFAST_")}
        return subprocess.run(
            command, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=60, check=False
        )

    offline.form("--nodes", "localhost:7001", "--groups", "1", "--replicas", "1", "--out", str(tmp_path))
    unit = dict(re.findall(r"^(\w+)=(.*)$", (UNITS / f"holdfast-{server}.service").read_text(), re.MULTILINE))
    final = unit["RestartPreventExitStatus"].split()
    assert (unit["Restart"], unit["StartLimitIntervalSec"]) == ("always", "0")
    temporary = run()
    assert "Temporary failure" in temporary.stderr
    assert "Traceback" not in temporary.stderr
    assert str(temporary.returncode) not in final
    assert str(run("--log-level", "loud").returncode) in final


@pytest.mark.long
def test_failed_read_exits_with_the_code_that_is_retried(tmp_path):
    def check(words):
        command = [sys.executable, "-c", FAILING_READ, *words.split()]
        done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=60, check=False)
        assert (done.returncode, "form a cluster" in done.stderr) == (4, False), done.stderr

    form(tmp_path)
    check("formation.json holdfast_router.__main__ --formation formation.json")
    for name in ("formation.json", "identity", "node-1"):
        check(f"{name} holdfast_shard.__main__ node --data node-1")
    (tmp_path / "node-1/process-2").mkdir()
    check("formation.json holdfast_shard.__main__ node --data node-1")


@pytest.mark.long
@pytest.mark.skipif(sys.platform != "linux", reason="processes needs Linux")
def test_start_fails_if_a_child_gives_up_and_its_retry_runs_the_others(tmp_path, monkeypatch):
    form(tmp_path)
    (tmp_path / "node-1/process-2").mkdir()
    (tmp_path / "node-1/process-2/formation.json").write_text("damaged")
    monkeypatch.chdir(tmp_path)
    command = [sys.executable, "-c", IMPATIENT_PARENT, "node", "--data", "node-1"]
    monkeypatch.setenv("NOTIFY_SOCKET", "notify")
    assert subprocess.call(command, timeout=60) == 6
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.bind("notify")
        systemd.settimeout(60)
        with subprocess.Popen(command) as retry:
            try:
                while not systemd.recv(4096).startswith(b"READY=1\nSTATUS=Incomplete: process 2: it has exited"):
                    pass
            finally:
                retry.terminate()
    assert retry.returncode == 0
    assert subprocess.call(command, timeout=60) == 6
