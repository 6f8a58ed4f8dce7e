"""Fixtures: one cluster per test process, and agents that connect to it."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Self

import pytest

from holdfast.cluster import LocalCluster, Shape
from tests.sdk.world import World
from tests.support.polling import wait_until
from tests.system.integration.running import HOLDFAST

from .client import AgentClient
from .machine import Machine


@pytest.fixture(scope="package")
def service() -> Iterator[LocalCluster]:
    with LocalCluster(shape=Shape(1, 2, 1)) as cluster:
        yield cluster


def answers(path: Path) -> bool:
    """Return whether a process is listening on the socket."""
    with socket.socket(socket.AF_UNIX) as stream:
        return stream.connect_ex(str(path)) == 0


class RunningAgent:
    def __init__(
        self, service: LocalCluster, path: Path, *arguments: str, program: str | None = None, **settings: str
    ) -> None:
        """Start the agent. With ``program`` it runs as a new executable instead of a preloaded fork
        (``tests.support.preloaded``), so that it can reload itself."""
        self.path = path
        self.key = service.api_key
        self.environment = {**os.environ, **service.environment, **settings}
        self._arguments = arguments
        self._program = program
        self._clients: list[AgentClient] = []
        self._starts = 0
        self._output = path.with_name("agent.log")
        self.start()

    def start(self) -> None:
        with self._output.open("ab") as output:
            self.process = subprocess.Popen(
                [HOLDFAST, "agent", "--listen", str(self.path), *self._arguments],
                executable=self._program, env=self.environment, stderr=output,
            )  # fmt: skip
        self._await_start()

    def said(self) -> str:
        return self._output.read_text()

    def _await_start(self) -> None:
        """Wait until the agent has logged one more start."""
        self._starts += 1
        said = f'"the agent listens", "level": "info", "path": "{self.path}"'
        wait_until(lambda: self.said().count(said) == self._starts or self.process.poll() is not None, "an agent")
        assert self.process.poll() is None, self.said()

    def reload(self, meanwhile: Callable[[], object] | None = None) -> None:
        """Reload the agent, calling ``meanwhile`` repeatedly until the reload has finished."""
        self.process.send_signal(signal.SIGHUP)
        while meanwhile is not None and self.said().count('"the agent listens"') == self._starts:
            meanwhile()
        self._await_start()

    def client(self, identity: str = "", key: str | None = None) -> AgentClient:
        client = AgentClient(self.path, self.key if key is None else key, identity)
        self._clients.append(client)
        return client

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        for client in self._clients:
            client.close()
        if self.process.poll() is None:
            assert self.stop() == 0

    def stop(self, number: int = signal.SIGTERM) -> int:
        self.process.send_signal(number)
        return self.process.wait(20)


@pytest.fixture
def agent(service: LocalCluster, tmp_path: Path) -> Iterator[RunningAgent]:
    with RunningAgent(service, tmp_path / "agent.sock") as running:
        yield running


@pytest.fixture
def agent_that_reloads(service: LocalCluster, tmp_path: Path) -> Iterator[RunningAgent]:
    with RunningAgent(service, tmp_path / "agent.sock", program=HOLDFAST) as running:
        yield running


@pytest.fixture
def machine() -> Machine:
    return Machine(World())
