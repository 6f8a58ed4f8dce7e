"""Generates the steady load. It is an open load: a slow response delays no later call."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import os
import random
import signal
import ssl
import time
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from typing import TypeVar

from .cases import Case, Interface
from .lines import TIMEOUT_S, AgentLine, HttpLine, Line, RedisLine, SdkLine, Tally

CONNECTIONS = 48
HAND_OVERS_PER_S = 2
"""The rate of hand-overs in each group through each router. A router remembers waiters for a second."""
HAND_OVERS_MAX = 0.01
"""The most hand-overs per operation. At a rate at which this applies, a router delays no writes anyway."""
LOOP_RESOLUTION_S = 0.001
PAUSE_S = 0.015
"""The time for which a burst pauses the leader. It is below that from which a node counts as slow."""
_LineT = TypeVar("_LineT", bound=Line)
SINGLE_LINES: dict[Interface, Callable[[str], Line]] = {
    Interface.AGENT: AgentLine,
    Interface.HTTP: HttpLine,
    Interface.REDIS: RedisLine,
}


async def sleep_until(due_at: float) -> None:
    """Let the event loop run, and return at ``due_at``. Its own timers would bunch the calls of each millisecond."""
    await asyncio.sleep(0)
    while due_at - time.perf_counter() > 1.5 * LOOP_RESOLUTION_S:
        await asyncio.sleep(LOOP_RESOLUTION_S)
    if (early_s := due_at - time.perf_counter()) > 0:
        time.sleep(early_s)  # noqa: ASYNC251 - responses wait for at most 1.5 ms


class Load:
    """Keeps about ``held`` locks held, over the SDK's protocol."""

    def __init__(
        self, addresses: Mapping[Interface, Sequence[str]], key: str, held: int, tls: ssl.SSLContext | None
    ) -> None:
        self._addresses, self._key, self._held, self._tls = addresses, key, held, tls
        self._random = random.Random(0)
        self._sdk_lines: list[list[SdkLine]] = []
        """The connections to each router."""
        self._lines: dict[Interface, Sequence[Sequence[Line]]] = {Interface.SDK: self._sdk_lines}

    @property
    def held(self) -> int:
        return sum(line.held for lines in self._sdk_lines for line in lines)

    async def start(self) -> None:
        """Connect to every router, and fill the lock table."""
        held = self._held // CONNECTIONS
        self._sdk_lines += await self._open(Interface.SDK, lambda key: SdkLine(key, held, self._random))
        for lines in zip(*self._sdk_lines, strict=True):
            while sum(line.fill() for line in lines):
                await _settle(lines)

    @contextlib.asynccontextmanager
    async def connected(self, interface: Interface) -> AsyncIterator[None]:
        """Keep connections of this interface open during the block. A router would close them between their turns."""
        if interface in self._lines:
            yield
            return
        self._lines[interface] = await self._open(interface, SINGLE_LINES[interface])
        yield
        for line in itertools.chain(*self._lines.pop(interface)):
            line.close()

    async def run(self, case: Case, seconds: float) -> Tally:
        """Make calls as a Poisson process, and return their results when all have ended."""
        tally, callers = Tally(), [line for lines in self._lines[case.interface][: case.routers] for line in lines]
        for line in self._all_lines():
            line.tally = tally
        places = [(lines, group) for lines in self._sdk_lines[: case.routers] for group in lines[0].clients]
        # A hand-over is two of the load's operations.
        hand_overs_per_s = (
            min(HAND_OVERS_PER_S * len(places), HAND_OVERS_MAX * case.operations_per_s) * case.has_waiters
        )
        calls_per_s = (case.operations_per_s - 2 * hand_overs_per_s) / case.at_once
        sizes = case.at_once * [1] if case.is_split else [case.at_once]
        next_place = itertools.cycle(places)
        call_at = began = time.perf_counter()
        hand_over_at = began if hand_overs_per_s else began + seconds
        while (due_at := min(call_at, hand_over_at)) < began + seconds:
            await sleep_until(due_at)
            if hand_over_at <= call_at:
                lines, group = next(next_place)
                self._random.choice(lines).hand_over(group, due_at)
                hand_over_at += 1 / hand_overs_per_s
            else:
                if (caller := self._random.choice(callers)).error:
                    raise caller.error
                for size in sizes:
                    caller.call(size, due_at)
                call_at += self._random.expovariate(calls_per_s)
        await _settle(self._all_lines())
        return tally

    async def burst(self, routers: int, operations: int, bursts: int, leader_pid: int) -> Tally:
        """Divide each burst's operations among the routers, and pause the leader until those have sent them."""
        tally, callers = Tally(), [lines[0] for lines in self._sdk_lines[:routers]]
        for line in callers:
            line.tally = tally
        for _ in range(bursts):
            os.kill(leader_pid, signal.SIGSTOP)
            try:
                for line in itertools.islice(itertools.cycle(callers), operations):
                    line.call(1, time.perf_counter())
                await asyncio.sleep(PAUSE_S)
            finally:
                os.kill(leader_pid, signal.SIGCONT)
            await _settle(callers)
        return tally

    def close(self) -> None:
        for line in self._all_lines():
            line.close()

    async def _open(self, interface: Interface, new_line: Callable[[str], _LineT]) -> list[list[_LineT]]:
        addresses = self._addresses[interface]
        opened = [[new_line(self._key) for _ in range(CONNECTIONS // len(addresses))] for _ in addresses]
        for address, lines in zip(addresses, opened, strict=True):
            for line in lines:
                await line.open(address, self._tls)
                await _settle([line])
        return opened

    def _all_lines(self) -> list[Line]:
        return [line for servers in self._lines.values() for lines in servers for line in lines]


async def _settle(lines: Sequence[Line]) -> None:
    """Wait until the lines have all their responses."""
    async with asyncio.timeout(2 * TIMEOUT_S):
        while not any(line.error for line in lines) and any(line.is_waiting for line in lines):
            await asyncio.sleep(LOOP_RESOLUTION_S)
    for line in lines:
        if line.error is not None:
            raise line.error
