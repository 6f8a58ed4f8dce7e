"""Fixtures: one cluster per test process, and agents that connect to it."""

from __future__ import annotations

import os
import socket
from collections.abc import Iterator
from pathlib import Path
from typing import Self

import pytest

from holdfast.cluster import LocalCluster, Shape
from tests.sdk.world import World
from tests.support.agent import AgentProcess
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


class RunningAgent(AgentProcess):
    def __init__(
        self, service: LocalCluster, path: Path, *arguments: str, program: str | None = None, **settings: str
    ) -> None:
        """Start the agent. With ``program`` it runs as a new executable instead of a preloaded fork
        (``tests.support.preloaded``), so that it can reload itself."""
        self.key = service.api_key
        self.environment = {**os.environ, **service.environment, **settings}
        self._clients: list[AgentClient] = []
        super().__init__(path, *arguments, executable=program, env=self.environment)
        self.start()
        assert f'"the agent listens", "level": "info", "path": "{path}"' in self.said()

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
