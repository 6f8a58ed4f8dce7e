"""A real ``holdfast agent`` that reaches the routers through its own proxy, so that it can be disconnected alone."""

from __future__ import annotations

import json
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Final, Self

from holdfast.cluster import ServerProcess
from loadtests.harness.relays import Relays

from .cluster import ChaosCluster
from .events import now

ANSWER_S: Final = 30.0
LISTENS: Final = "the agent listens"
NOT_RELOADED: Final = "not reloaded: the service does not answer"


class AgentFailed(Exception):
    """The agent exited unexpectedly or did not react to a signal in time."""


class Agent:
    """An agent process that runs inside a ``with`` block. Agents are numbered from 1.

    The methods block, and raise :class:`AgentFailed` on failure.
    """

    def __init__(self, number: int, cluster: ChaosCluster) -> None:
        self.number = number
        self._cluster = cluster
        self.routers = dict(enumerate(cluster.urls.removeprefix("holdfast://").split(","), 1))
        """The routers' addresses by their host number in ``links``, where the agent is the hub."""
        self.links = Relays(len(self.routers), self.routers)
        self.signalled_at = 0.0
        """The time just before the latest signal that ended the agent."""
        self.granted = self.granted_here = 0
        """The grant counts that the agent's processes reported shortly before they exited."""

    def __enter__(self) -> Self:
        # The path of a socket must be short.
        self._socket = Path(tempfile.mkdtemp(prefix="holdfast-", dir="/tmp")) / "agent.sock"
        self.url = f"holdfast+unix://{self._socket}"
        self.links.make()
        routers = "holdfast://" + ",".join(map(self.links.reach, self.routers))
        arguments = ["tests.chaos.command", "agent", "--listen", str(self._socket), "--url", routers]
        log = self._cluster.directory / "logs" / f"agent-{self.number}.log"
        log.touch()
        self.process = ServerProcess(f"agent {self.number}", arguments, log, self._cluster.guardian)
        try:
            self.start()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *error: object) -> None:
        self.process.kill()
        self.links.unmake()
        shutil.rmtree(self._socket.parent)

    def start(self) -> None:
        since = self.process.log.stat().st_size
        self.process.start()
        self._await_one_of(since, LISTENS)

    def reload(self) -> bool:
        """Reload the agent. Return False if it kept running unchanged because of a fault in the service."""
        since = self.process.log.stat().st_size
        self.process.signal(signal.SIGHUP)
        return self._await_one_of(since, LISTENS, NOT_RELOADED) == LISTENS

    def end(self, number: signal.Signals) -> None:
        self._count()
        self.signalled_at = now()
        self.process.signal(number)
        code = self.process.wait(time.monotonic() + ANSWER_S)
        if code != (-number if number == signal.SIGKILL else 0):
            raise self._failed(f"has exit code {code} after {number.name}")

    def _count(self) -> None:
        words = [str(Path(sys.executable).with_name("holdfast")), "agent", "status", "--json"]
        said = subprocess.run([*words, "--listen", str(self._socket)], capture_output=True, text=True, check=False)
        if said.returncode:
            raise self._failed(f"does not tell its status: {said.stderr}")
        for key in json.loads(said.stdout)["keys"]:
            self.granted += key["granted"]
            self.granted_here += key["granted_here"]

    def _await_one_of(self, since: int, *texts: str) -> str:
        """Wait until one of ``texts`` appears in the agent's log after byte offset ``since``, and return it."""
        deadline = time.monotonic() + ANSWER_S
        while self.process.running() and time.monotonic() < deadline:
            said = self.process.log.read_bytes()[since:]
            for text in texts:
                if text.encode() in said:
                    return text
            time.sleep(0.02)
        raise self._failed("does not listen")

    def _failed(self, what: str) -> AgentFailed:
        return AgentFailed(f"{self.process.name} {what}{self.process.log_tail()}")
