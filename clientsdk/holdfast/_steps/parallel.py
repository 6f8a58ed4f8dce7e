"""Runs several requests concurrently for one caller. Threads use this code too, so it cannot use asyncio tasks."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from math import inf
from typing import Any, Final, TypeVar

from holdfast.core.call import Answer, CoordinatingCall
from holdfast.core.lock import Hold
from holdfast.core.pending import P, Pending, Progress, count_unfinished
from holdfast.core.refusals import refusal
from holdfast.core.runtime import complete
from holdfast.core.top_up import TopUp, is_shortened
from holdfast.errors import HoldfastError, QuotaExceeded, Throttled, after_a_change
from holdfast_common.protocol.frames import Kind, Options, Status
from holdfast_common.protocol.limits import OPERATIONS_PER_BATCH_MAX

from .base import StepTransport, connect

T = TypeVar("T")

THROTTLED_MS_MAX: Final = 60_000.0
"""The longest time for which a call on many names may be throttled without making progress."""


class Parallel:
    """A group of concurrent requests. The caller waits for any or all of them."""

    def __init__(self, transport: StepTransport) -> None:
        self._transport = transport
        self.progress = Progress(transport.trace)

    async def traced(self, operation: str, name: str, work: Callable[[], Awaitable[T]]) -> T:
        """Run ``work`` as one call: one span if the program has telemetry, and at most one refusal."""
        reporter, running = self._transport.reporter, work()
        if reporter is not None:
            running = reporter.call(operation, name, running, partial(setattr, self.progress, "trace"))
        try:
            return await running
        except HoldfastError as error:
            self._transport.core.count_failure(error)
            raise

    async def acquire(self, operation: str, name: str, work: Callable[[], Awaitable[None]]) -> None:
        """Run ``work`` as one span, and count it as one acquire however many requests it sends."""
        reporter = self._transport.reporter
        if reporter is None:
            await self.traced(operation, name, work)
            return
        try:
            await self.traced(operation, name, work)
        except BaseException as error:
            reporter.not_acquired(error)
            raise
        reporter.acquired.count += 1

    def wake(self) -> None:
        self.progress.wake()

    async def wait_for_change(self, limit_ms: float = inf, *, successes: int = 1) -> None:
        """Wait until that many requests succeed, one fails or a lock is lost, for at most ``limit_ms``."""
        waiter = self.progress.waiter = self._transport.waiter()
        self.progress.successes_to_wake = successes
        if limit_ms != inf:
            self._transport.core.after(limit_ms, partial(complete, waiter))
        await waiter

    async def wait_for_all(self, requests: list[P]) -> None:
        while unfinished := count_unfinished(requests):
            await self.wait_for_change(successes=unfinished)

    async def outcome(self, request: Pending) -> Any:
        """Wait for a request, and return its result or raise its error."""
        while not request.is_done:
            await self.wait_for_change()
        if request.error is not None:
            raise request.error
        return request.result

    async def top_up(self, holds: Sequence[Hold]) -> None:
        """Top up the leases of these holds that a wait has shortened. A hold may be lost meanwhile."""
        now_ms = self._transport.core.clock()
        leases = [hold.lease for hold in holds if hold.lease and is_shortened(hold.until_ms - now_ms, hold.ttl_ms)]
        for top_up in [TopUp(lease, self.wake) for lease in leases]:
            while not top_up.done():
                await self.wait_for_change()


async def request_each(
    transport: StepTransport,
    kind: Kind,
    names: Sequence[str],
    *,
    token: int = 0,
    lease: int = 0,
    ttl_ms: int = 0,
    options: Options | None = None,
    wait_ms: int = 0,
    wait_end_ms: float = 0.0,
    call_class: type[CoordinatingCall] = CoordinatingCall,
) -> list[Answer]:
    """Send the same operation for each name, one batch at a time, and return the responses. Raise the first rejection.

    Once some names have succeeded, throttled operations are retried here, because a caller that started over would be
    throttled at the same point again. Until then, they are retried for ``wait_ms``. The operations wait out an outage
    until ``wait_end_ms``.
    """
    core, parallel = transport.core, Parallel(transport)
    await connect(transport, wait_end_ms)
    core.check_open()
    for name in names:
        core.check_permission(kind, name, options)
    answers: dict[str, Answer] = {}
    deadline_ms = core.clock() + wait_ms

    async def send_batch(batch: Sequence[str]) -> None:
        nonlocal deadline_ms
        calls = [(name, Pending(parallel.progress)) for name in batch]
        throttled: Throttled | None = None
        exceeded: QuotaExceeded | None = None
        answered_before = len(answers)
        try:
            for name, call in calls:
                call_class(
                    core,
                    call,
                    kind=int(kind),
                    name=name,
                    token=token,
                    options=options,
                    group=None,
                    ttl_ms=ttl_ms,
                    lease=lease,
                    trace=parallel.progress.trace,
                    wait_end_ms=wait_end_ms,
                )
                parallel.progress.trace = None  # only the first operation carries the trace context
            for name, call in calls:
                try:
                    answers[name] = check_accepted(await parallel.outcome(call), name)
                    deadline_ms = core.clock() + THROTTLED_MS_MAX
                except Throttled as error:
                    throttled = error
                except QuotaExceeded as error:
                    exceeded = error
        finally:
            for _, call in calls:
                complete(call)  # cancels the calls that have no response yet
        # Throttling may have left no time for a quota share to arrive, so retry as long as there is progress.
        if exceeded is not None and len(answers) == answered_before:
            raise exceeded
        if throttled is not None:
            if core.clock() + throttled.retry_after_ms > deadline_ms:
                raise throttled
            await transport.pause(throttled.retry_after_ms / 1000)

    try:
        for index in range(0, len(names), OPERATIONS_PER_BATCH_MAX):
            while batch := [name for name in names[index : index + OPERATIONS_PER_BATCH_MAX] if name not in answers]:
                await parallel.traced(kind.name.lower(), batch[0], partial(send_batch, batch))
    except HoldfastError:
        if len(names) == 1:
            raise
        with after_a_change():
            raise
    return [answers[name] for name in names]


def check_accepted(answer: Answer, name: str) -> Answer:
    """Return ``answer``, or raise the corresponding error if it is a rejection."""
    status, _, detail = answer
    if status >= Status.UNREGISTERED:
        raise refusal(status, detail, name, None)
    return answer
