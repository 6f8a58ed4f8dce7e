"""One bulk load process. It reads a `BulkShare` from standard input, and writes events to standard output."""

from __future__ import annotations

import asyncio
import math
import os
import sys
import time
from typing import Final, NamedTuple

import msgspec

import holdfast
from holdfast.errors import HoldfastError, LockLost, LockTimeout
from holdfast_cli.bench.grant_checker import GrantChecker
from holdfast_cli.bench.load import BENCH_TTL_S, PAUSE_AFTER_ERROR_S, run_on_best_loop
from holdfast_cli.exits import Exit, exit_code_for_error

from .events import TEXT_MAX, Acquired, BulkShare, Connected, Event, Failed, Released, Releasing, Violated
from .names import BulkNames

SLOW_CALL_S: Final = 1.0
"""The duration from which a caller halves its calls. That keeps the calls of a throttled tenant short."""


class Held(NamedTuple):
    locks: holdfast.LockSet
    own: dict[str, int]
    contended: dict[str, int]


class BulkLoad:
    """The callers of one client. The process checks their own names, and its parent checks the contended ones."""

    def __init__(self, client: holdfast.Client, share: BulkShare) -> None:
        self._client = client
        self._share = share
        self._checker = GrantChecker()
        self._end_s = time.monotonic() + (share.seconds or math.inf)
        self._operations_left = sys.maxsize if share.cycles is None else 2 * share.cycles
        """The operations that are neither done nor under way."""

    async def run_caller(self, number: int) -> None:
        """Hold each set until the next acquire has ended, so that the caller also holds locks during an outage."""
        names = BulkNames(self._share.prefix, number, self._share.names)
        held: Held | None = None
        size = 1
        while held or self._next_size(size):
            acquired, began_s, error = None, time.monotonic(), None
            if count := self._next_size(size):
                contended = names.contended(count, held.contended if held else ())
                try:
                    acquired = await self._acquire(names.own(count - len(contended)), contended)
                except HoldfastError as raised:
                    error = raised
                    _report_error(error)
            is_too_large = error is not None or time.monotonic() - began_s > SLOW_CALL_S
            size = max(size // 2, 1) if is_too_large else min(2 * size, self._share.names)
            if held:
                await self._release(held)
            held = acquired
            if error is not None:
                pause_s = max(getattr(error, "retry_after_ms", 0) / 1000, PAUSE_AFTER_ERROR_S)
                await asyncio.sleep(min(pause_s, self._end_s - time.monotonic()))

    def _next_size(self, size: int) -> int:
        """Return the number of names for the next call, which is 0 at the end of the run."""
        return min(size, (self._operations_left + 1) // 2) if time.monotonic() < self._end_s else 0

    async def _acquire(self, own: list[str], contended: list[str]) -> Held | None:
        count, began_s = len(own) + len(contended), time.monotonic()
        locks = self._client.lock_all(own + contended, ttl=BENCH_TTL_S, skip_held=True)
        self._operations_left -= 2 * count
        try:
            await locks.acquire()
        except LockTimeout:
            _report(Acquired(0, count, time.monotonic() - began_s))
            return None
        finally:
            self._operations_left += 2 * count
        now_s = time.monotonic()
        until_s, tokens = now_s + locks.remaining(), locks.tokens
        granted = len(tokens)
        self._operations_left -= 2 * granted
        shared = {name: tokens.pop(name) for name in contended if name in tokens}
        _report(Acquired(granted, count - granted, now_s - began_s, shared, until_s))
        if violation := self._checker.granted_all(tokens, until_s):
            _report(Violated(violation[:TEXT_MAX]))
        return Held(locks, tokens, shared)

    async def _release(self, held: Held) -> None:
        count, began_s = len(held.own) + len(held.contended), time.monotonic()
        self._checker.release_all(held.own)
        _report(Releasing(held.contended))
        try:
            await held.locks.release()
        except HoldfastError as error:
            self._operations_left += count
            _report_error(error)
        else:
            _report(Released(count, time.monotonic() - began_s))


def _report(event: Event) -> None:
    os.write(sys.stdout.fileno(), msgspec.json.encode(event) + b"\n")


def _report_error(error: HoldfastError) -> None:
    if isinstance(error, LockLost):
        _report(Violated(f"lost: {error}"[:TEXT_MAX]))
    else:
        code = exit_code_for_error(error)
        _report(Failed(type(error).__name__, str(error)[:TEXT_MAX], None if code is Exit.UNAVAILABLE else code))


async def _run(share: BulkShare) -> None:
    async with holdfast.connect(share.url, share.api_key) as client:
        _report(Connected())
        await asyncio.gather(*map(BulkLoad(client, share).run_caller, share.callers))


if __name__ == "__main__":
    run_on_best_loop(_run(msgspec.json.decode(sys.stdin.buffer.readline(), type=BulkShare)))
