"""The parent of several processes, with children that do next to nothing."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from holdfast_common.servers.processes.child import EXIT_REMOVED
from holdfast_common.servers.settings import configure
from holdfast_common.servers.systemd import CHECK_S, CLUSTER_DOWN_CHECKS
from tests.support.polling import wait_until

pytestmark = [
    pytest.mark.skipif(sys.platform != "linux", reason="processes needs Linux"),
    pytest.mark.suite("test-integration"),
]

PARENT = """
import asyncio, ctypes, sys
from holdfast_common.servers.processes.parent import Parent
from holdfast_common.servers.settings import configure

ctypes.CDLL(None).prctl(36, 1, 0, 0, 0)  # Inherit orphans, as the first process of a container does.
sys.exit(asyncio.run(Parent(["child"], dict.fromkeys((1, 2), configure("node", {}))).run()))
"""
CHILD = """
import asyncio, json, os, signal, subprocess
from holdfast_common.servers.processes.child import this_child
from holdfast_common.servers.telemetry.otlp import _configured_resource

def write(**line):
    os.write(1, (json.dumps(line | {"process": this_child().number}) + "\\n").encode())

async def main():
    asyncio.get_running_loop().add_signal_handler(signal.SIGHUP, lambda: write(event="hangup"))
    this_child().report(lambda: asyncio.sleep(0, ""), lambda: False, lambda: "")
    orphan = int(subprocess.check_output(["sh", "-c", "sleep 0.2 > /dev/null & echo $!"]))
    instance = _configured_resource().attributes["service.instance.id"]
    write(event="start", orphan=orphan, instance=instance, notifies="NOTIFY_SOCKET" in os.environ)
    await asyncio.Event().wait()

asyncio.run(main())
"""
FAILING_CHILD = """
import os
code = {codes}[int(os.environ["HOLDFAST_CHILD"].partition(",")[0]) - 1]
os._exit(code) if code > 0 else os.kill(os.getpid(), -code)
"""
CRASHING_CHILD = """
import asyncio, os
from holdfast_common.servers.processes.child import this_child

def crash_soon():
    asyncio.get_running_loop().call_later(0.2, os._exit, 1)
    return ""

async def main():
    this_child().report(lambda: asyncio.sleep(0, ""), lambda: False, crash_soon)
    await asyncio.Event().wait()

asyncio.run(main())
"""
UNREADY_CHILD = """
import asyncio, os
from holdfast_common.servers.processes.child import this_child

async def why_unready():
    if this_child().number == 2:
        return "no token"
    return "" if os.path.exists("caught-up") else "catching up"

async def main():
    this_child().report(why_unready, lambda: this_child().number == 2, lambda: "")
    await asyncio.Event().wait()

asyncio.run(main())
"""


@contextlib.contextmanager
def running(folder: Path, child: str) -> Iterator[subprocess.Popen[bytes]]:
    (folder / "child.py").write_text(child)
    environment = os.environ | {
        "OTEL_RESOURCE_ATTRIBUTES": "service.instance.id=host-1",
        "NOTIFY_SOCKET": str(folder / "notify"),
    }
    with (
        (folder / "out").open("w") as out,
        subprocess.Popen([sys.executable, "-c", PARENT], cwd=folder, stdout=out, env=environment) as process,
    ):
        try:
            yield process
        finally:
            process.kill()


@pytest.fixture
def parent(tmp_path: Path) -> Iterator[subprocess.Popen[bytes]]:
    with running(tmp_path, CHILD) as process:
        yield process


@pytest.mark.long
def test_parent_reaps_orphans_and_forwards_signals(parent: subprocess.Popen[bytes], tmp_path: Path) -> None:
    def lines(event: str) -> dict[int, dict[str, Any]]:
        found = map(json.loads, (tmp_path / "out").read_text().splitlines())
        return {line["process"]: line for line in found if line["event"] == event}

    def hang_up() -> bool:
        parent.send_signal(signal.SIGHUP)
        return len(lines("hangup")) == 2

    wait_until(lambda: len(lines("start")) == 2, "the children", 60)
    for number, line in lines("start").items():
        assert (line["instance"], line["notifies"]) == (f"host-1#{number}", False)
        wait_until(lambda line=line: not Path(f"/proc/{line['orphan']}").exists(), "the orphan to be reaped")
    wait_until(hang_up, "SIGHUP", interval_s=0.2)
    parent.terminate()
    assert parent.wait(20) == 0


@pytest.mark.long
@pytest.mark.parametrize(
    ("codes", "expected"),
    [((-signal.SIGKILL, 1), 137), ((EXIT_REMOVED, 5), 5), ((EXIT_REMOVED, EXIT_REMOVED), 3)],
)
def test_parent_exits_with_the_code_of_its_first_member(tmp_path: Path, codes: tuple[int, int], expected: int) -> None:
    with running(tmp_path, FAILING_CHILD.format(codes=list(map(int, codes)))) as process:
        assert process.wait(60) == expected


@pytest.mark.long
def test_parent_exits_if_all_children_crash_after_their_start(tmp_path: Path) -> None:
    with running(tmp_path, CRASHING_CHILD) as process:
        assert process.wait(60) == 1


@pytest.mark.long
def test_child_without_a_cluster_does_not_end_the_start_while_its_sibling_catches_up(tmp_path: Path) -> None:
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.bind(str(tmp_path / "notify"))
        systemd.settimeout(60)
        with running(tmp_path, UNREADY_CHILD):
            while systemd.recv(4096) != b"STATUS=Not ready: process 1: catching up; process 2: no token":
                pass
            time.sleep(CLUSTER_DOWN_CHECKS * CHECK_S + 2)
            (tmp_path / "caught-up").touch()
            while b"READY=1" not in (message := systemd.recv(4096)):
                pass
            assert message == b"READY=1\nSTATUS=Waiting for the cluster: process 2: no token"


@pytest.mark.parametrize(
    ("server", "options"),
    [
        ("node", {"data": "a b", "zone": "eu/a", "memory_limit": "0", "plaintext": "true", "election_timeout": "1.5"}),
        ("router", {"http": "", "cors_origin": ["https://a.example", "*"], "trace_ratio": "0.00001"}),
    ],
)
def test_child_gets_exactly_the_settings_of_its_parent(server: str, options: dict[str, Any]) -> None:
    inherited = {f"HOLDFAST_{server.upper()}_READY": "127.0.0.1:1"}
    configuration = configure(server, options, inherited).with_values(ready=None)
    assert configure(server, {}, configuration.environment(inherited)).values == configuration.values
