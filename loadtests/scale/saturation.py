"""Measure the operations per second that one agent carries when it has a core of its own.

The callers speak the agent protocol on plain sockets, because SDKs would saturate the other cores first. Each has
its own connection, and waits for every response.
"""

from __future__ import annotations

import itertools
import os
import select
import socket
import time
from collections.abc import Generator, Mapping
from contextlib import ExitStack
from random import Random

import msgspec
from rich.table import Table

from holdfast.cluster import LocalCluster
from holdfast_common.protocol.agent import Acquire, AgentMsg, Release, decode_held
from holdfast_common.protocol.frames import encode
from holdfast_common.protocol.limits import PROTOCOL_VERSION
from holdfast_common.protocol.messages import Hello, Msg, Role
from holdfast_common.protocol.stream import HEADER_BYTES, open_socket, pack
from loadtests.harness.cpu import CpuMeter, pinned, with_children
from loadtests.harness.local_agent import local_agent
from loadtests.harness.tables import columns_with_spans, numbers, table_of
from loadtests.harness.workers import RunFailed
from loadtests.locust.fleet_mix import MIX, NAMES

LOADS: dict[str, Mapping[str, float]] = {
    "cached polls": {"poll": 1},
    "reused locks": {"reused": 1},
    "new names": {"new": 1},
    "fleet mix": MIX,
}
TTL_MS = 30_000
TIMEOUT_S = 30
KIND_OFFSET = 4
"""The position of the kind in a message's header."""

Caller = Generator[bytes, bytes, None]
"""A generator that yields each request and receives the body of its response."""


class Saturation(msgspec.Struct, frozen=True):
    """The samples of each load: the operations per second, and the cores of the agent, the router and the nodes."""

    processes: int
    loads: dict[str, list[tuple[float, list[float]]]]

    @property
    def table(self) -> Table:
        table = table_of(f"One saturated agent with {self.processes} callers", ["load"])
        numbers(table, ["operations/s", "cores of the agent", "CPU µs: agent", "router", "nodes"])
        for load, samples in self.loads.items():
            rows = [(rate, cores[0], *(1e6 * each / rate for each in cores)) for rate, cores in samples]
            table.add_row(load, *columns_with_spans(rows, (0, 2, 1, 1, 1)))
        return table


def _caller(api_key: str, own: str, mix: Mapping[str, float]) -> Caller:
    """Follow the mix. There is no other agent to contend with, so every lock that is not reused has a new name."""
    steps = Random(own).choices([*mix], [*mix.values()], k=1000)
    polls = itertools.cycle(pack(AgentMsg.GET, 0, 1, encode(f"polled/{each}")) for each in range(NAMES["polled"]))
    yield pack(Msg.HELLO, 0, 1, encode(Hello(PROTOCOL_VERSION, Role.PROCESS, key=api_key, identity=own)))
    for number, step in enumerate(itertools.cycle(steps)):
        if step == "poll":
            yield next(polls)
        else:
            name = f"{own}/{step}/{number % NAMES[step] if step == 'reused' else number}"
            held = yield pack(AgentMsg.ACQUIRE, 0, 1, encode(Acquire(number, name, TTL_MS, 0)))
            yield pack(AgentMsg.RELEASE, 0, 1, encode(Release(name, decode_held(held).token)))


def _rate(callers: Mapping[int, tuple[socket.socket, Caller]], seconds: float) -> float:
    """Answer each response with the caller's next request, and return the responses per second."""
    poll, refused = select.poll(), int(Msg.REFUSED)
    for descriptor in callers:
        poll.register(descriptor, select.POLLIN)
    done, started_s = 0, time.monotonic()
    while (took_s := time.monotonic() - started_s) < seconds:
        if not (ready := poll.poll(1000 * TIMEOUT_S)):
            raise RunFailed(f"the agent did not respond within {TIMEOUT_S} s")
        for descriptor, _ in ready:
            stream, caller = callers[descriptor]
            response = stream.recv(4096)  # A Unix socket does not split so short a message.
            if not response or response[KIND_OFFSET] == refused:
                raise RunFailed(f"the agent must serve every request, got {response!r}")
            stream.send(caller.send(response[HEADER_BYTES:]))
        done += len(ready)
    return done / took_s


def saturation(cluster: LocalCluster, processes: int, seconds: float, repetitions: int) -> Saturation:
    """Run each load against a new agent, after a warm-up of one sample's length."""
    usual, loads = os.sched_getaffinity(0), {load: [] for load in LOADS}
    own, nodes = {min(usual)}, with_children(node.pid for node in cluster.nodes.values())
    others = dict.fromkeys([os.getpid(), cluster.router.pid, *nodes], usual - own or own)
    for load, mix in LOADS.items():
        with local_agent(cluster) as (agent, url), pinned(others | {agent.pid: own}, usual), ExitStack() as stack:
            callers = {}
            for number in range(processes):
                stream = stack.enter_context(open_socket(url.partition("://")[2], 0, TIMEOUT_S))
                caller = _caller(cluster.api_key, f"{agent.pid}-{number}", mix)
                stream.sendall(next(caller))
                stream.setblocking(False)
                callers[stream.fileno()] = stream, caller
            _rate(callers, seconds)
            for _ in range(repetitions):
                meters = [CpuMeter(pids) for pids in ([agent.pid], [cluster.router.pid], nodes)]
                loads[load].append((_rate(callers, seconds), [meter.cores() for meter in meters]))
    return Saturation(processes, loads)
