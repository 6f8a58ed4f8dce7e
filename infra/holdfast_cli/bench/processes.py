"""Reads the CPU time and I/O counters of local processes from /proc."""

from __future__ import annotations

import os
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import msgspec

from holdfast.cluster import ClusterStatus

TICK_S = 1 / os.sysconf("SC_CLK_TCK")
"""The length of a clock tick, the unit in which the kernel reports CPU time."""


def server_is_local(pid: int) -> bool:
    """Return whether a process id that a server reported belongs to a Holdfast server on this machine."""
    try:
        return pid > 0 and b"holdfast_" in Path(f"/proc/{pid}/cmdline").read_bytes()
    except OSError:
        return False


def with_children(pids: Iterable[int]) -> list[int]:
    """Return the process ids together with those of their children, such as the recorders of nodes."""
    found = list(pids)
    for pid in found.copy():
        with suppress(OSError):
            found += map(int, Path(f"/proc/{pid}/task/{pid}/children").read_text().split())
    return found


def read_cpu_seconds(pids: Iterable[int]) -> float | None:
    """Return the total user and system CPU time of the processes, without children, or ``None`` if unavailable."""
    total = 0.0
    for pid in pids:
        try:
            fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
        except OSError:
            return None
        total += (int(fields[11]) + int(fields[12])) * TICK_S
    return total


@dataclass(frozen=True, slots=True)
class ComponentPids:
    """The process ids of each component, or ``None`` for a component that runs on another machine."""

    client: list[int]
    router: list[int] | None
    nodes: list[int] | None

    @classmethod
    def from_status(cls, status: ClusterStatus, clients: list[int]) -> ComponentPids:
        def if_local(pids: list[int]) -> list[int] | None:
            return pids if pids and all(map(server_is_local, pids)) else None

        nodes = if_local([node.pid for node in status.nodes if node.up])
        return cls(clients, if_local([status.router.pid]), nodes and with_children(nodes))

    @property
    def servers(self) -> list[int] | None:
        return None if self.router is None or self.nodes is None else self.router + self.nodes

    def cpu_seconds(self) -> list[float | None]:
        return [None if pids is None else read_cpu_seconds(pids) for pids in (self.client, self.router, self.nodes)]


class IoCounters(msgspec.Struct, frozen=True):
    """The read and write calls and the bytes written, for both sockets and files (``/proc/PID/io`` in proc(5))."""

    calls: int
    written_bytes: int

    def since(self, before: IoCounters) -> IoCounters:
        return IoCounters(self.calls - before.calls, self.written_bytes - before.written_bytes)


def read_io_counters(pids: Iterable[int]) -> IoCounters | None:
    """Return the total I/O of the processes, or ``None`` if unavailable. This requires permission to trace them."""
    calls = written_bytes = 0
    for pid in pids:
        try:
            lines = Path(f"/proc/{pid}/io").read_text().splitlines()
        except OSError:
            return None
        counters = {name: int(value) for name, _, value in (line.partition(":") for line in lines)}
        calls += counters["syscr"] + counters["syscw"]
        written_bytes += counters["wchar"]
    return IoCounters(calls, written_bytes)
