"""The systemd units restart a server after a temporary fault, and not after an invalid setting."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from .running import holdfast

UNITS = Path(__file__).parents[3] / "infra" / "systemd"
WITHOUT_RESOLVER = """
import importlib, socket, sys, uvloop

def fail(*_, **__):
    raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")

async def fail_async(*_, **__):
    fail()

socket.getaddrinfo, uvloop.Loop.getaddrinfo = fail, fail_async
sys.exit(importlib.import_module(sys.argv.pop(1)).main())
"""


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

    holdfast("node", "form", "--nodes", "localhost:7001", "--groups", "1", "--replicas", "1", "--out", str(tmp_path))
    unit = dict(re.findall(r"^(\w+)=(.*)$", (UNITS / f"holdfast-{server}.service").read_text(), re.MULTILINE))
    final = unit["RestartPreventExitStatus"].split()
    assert (unit["Restart"], unit["StartLimitIntervalSec"]) == ("always", "0")
    temporary = run()
    assert "Temporary failure" in temporary.stderr
    assert "Traceback" not in temporary.stderr
    assert str(temporary.returncode) not in final
    assert str(run("--log-level", "loud").returncode) in final
