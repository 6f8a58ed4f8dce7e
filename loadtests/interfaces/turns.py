"""Measure one load on one or more services, which take short turns.

A measurement consists of turns in which each caller completes about eight cycles or more. The callers finish their last
cycle, so that the CPU time and the log entries belong to exactly the cycles that are counted.
"""

from __future__ import annotations

import contextlib
import select
import statistics
import struct
import subprocess
import time
from collections.abc import Iterator, Sequence

import msgspec

from holdfast_cli.bench.report import quantiles
from loadtests.compare import lean_client
from loadtests.harness.cpu import CpuMeter
from loadtests.harness.workers import RunFailed

from .loads import Load
from .services import Service

WARM_UP_S = 0.15
TURN_S_MIN = 0.05
CYCLES_PER_TURN = 8
"""The cycles that each caller should complete in a turn, so that its start and its end hardly change the batches."""
PAUSES_PER_TURN = 1.5
"""The length of a turn of callers that pause, in which each of them gets past its first pause."""


class Sample(msgspec.Struct, frozen=True):
    """One measurement of a load. CPU times and log entries are per operation."""

    per_s: float
    p99_ms: float
    router_us: float
    servers_us: float
    client_us: float
    entries: float | None


class Callers:
    """The callers of one load on one service, in a process of the lean client."""

    def __init__(self, service: Service, process: subprocess.Popen[bytes]) -> None:
        self.service = service
        self.process = process
        self.last_turn_s = 0.0

    def turn(self, seconds: float) -> list[float]:
        """Run the callers until each has finished the cycle that it is in after ``seconds``. Return the cycle times."""
        assert self.process.stdin is not None
        assert self.process.stdout is not None
        began = time.monotonic()
        try:
            self.process.stdin.write(lean_client.START)
            self.process.stdin.flush()
            time.sleep(seconds)
            self.process.stdin.write(b"0 inf\n")
            self.process.stdin.flush()
            # Decoding the results takes longer for a faster service, so it must not count. The client has a deadline.
            select.select([self.process.stdout], [], [])
            self.last_turn_s = time.monotonic() - began
            return lean_client.read_turn(self.process.stdout).cycles
        except (BrokenPipeError, struct.error):
            raise RunFailed("the lean client has failed; see above") from None


class Measurement:
    """The turns of some callers. CPU time also counts between turns, because followers postpone some of their work."""

    def __init__(self, callers: Callers) -> None:
        self._callers, self._service = callers, callers.service
        self._first_entry = self._service.log_entries()
        self._meters = [CpuMeter(pids) for pids in (self._service.routers, self._service.nodes, [callers.process.pid])]
        self._cycles_s: list[float] = []
        self._seconds = 0.0

    def take_turn(self, seconds: float) -> None:
        self._cycles_s += self._callers.turn(seconds)
        self._seconds += self._callers.last_turn_s

    def result(self, locks_per_cycle: int) -> Sample:
        count = locks_per_cycle * len(self._cycles_s)
        router_us, nodes_us, client_us = (1e6 * meter.seconds() / count for meter in self._meters)
        first, last = self._first_entry, self._service.log_entries()
        entries = None if first is None or last is None else (last - first) / count
        latency = quantiles(sorted(self._cycles_s))
        assert latency is not None, "every caller completes a cycle in each turn"
        return Sample(count / self._seconds, latency.p99, router_us, router_us + nodes_us, client_us, entries)


@contextlib.contextmanager
def connected(load: Load, service: Service) -> Iterator[Callers]:
    protocol, connections = load.interface.protocol, 1 if load.interface.shared else load.callers
    command = lean_client.command(service.program, protocol, service.addresses(protocol), load.callers, connections)
    command += [f"-operation={load.operation}", f"-pause={load.pause_s}s", f"-hold={load.interface.hold_s}s"]
    process = subprocess.Popen(command, env=service.environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    try:
        assert process.stdout is not None
        if not process.stdout.readline():
            raise RunFailed("the lean client has failed; see above")
        yield Callers(service, process)
    finally:
        process.kill()
        process.communicate()


def measure(load: Load, services: Sequence[Service], seconds: float, *, in_one_turn: bool = False) -> list[Sample]:
    """Measure each service for about ``seconds``, in the order A B B A, so that drift favours none.

    Raises :class:`RunFailed` if a call fails.
    """
    with contextlib.ExitStack() as stack:
        sides = [stack.enter_context(connected(load, service)) for service in services]
        cycle_s = max(statistics.median(side.turn(min(WARM_UP_S + load.pause_s, seconds))) for side in sides)
        turn_s = max(TURN_S_MIN, CYCLES_PER_TURN * cycle_s, PAUSES_PER_TURN * load.pause_s)
        count = 1 if in_one_turn else max(1, round(seconds / turn_s))
        measurements = [Measurement(side) for side in sides]
        for number in range(count):
            for measurement in reversed(measurements) if number % 2 else measurements:
                measurement.take_turn(seconds / count)
        return [measurement.result(load.interface.locks) for measurement in measurements]
