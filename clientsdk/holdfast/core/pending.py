"""The concurrent requests of one caller, and the loops over the holds of a lock set.

This code runs once for each name, so it is compiled. The coroutines that use it are in :mod:`holdfast._steps.parallel`.
"""

from __future__ import annotations

from math import inf
from typing import Any, Final, TypeVar

from holdfast.errors import HoldfastError
from holdfast_common.protocol.frames import Options, Reason, Status

from .base_hold import HELD, LOST, Listener
from .client import ClientCore
from .local_refusals import Step
from .lock import Hold
from .runtime import Waiter, complete
from .trace import TraceContext

_BUSY: Final = int(Status.BUSY)


class Progress:
    """The state that the concurrent requests of one caller share."""

    __slots__ = ("owner", "successes_to_wake", "trace", "waiter")

    def __init__(self, trace: TraceContext | None) -> None:
        self.trace = trace
        self.owner: object = None
        """The lock object for which the requests acquire locks, if deadlock detection must know it."""
        self.waiter: Waiter | None = None
        self.successes_to_wake = 0
        """The number of requests that must still succeed to wake the caller. A failure or a loss wakes it at once."""

    def wake(self) -> None:
        complete(self.waiter)


class Pending(Step):
    """A waiter that stores its result or error. Unlike a future, it does not have to be awaited."""

    __slots__ = ("error", "is_done", "progress", "result")

    def __init__(self, progress: Progress) -> None:
        self.progress = progress
        self.is_done = False
        self.result: Any = None
        self.error: BaseException | None = None

    def done(self) -> bool:
        return self.is_done

    def set_result(self, result: Any, /) -> None:
        self.is_done, self.result = True, result
        progress = self.progress
        progress.successes_to_wake -= 1
        if progress.successes_to_wake == 0:
            progress.wake()

    def set_exception(self, exception: BaseException, /) -> None:
        self.is_done, self.error = True, exception
        self.progress.wake()


class Attempt(Pending):
    """A pending acquire whose hold belongs to no lock object yet.

    The caller either passes the hold to a lock object or releases it.
    """

    __slots__ = ("hold",)

    def __init__(self, progress: Progress, hold: Hold, *, is_relied_on: bool = True) -> None:
        Pending.__init__(self, progress)
        self.hold = hold
        hold.trace = progress.trace
        hold.acquire(self, self if is_relied_on else None)

    @property
    def owner(self) -> object:
        return self.progress.owner

    @property
    def is_held(self) -> bool:
        self.hold.check_expiry()
        return self.hold.state is HELD

    def hold_lost(self, reason: Reason, text: str) -> None:
        self.progress.wake()


class SkippingHold(Hold):
    """A try whose lock is skipped if it is held. Tries share one ``LockTimeout``, which costs more than a grant."""

    __slots__ = ("_busy_errors",)

    def __init__(
        self, core: ClientCore, name: str, ttl_ms: int, options: Options | None, busy_errors: list[HoldfastError]
    ) -> None:
        Hold.__init__(self, core, name, ttl_ms, 0, options, None, True)
        self._busy_errors = busy_errors

    def _refusal_error(self, status: int, detail: Any) -> HoldfastError:
        if status != _BUSY:
            return Hold._refusal_error(self, status, detail)
        if not self._busy_errors:
            self._busy_errors.append(Hold._refusal_error(self, status, detail))
        return self._busy_errors[0]


P = TypeVar("P", bound=Pending)


def count_unfinished(requests: list[P]) -> int:
    count = 0
    for request in requests:
        if not request.is_done:
            count += 1
    return count


def errors_of(requests: list[Pending]) -> list[BaseException]:
    return [request.error for request in requests if request.error is not None]


def start_attempts(
    progress: Progress, core: ClientCore, names: list[str], ttl_ms: int, wait_ms: int, options: Options | None
) -> list[Attempt]:
    return [Attempt(progress, Hold(core, name, ttl_ms, wait_ms, options, None, True)) for name in names]


def start_skipping_attempts(
    progress: Progress, core: ClientCore, names: list[str], ttl_ms: int, options: Options | None
) -> list[Attempt]:
    busy_errors: list[HoldfastError] = []
    return [Attempt(progress, SkippingHold(core, name, ttl_ms, options, busy_errors)) for name in names]


def count_held(attempts: list[Attempt], now_ms: float) -> int:
    """Return the number of attempts before the first one that does not hold its lock."""
    for index, attempt in enumerate(attempts):
        if attempt.hold.until_ms <= now_ms and not attempt.is_held:
            return index
    return len(attempts)


def count_awaited(attempts: list[Attempt]) -> int:
    """Return the number of unfinished attempts before the first one that has failed or lost its lock."""
    count = 0
    for attempt in attempts:
        if not attempt.is_done:
            count += 1
        elif attempt.hold.state is not HELD:
            break
    return count


def has_waited(attempts: list[Attempt]) -> bool:
    return any(attempt.hold.has_waited for attempt in attempts)


def adopt_holds(attempts: list[Attempt], listener: Listener) -> list[Hold]:
    """Pass the holds of the attempts to ``listener``, and return them."""
    holds = [attempt.hold for attempt in attempts]
    for hold in holds:
        hold.trace = None
        hold.set_listener(listener)
    return holds


def held_until_ms(holds: list[Hold]) -> float:
    """Return the time until which all the locks are certainly held, or 0 if one is not held."""
    until_ms = inf
    for hold in holds:
        until_ms = min(until_ms, hold.until_ms)
    return until_ms


def start_releases(progress: Progress, holds: list[Hold], omitted: Hold) -> list[Pending]:
    """Release the held and lost locks except ``omitted``."""
    releases = []
    for hold in holds:
        if hold is not omitted and (hold.state is HELD or hold.state is LOST):
            release = Pending(progress)
            releases.append(release)
            hold.release(release)
    return releases
