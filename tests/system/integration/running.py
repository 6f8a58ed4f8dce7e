"""Helpers that run the command line as a user does: in real processes, with a separate state directory."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import msgspec

from holdfast._transport.discovery import Credentials
from holdfast.cluster import LocalCluster
from tests.support.polling import wait_until

HOLDFAST = str(Path(sys.executable).with_name("holdfast"))


def holdfast(
    *arguments: str, environment: Mapping[str, str] | None = None, timeout_s: float = 45.0
) -> subprocess.CompletedProcess[str]:
    """Run one command to its end."""
    return subprocess.run(
        [HOLDFAST, *arguments],
        env=environment,
        capture_output=True,
        text=True,
        timeout=timeout_s,
        stdin=subprocess.DEVNULL,
        check=False,
    )


def environment_in(directory: Path) -> dict[str, str]:
    """Return the environment of a user who has no settings and whose state directory is ``directory``."""
    hidden = {"HOLDFAST_URL", "HOLDFAST_API_KEY"}
    kept = {name: value for name, value in os.environ.items() if name not in hidden}
    # A killed "up" cannot remove its temporary directory: it goes with the test's.
    return {**kept, "XDG_STATE_HOME": str(directory), "TMPDIR": str(directory)}


class Up:
    """``holdfast up`` in the background, on a port of its own."""

    def __init__(self, directory: Path, *arguments: str) -> None:
        self.environment = environment_in(directory)
        self.state = directory / "holdfast"
        self._output = directory / "up.out"
        with self._output.open("wb") as output:
            self.process = subprocess.Popen(
                [HOLDFAST, "up", "--listen", "127.0.0.1:0", *arguments],
                env=self.environment,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=subprocess.STDOUT,
                start_new_session=True,
            )

    def said(self) -> str:
        return self._output.read_text()

    def await_said(self, text: str) -> None:
        wait_until(lambda: text in self.said() or self.process.poll() is not None, repr(text), 40)
        assert text in self.said(), self.said()

    def await_ready(self) -> None:
        self.await_said("Ctrl-C stops it")

    def credentials(self) -> Credentials:
        (path,) = self.state.glob("*.json")
        return msgspec.json.decode(path.read_bytes(), type=Credentials)

    def directory(self) -> Path:
        """Return the servers' data directory, taken from the command line of one of them."""
        arguments = next(line for pid in self.server_pids() if "--data" in (line := _command_line(pid)))
        return Path(arguments[arguments.index("--data") + 1]).parent

    def server_pids(self) -> list[int]:
        children = Path(f"/proc/{self.process.pid}/task/{self.process.pid}/children").read_text().split()
        return [int(pid) for pid in children if any(word.startswith("holdfast_") for word in _command_line(int(pid)))]

    def close(self) -> None:
        if self.process.poll() is None:
            self.process.send_signal(signal.SIGTERM)
            try:
                self.process.wait(20)
            except subprocess.TimeoutExpired:
                self.process.kill()
                self.process.wait()


def _command_line(pid: int) -> list[str]:
    return Path(f"/proc/{pid}/cmdline").read_text().split("\0")


class Deployment:
    """Servers that are started individually and stopped when the test ends."""

    def __init__(self) -> None:
        self.servers: dict[str, subprocess.Popen[bytes]] = {}

    def start(self, name: str, *arguments: str) -> None:
        self.servers[name] = subprocess.Popen([HOLDFAST, *arguments], stdout=subprocess.PIPE, stderr=subprocess.DEVNULL)

    def address(self, name: str) -> str:
        """Wait until a server has a cluster, and return the address on which it listens."""
        server = self.servers[name]
        assert server.stdout is not None
        while (found := json.loads(server.stdout.readline()))["event"] == "waiting":
            pass
        assert found["pid"] == server.pid
        return str(found["address"])

    def run(self, name: str, *arguments: str) -> str:
        """Start a server and return the address on which it listens."""
        self.start(name, *arguments)
        return self.address(name)

    def stop(self) -> list[int]:
        """Send SIGTERM to all servers and return their exit codes."""
        for server in self.servers.values():
            server.send_signal(signal.SIGTERM)
        codes = []
        for server in self.servers.values():
            codes.append(server.wait(10))
            assert server.stdout is not None
            server.stdout.close()
        self.servers.clear()
        return codes


def formation(cluster: LocalCluster) -> dict[str, Any]:
    found: dict[str, Any] = json.loads(cluster.formation.read_text())
    return found
