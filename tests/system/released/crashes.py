"""Run a cluster of three nodes whose servers start and die one by one, for recording and opening crashed clusters."""

from __future__ import annotations

import asyncio
import json
import os
import signal
import subprocess
from contextlib import closing, suppress
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from typing import Any

import holdfast
import holdfast.admin
from holdfast.cluster.status import GroupStatus, fetch_status
from holdfast_common.protocol.admin.cluster import ClusterInfo
from tests.support.polling import wait_until
from tests.support.ports import free_addresses

from ..integration.running import HOLDFAST
from .samples import WITH_SLOT_MOVES, WITH_STRAGGLERS, unpack

CRASHES = Path(__file__).with_name("crashes")
NODES = (1, 2, 3)
MOVE_STEPS = ("paused", "exported", "imported")
"""The steps of a slot move after which a cluster was killed. Each is also the name of that cluster's folder."""
FOLLOWING = "following"
"""The folder of a cluster that was killed between the export and the import of a straggler, from 0.13.0 on."""
BACKED_UP = ("exported", FOLLOWING)
"""The folders from which their own release has taken a backup."""
MOVE_CRASHES = (
    *((version, step) for version in WITH_SLOT_MOVES for step in MOVE_STEPS),
    *((version, FOLLOWING) for version in WITH_STRAGGLERS),
)
"""The version and the folder of each cluster that was killed during a move."""
HOUR_MS = 3_600_000
GATE_TOKEN = 7
TAIL_NAMES = [f"tail/{number:02}" for number in range(12)]
"""The names whose acquires were in flight when the cluster ``tails`` was killed."""


def unpack_crashes(version: str, directory: Path) -> dict[str, Any]:
    """Unpack the crashed clusters of a release, and return what they must contain."""
    unpack(CRASHES / f"{version}.tar.xz", directory)
    expected: dict[str, Any] = json.loads((directory / "expected.json").read_text())
    return expected


async def gates_of(url: str, key: str, names: list[str]) -> list[list[int]]:
    """Return the values of each name's marks."""
    async with holdfast.connect(url, key, timeout=60) as client:
        return [[mark.value for mark in info.marks] for info in await asyncio.gather(*map(client.get, names))]


class Cluster:
    """The servers of the directories in ``data``. ``keys`` has the API keys of the operator and the tenant ``shop``."""

    def __init__(self, data: Path, keys: dict[str, str]) -> None:
        self.data, self.keys = data, keys
        self.running: dict[int | str, subprocess.Popen[bytes]] = {}
        self._address, self._http_address = free_addresses(2)
        self.url = f"holdfast://{self._address}"

    def start_nodes(self, *nodes: int, options: tuple[str, ...] = ()) -> None:
        for node in nodes:
            self._start(node, "node", "run", "--data", self.data / f"node-{node}", *options)

    def start_router(self) -> None:
        addresses = ("--listen", self._address, "--http", self._http_address, "--grpc", "")
        self._start("router", "router", "--formation", self.data / "formation.json", *addresses)

    def _start(self, name: int | str, *arguments: str | Path) -> None:
        self.running[name] = subprocess.Popen([HOLDFAST, *arguments], start_new_session=True)

    def kill(self, *names: int | str) -> None:
        """Kill these servers with their child processes."""
        for name in names:
            with suppress(ProcessLookupError):
                os.killpg(self.running[name].pid, signal.SIGKILL)
        for name in names:
            self.running.pop(name).wait()

    def close(self) -> None:
        self.kill(*self.running)

    def replicas(self) -> list[tuple[int, GroupStatus]]:
        """Return each replica that the router reaches, with its node."""
        try:
            status = fetch_status(self.url, self.keys["operator"])
        except holdfast.errors.Unavailable:
            return []
        return [(node.node, group) for node in status.nodes for group in node.groups]

    def wait_for_equal_digests(self, groups: int) -> list[tuple[int, GroupStatus]]:
        """Wait until all nodes have the same state in this many groups, including the meta group."""

        def equal_replicas() -> list[tuple[int, GroupStatus]]:
            replicas = self.replicas()
            states = {(each.group, each.digest) for _, each in replicas}
            leaders = sum(each.role == "leader" and each.ready for _, each in replicas)
            return replicas if (len(replicas), len(states), leaders) == (len(NODES) * groups, groups, groups) else []

        return wait_until(equal_replicas, "the replicas to have equal digests", 90, interval_s=0.2)

    async def settled(self) -> ClusterInfo:
        async with holdfast.admin.connect(self.url, self.keys["operator"], timeout=60) as admin:
            return await admin.wait_until_settled(timeout=180)

    def post_once(self, path: str, **body: object) -> tuple[int, Any] | None:
        """Return the HTTP status and the body of the response, or None if the cluster is unavailable."""
        headers = {"Authorization": f"Bearer {self.keys['shop']}", "Content-Type": "application/json"}
        with closing(HTTPConnection(self._http_address, timeout=30)) as connection, suppress(OSError, HTTPException):
            connection.request("POST", path, json.dumps(body), headers)
            response = connection.getresponse()
            if response.status not in (429, 503, 504):
                return response.status, json.load(response)
        return None

    def post(self, path: str, *, status: int = 200, **body: object) -> Any:
        """Repeat a request while the cluster is unavailable. Check the response's status, and return its body."""
        found, result = wait_until(lambda: self.post_once(path, **body), f"a response to {path}", 90, interval_s=0.2)
        assert found == status, (body, result)
        return result

    def read_gates(self, names: list[str]) -> list[list[int]]:
        return asyncio.run(gates_of(self.url, self.keys["shop"], names))
