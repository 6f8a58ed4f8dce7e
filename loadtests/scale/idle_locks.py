"""Measure an agent's memory with many idle locks, and whether it still grants them after a reload."""

from __future__ import annotations

import os
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import msgspec
import psutil

import holdfast.sync
from holdfast.cluster import LocalCluster
from holdfast_common.protocol.limits import DELEGATED_TTL_MS_MAX
from holdfast_common.protocol.messages import Msg
from holdfast_common.protocol.stream import Splitter, open_socket, pack
from loadtests.harness.local_agent import local_agent

from .holders import HoldersFailed

THREADS = 16
TIMEOUT_S = 30.0
_PASSED = "HOLDFAST_AGENT_PASSED"
"""The environment variable that shows that an agent was started by a reload."""


class IdleLocks(msgspec.Struct, frozen=True):
    """The results of the measurement.

    Attributes:
        empty_mb: The agent's resident memory after it has granted one lock.
        full_mb: The same with ``idle`` idle locks.
        reloaded_mb: The same after a reload.
        granted_here: The locks that the agent granted by itself when each name was used once more after the reload.
    """

    idle: int
    empty_mb: float
    full_mb: float
    reloaded_mb: float
    granted_here: int


def agent_counts(url: str) -> dict[str, Any]:
    """Return the agent's status for its only API key."""
    return agent_keys(url)[0]


def agent_keys(url: str) -> list[dict[str, Any]]:
    """Return the agent's status for each API key."""
    splitter = Splitter()
    with open_socket(url.partition("://")[2], 0, TIMEOUT_S) as stream:
        stream.sendall(pack(Msg.STATUS, 0, 1, b""))
        while data := stream.recv(1 << 16):
            for _, _, _, body in splitter.feed(data):
                return list(msgspec.msgpack.decode(body or b"")["keys"])
    raise HoldersFailed("the agent did not report its status")


def _use(client: holdfast.sync.Client, count: int) -> None:
    def use(first: int) -> None:
        for number in range(first, count, THREADS):
            client.lock(f"reused/{number}", ttl=DELEGATED_TTL_MS_MAX / 1000).acquire().release()

    with ThreadPoolExecutor(THREADS) as pool:
        list(pool.map(use, range(THREADS)))


def _reload(process: psutil.Process) -> None:
    os.kill(process.pid, signal.SIGHUP)
    deadline = time.monotonic() + TIMEOUT_S
    while _PASSED not in process.environ():
        if time.monotonic() > deadline:
            raise HoldersFailed("the agent did not reload")
        time.sleep(0.02)


def _memory_mb(process: psutil.Process) -> float:
    return round(float(process.memory_info().rss) / 1e6, 1)


def idle_locks(cluster: LocalCluster, count: int) -> IdleLocks:
    """Run the measurement with a new agent."""
    with local_agent(cluster) as (agent, url), holdfast.sync.connect(url, cluster.api_key) as client:
        process = psutil.Process(agent.pid)
        client.lock("first").acquire().release()
        empty_mb = _memory_mb(process)
        for _ in range(2):  # The agent keeps a lock from its second use.
            _use(client, count)
        full_mb, before = _memory_mb(process), agent_counts(url)
        _reload(process)
        agent_counts(url)  # This waits for the new run.
        _use(client, count)
        granted_here = agent_counts(url)["granted_here"] - before["granted_here"]
        return IdleLocks(before["idle"], empty_mb, full_mb, _memory_mb(process), granted_here)
