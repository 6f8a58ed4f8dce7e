"""Fresh virtual environments outside the checkout, in which the package is installed as a user would install it."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

from tests.support.environment import shell_proxies

ROOT = Path(__file__).parents[3]
TESTING = (
    "httpx",
    "hypothesis",
    "jsonschema-rs",
    "prometheus-client",
    "psutil",
    "pytest",
    "pytest-asyncio",
    "pytest-timeout",
    "trustme",
)
"""The packages that the tests need in a fresh environment."""
TIMEOUT_S = 3600
"""The time limit of a command or a test. On a slow, busy machine, compiling alone takes 20 minutes."""
NOT_INHERITED = ("PYTHON", "PYTEST", "HOLDFAST_COMPILE", "MAKE")
PROGRAM = """
import asyncio, json, subprocess, sys
from pathlib import Path
import holdfast
import holdfast.sync
from holdfast.core import write_channel
from holdfast_common.protocol.installation import uncompiled_advice
from holdfast_router.dispatch import group
from holdfast_shard.machine.table import lock_table

async def main():
    async with holdfast.connect() as client, client.lock("elsewhere") as lock:
        return lock.token

first = asyncio.run(main())
with holdfast.sync.connect() as client, client.lock("elsewhere") as lock:
    assert lock.token > first
status = subprocess.run([Path(sys.executable).with_name("holdfast"), "status", "--json"], stdout=subprocess.PIPE)
files = [write_channel.__file__, group.__file__, lock_table.__file__]
compiled = json.loads(status.stdout)["nodes"][0]["compiled"]
print(json.dumps({"files": files, "compiled": compiled, "advice": uncompiled_advice()}))
"""
"""A program that acquires a lock with both SDKs and reports which module files are loaded."""


def python_3_11() -> str:
    is_oldest = sys.version_info[:2] == (3, 11)
    return "" if is_oldest else "old packages have wheels only for Python 3.11: make clean elsewhere PYTHON=python3.11"


def run(*command: str | Path, cwd: Path, **variables: str) -> str:
    """Run a command without the settings of this test run, and return its output. It must succeed."""
    environment = {name: value for name, value in os.environ.items() if not name.startswith(NOT_INHERITED)}
    environment["PIP_COMPILE"] = "false"  # Most of the installed modules are never imported.
    done = subprocess.run(
        [str(part) for part in command], cwd=cwd, env={**environment, **shell_proxies(), **variables},
        capture_output=True, text=True, timeout=TIMEOUT_S, check=False,
    )  # fmt: skip
    assert done.returncode == 0, done.stdout[-6000:] + done.stderr[-3000:]
    return done.stdout


class Fresh:
    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.bin = folder / "venv" / "bin"
        self.run(sys.executable, "-m", "venv", folder / "venv")

    def run(self, *command: str | Path, **variables: str) -> str:
        return run(*command, cwd=self.folder, **variables)

    def in_cluster(self, *command: str | Path, servers: Path | None = None, **variables: str) -> str:
        """Run a command against a cluster and return its output. Every call uses the same data directory.

        ``servers`` is the ``bin`` folder of the environment that runs the cluster, by default this one.
        """
        servers = servers or self.bin
        # pip has written no bytecode. Compiling it would use up the time that 'holdfast up' gives a server to start.
        self.run(servers / "python", "-c", "import holdfast_router.__main__, holdfast_shard.__main__", **variables)
        up = ("up", "--nodes", "1", "--listen", "127.0.0.1:0", "--data", self.folder / "data")
        return self.run(servers / "holdfast", *up, "--", *command, **variables)

    def serve(self, **variables: str) -> dict[str, Any]:
        """Run :data:`PROGRAM` with no other programs on PATH, check which files it loads, and return its report."""
        (self.folder / "program.py").write_text(PROGRAM)
        report = json.loads(self.in_cluster("python", "program.py", PATH=str(self.bin), **variables))
        for file in map(Path, report["files"]):
            assert file.is_relative_to(self.folder)
            assert file.suffix == (".so" if report["compiled"] else ".py")
        return report

    def test(self, *tests: str, marks: str = "not long") -> None:
        """Run tests from the checkout against the package installed in this environment."""
        options = ("-q", "-m", marks, "-p", "no:cacheprovider")
        run(self.bin / "python", "-m", "pytest", *options, *tests, cwd=ROOT)
