"""The parent of several processes, with children that do next to nothing."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from holdfast_common.servers.settings import configure
from tests.support.polling import wait_until

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="processes needs Linux")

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


@pytest.fixture
def parent(tmp_path: Path) -> Iterator[subprocess.Popen[bytes]]:
    (tmp_path / "child.py").write_text(CHILD)
    variables = {"OTEL_RESOURCE_ATTRIBUTES": "service.instance.id=host-1", "NOTIFY_SOCKET": str(tmp_path / "notify")}
    with (
        (tmp_path / "out").open("w") as out,
        subprocess.Popen(
            [sys.executable, "-c", PARENT], cwd=tmp_path, stdout=out, env=os.environ | variables
        ) as process,
    ):
        yield process
        process.kill()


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
