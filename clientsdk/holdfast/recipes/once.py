"""Run a job once per window, however many hosts try.

The lock keeps runs from overlapping and gives the token. The name's window mark remembers the last window that ran.
"""

from __future__ import annotations

import contextlib
import inspect
from collections.abc import Callable, Coroutine
from functools import wraps
from typing import Any, Final, ParamSpec, Self, TypeVar

import msgspec

from holdfast.connector import Connector
from holdfast.errors import (
    Conflict,
    InvalidArgument,
    LockLost,
    LockTimeout,
    NotDue,
    NotHeld,
    OutcomeUnknown,
    Throttled,
    Unavailable,
)
from holdfast.protocol.frames import Kind, LockView, MarkKind, Options, Status

from .base import RecipeLock, WaitLimit
from .parallel import ask_each

P = ParamSpec("P")
T = TypeVar("T")

CLOCK_ALLOWANCE_MS: Final = 300_000
"""How far the callers' wall clocks may differ. A mark outlasts its window by this much."""
RECORD_PAUSE_S: Final = 0.2


class Once(RecipeLock):
    """Made by :meth:`Client.once`. Acquiring or entering it raises :class:`NotDue` unless this caller is to run."""

    def __init__(
        self, link: Connector, name: str, ttl_ms: int, wait_ms: int, options: Options | None, every_ms: int, retry: bool
    ) -> None:
        super().__init__(link, name, ttl_ms, wait_ms, options)
        self._every_ms = every_ms
        self._retry = retry
        self._window_ms = 0
        self.succeeded = False
        """Set at the end of a block: whether it raised nothing."""

    def _copy(self) -> Self:
        return type(self)(
            self._link, self._name, self._ttl_ms, self._wait_ms, self._options, self._every_ms, self._retry
        )

    @property
    def window(self) -> float:
        """The Unix time at which this run's window began."""
        return self._mine()._window_ms / 1000

    async def _obtain(self, limit: WaitLimit) -> None:
        self.succeeded = False
        # Look first: a host whose clock is still in the last window must not keep the lock from one that is due.
        [(_, _, view)] = await ask_each(self._link, Kind.GET, [self._name])
        self._link.core.check_acquire(self._name, self._options)
        self._find_window()
        for mark in msgspec.convert(view, LockView).marks:
            if mark.kind == MarkKind.WINDOW:
                self._check_due(mark.value)
        try:
            await self._take_by_name(limit)
        except LockTimeout:
            raise NotDue(self._name, running=True) from None
        self._find_window()
        # A mark of 0 uses up no window. It reads the last one, and takes the quota that the real mark will need.
        last_ms = await self._mark(0 if self._retry else self._window_ms)
        if last_ms is not None:
            self._check_due(last_ms)
        if not self._is_valid:
            raise self._not_held()

    def _find_window(self) -> None:
        self._window_ms = int(self._link.wall_ms()) // self._every_ms * self._every_ms

    def _check_due(self, last_ms: int) -> None:
        ahead_ms = last_ms - self._link.wall_ms()
        if ahead_ms > CLOCK_ALLOWANCE_MS:
            raise Conflict(
                f"job {self._name!r} has run for a window that begins in {ahead_ms / 1000:.0f} s by this host's clock. "
                "Correct the clock that is wrong; if it was another host's, run 'holdfast locks unmark' for this name"
            )
        if last_ms >= self._window_ms:
            raise NotDue(self._name, running=False)

    async def _mark(self, window_ms: int) -> int | None:
        """None if the mark was set, else the window that it has."""
        [(status, last_ms, _)] = await ask_each(
            self._link, Kind.MARK, [self._name], token=window_ms, lease=int(MarkKind.WINDOW),
            ttl_ms=self._every_ms + CLOCK_ALLOWANCE_MS,
        )  # fmt: skip
        return None if status == Status.OK else last_ms

    async def record_success(self) -> None:
        """Tries for one TTL while the lock is held: to let go without the mark would make the job run again."""
        until_ms = self._link.core.clock() + self._ttl_ms
        try:
            while self._retry and self._is_valid:
                try:
                    await self._mark(self._window_ms)
                    return
                except (Unavailable, OutcomeUnknown, Throttled) as error:
                    if self._link.core.clock() >= until_ms or self._link.core.closing:
                        raise OutcomeUnknown(f"job {self._name!r} has run, but may run again: {error}") from error
                await self._link.pause(RECORD_PAUSE_S)
        except BaseException:
            self.in_block = False
            self.abandon()
            raise

    async def done(self) -> None:
        """Record the run as a success and release the lock. A block that raises nothing does this by itself."""
        await self._mine().record_success()
        await self.release()

    async def leave(self, *, lost_for_certain: bool = False) -> LockLost | NotHeld | None:
        if self.succeeded:
            await self.record_success()
        return await super().leave(lost_for_certain=lost_for_certain)

    def _block_ends(self, error: type[BaseException] | None) -> None:
        # SystemExit(0) is no success: many handlers of SIGTERM raise it in the middle of a job.
        self.succeeded = error is None

    def __call__(  # type: ignore[override]  # a skipped call has no result
        self, work: Callable[P, Coroutine[Any, Any, T]]
    ) -> Callable[P, Coroutine[Any, Any, T | None]]:
        """As a decorator: a call that is not due does nothing and returns None."""
        if not inspect.iscoroutinefunction(work):
            raise InvalidArgument("this decorates coroutine functions; holdfast.sync has once() for others")

        @wraps(work)
        async def if_due(*args: P.args, **kwargs: P.kwargs) -> T | None:
            async with contextlib.AsyncExitStack() as stack:
                try:
                    await stack.enter_async_context(self)
                except NotDue:
                    return None
                return await work(*args, **kwargs)

        return if_due
