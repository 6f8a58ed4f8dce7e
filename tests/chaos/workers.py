"""Starts, kills, pauses, replaces and shuts down the client processes of a run."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum
from itertools import count
from pathlib import Path
from typing import Final

import psutil

from holdfast.cluster import Guardian, ServerProcess

from .agents import Agent
from .events import EventFile, Killed, now

CONNECT_S: Final = 30.0
_WORKER: Final = "tests.chaos.worker"


class Kind(StrEnum):
    """The way in which a client process reaches the service."""

    ASYNCIO = "asyncio SDK"
    BLOCKING = "blocking SDK"
    AGENT = "agent"
    FRONTS = "no SDK"


@dataclass(frozen=True, slots=True)
class Family:
    """The processes of :mod:`.forker`. ``held`` is the parent's lock, and ``child`` is the child that makes calls."""

    parent: ServerProcess
    held: str
    child: psutil.Process


class Workers:
    """The client processes, in slots numbered from 0. Their histories and logs go to ``directory``. All methods
    block."""

    def __init__(
        self,
        directory: Path,
        guardian: Guardian,
        url: str,
        api_key: str,
        seed: str,
        callers: int,
        agents: Sequence[Agent],
        fronts: Mapping[str, str],
    ) -> None:
        self.directory = directory
        self.store = directory / "sets.sqlite"
        self._guardian = guardian
        self.agents = agents
        self.write = EventFile(directory / "worker-faults.jsonl")
        self._url = url
        self._api_key = api_key
        self._fronts = fronts
        """The environment variables with the addresses of HTTP, gRPC and the Redis protocol."""
        self._ways: list[tuple[Kind, str, int, str]] = []
        """The kind and the URL of each slot, the number of its agent or 0, and its module."""
        self.kinds: dict[str, Kind] = {}
        """The kind of every process that was started, by the name that it has in the history."""
        self._seed = seed
        self._callers = callers
        self._numbers = count(1)
        self.running: list[ServerProcess] = []
        self._fallen: list[str] = []

    def start(self, workers: int) -> None:
        """Start ``workers`` processes without an agent, one without the SDK, and two for each agent.

        The last of the former uses ``holdfast.sync``. One of each agent's two processes falls back to the routers
        while its agent is down.
        """
        self._ways = [(Kind.ASYNCIO, self._url, 0, _WORKER)] * (workers - 1)
        self._ways += [(Kind.BLOCKING, self._url, 0, _WORKER), (Kind.FRONTS, self._url, 0, "tests.chaos.front_worker")]
        for agent in self.agents:
            self._ways += [(Kind.AGENT, url, agent.number, _WORKER) for url in (agent.url, f"{agent.url},{self._url}")]
        self.running = [self._spawn(*way) for way in self._ways]
        self._await(self.running)

    def kill(self, slot: int) -> None:
        worker = self.running[slot]
        if not worker.running():
            self._fallen.append(f"{worker.name} ended by itself with code {worker.exit_code()}{worker.log_tail()}")
        self._note_kill(worker)
        worker.kill()

    def _note_kill(self, worker: ServerProcess) -> None:
        self.write(Killed(worker.name.removeprefix("worker "), now()))

    def start_family(self, agent: Agent) -> Family:
        parent = self._spawn(Kind.AGENT, agent.url, agent.number, "tests.chaos.forker")
        said = parent.await_listening(time.monotonic() + 2 * CONNECT_S)
        return Family(parent, said["held"], psutil.Process(said["child"]))

    def kill_family(self, family: Family) -> None:
        """Kill the family's remaining processes. The calls in its history are those of the child."""
        parent = family.parent
        if not family.child.is_running() or family.child.status() == psutil.STATUS_ZOMBIE:
            self._fallen.append(f"the child of {parent.name} ended by itself{parent.log_tail()}")
        self._note_kill(parent)
        os.killpg(parent.pid, signal.SIGKILL)
        parent.kill()

    def replace(self, slot: int) -> None:
        """Start a new process, with its own history, in the slot of a killed one."""
        self.running[slot] = self._spawn(*self._ways[slot])
        self._await([self.running[slot]])

    def signal(self, slot: int, number: int) -> None:
        self.running[slot].signal(number)

    def finish(self, timeout_s: float) -> list[str]:
        """Shut down all processes. Return an error message for each one that does not exit cleanly or had already
        exited."""
        for worker in self.running:
            worker.signal(signal.SIGCONT)
            worker.signal(signal.SIGTERM)
        deadline = time.monotonic() + timeout_s
        wrong = self._fallen
        for worker in self.running:
            code = worker.wait(deadline)
            if code != 0:
                what = f"did not end within {timeout_s:.0f} s" if code is None else f"ended with code {code}"
                wrong.append(f"{worker.name} {what}{worker.log_tail()}")
            worker.kill()
        return wrong

    def histories(self) -> list[Path]:
        return sorted(self.directory.glob("worker-*.jsonl"))

    def _spawn(self, kind: Kind, url: str, agent: int, module: str) -> ServerProcess:
        number = next(self._numbers)
        self.kinds[str(number)] = kind
        history = self.directory / f"worker-{number}.jsonl"
        arguments = [module, "--number", str(number), "--seed", self._seed]
        arguments += ["--callers", str(self._callers), "--history", str(history), "--store", str(self.store)]
        arguments += ["--agent", str(agent), "--agents", str(len(self.agents)), "--routers", self._url]
        arguments += ["--blocking"] if kind in (Kind.BLOCKING, Kind.AGENT) else []
        environment = ["env", f"HOLDFAST_URL={url}", f"HOLDFAST_API_KEY={self._api_key}"]
        environment += [f"{name}={value}" for name, value in self._fronts.items()]
        log = self.directory / f"worker-{number}.log"
        worker = ServerProcess(f"worker {number}", arguments, log, self._guardian, environment)
        worker.start()
        return worker

    @staticmethod
    def _await(workers: list[ServerProcess]) -> None:
        deadline = time.monotonic() + CONNECT_S
        for worker in workers:
            worker.await_listening(deadline)
