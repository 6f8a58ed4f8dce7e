"""Fresh virtual environments outside the checkout, in which the package is installed as a user would install it."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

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
NOT_INHERITED = ("PYTHON", "PYTEST", "HOLDFAST_COMPILE", "MAKE")
PROGRAM = """
import asyncio, json, subprocess, sys
from pathlib import Path
import holdfast
import holdfast.sync
from holdfast.core import write_channel
from holdfast.protocol.installation import uncompiled_advice
from holdfast_router.dispatch import group
from holdfast_shard.machine import lock_table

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


class Fresh:
    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.bin = folder / "venv" / "bin"
        self.run(sys.executable, "-m", "venv", folder / "venv")

    def run(self, *command: str | Path, cwd: Path | None = None, **variables: str) -> str:
        environment = {name: value for name, value in os.environ.items() if not name.startswith(NOT_INHERITED)}
        environment["PIP_COMPILE"] = "false"  # Most of the installed modules are never imported.
        done = subprocess.run(
            [str(part) for part in command], cwd=cwd or self.folder, env={**environment, **variables},
            capture_output=True, text=True, timeout=1500, check=False,
        )  # fmt: skip
        assert done.returncode == 0, done.stdout[-6000:] + done.stderr[-3000:]
        return done.stdout

    def serve(self, **variables: str) -> str:
        """Run :data:`PROGRAM` against a cluster and return its output. Every call uses the same data directory."""
        (self.folder / "program.py").write_text(PROGRAM)
        up = ("up", "--nodes", "1", "--listen", "127.0.0.1:0", "--data", self.folder / "data")
        return self.run(self.bin / "holdfast", *up, "--", self.bin / "python", "program.py", **variables)

    def test(self, *tests: str, marks: str = "not long") -> None:
        """Run tests from the checkout against the package installed in this environment."""
        options = ("-q", "-m", marks, "-p", "no:cacheprovider")
        self.run(self.bin / "python", "-m", "pytest", *options, *tests, cwd=ROOT)
