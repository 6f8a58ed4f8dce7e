"""The interface between the steps and the client that runs them."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from math import inf
from typing import TYPE_CHECKING, Any, Protocol

from holdfast.core.client import ClientCore
from holdfast.core.lock import Hold
from holdfast.core.trace import TraceContext
from holdfast.errors import InvalidArgument
from holdfast_common.protocol.frames import Options
from holdfast_common.protocol.limits import WAIT_MS_MAX
from holdfast_common.protocol.names import check_name

if TYPE_CHECKING:
    from holdfast.otel import Reporter


class StepTransport(Protocol):
    """A client's transport, as the steps use it. See :class:`holdfast._transport.base.Transport`."""

    @property
    def core(self) -> ClientCore: ...
    @property
    def waiter(self) -> Callable[[], Any]: ...
    @property
    def wall_ms(self) -> Callable[[], float]: ...
    @property
    def reporter(self) -> Reporter | None: ...
    @property
    def trace(self) -> TraceContext | None: ...
    async def ready(self, limit_s: float = inf) -> None: ...
    async def pause(self, seconds: float) -> None: ...
    async def wait_for_window(self, seconds: float) -> None: ...
    def log(self, level: int, text: str, /, *args: object) -> None: ...


class WaitLimit:
    """The deadline that all steps of one acquire share."""

    def __init__(self, transport: StepTransport, wait_ms: int) -> None:
        self._core, self._clock = transport.core, transport.core.clock
        self._step_started_ms = self._clock()
        self._until_ms = self._step_started_ms + wait_ms if wait_ms < WAIT_MS_MAX else inf
        self.seconds = wait_ms / 1000 if wait_ms < WAIT_MS_MAX else None
        self.is_nonblocking = wait_ms == 0

    @property
    def end_ms(self) -> float:
        """The end of the wait on the core's clock, or infinity if the caller has given none."""
        return self._until_ms

    @property
    def is_over(self) -> bool:
        return self._clock() >= self._until_ms

    @property
    def left_ms(self) -> int:
        """The time limit for the next request, in milliseconds."""
        return 0 if self.is_nonblocking else round(min(max(self._until_ms - self._clock(), 1), WAIT_MS_MAX))

    def exclude_throttling(self) -> None:
        """Postpone the deadline by the duration of a step that has waited in no queue, if it was throttled."""
        since_ms, self._step_started_ms = self._step_started_ms, self._clock()
        channels = (channel for group in self._core.groups.values() for channel in (group.reads, group.writes))
        if not self.is_nonblocking and any(channel.throttle_since(since_ms) for channel in channels):
            self._until_ms += self._step_started_ms - since_ms

    def follow(self, hold: Hold) -> None:
        """Adopt the deadline of a hold that was given the rest of the wait, because throttling may have moved it."""
        if hold.wait_ms:
            self._step_started_ms = self._clock()
            self._until_ms = self._step_started_ms + hold.wait_left_ms


class Acquirer(Protocol):
    """One acquire that runs the steps of a recipe. It owns the hold, and gives it up if a step raises an error."""

    name: str
    ttl_ms: int
    options: Options | None
    is_relied_on: bool
    """Whether another client's release must wait for the holder, as it does for a lock object."""

    @property
    def transport(self) -> StepTransport: ...
    @property
    def hold(self) -> Hold: ...

    async def acquire_by_name(self, limit: WaitLimit, wait_end_ms: float = 0.0) -> None:
        """Acquire ``name`` in a new ``hold``. With ``wait_end_ms``, wait out an outage only until then."""

    def adopt(self, hold: Hold) -> None:
        """Make a hold that an attempt has acquired the ``hold``."""

    def check_held(self) -> None:
        """Raise ``LockLost`` if ``hold`` has been lost since its grant."""


def new_hold(acquirer: Acquirer, name: str, wait_ms: int) -> Hold:
    return Hold(acquirer.transport.core, name, acquirer.ttl_ms, wait_ms, acquirer.options, None, True)


async def connect(transport: StepTransport, wait_end_ms: float) -> None:
    """Wait for a connection until ``wait_end_ms``, and at least for the client's timeout."""
    core = transport.core
    if not core.ready:
        left_ms = wait_end_ms - core.clock()
        await transport.ready(left_ms / 1000 if left_ms > core.timeout_ms else inf)


def names_of(names: Iterable[str]) -> list[str]:
    """Validate the names and remove duplicates, preserving their order."""
    if isinstance(names, str | bytes) or not isinstance(names, Iterable):
        raise InvalidArgument(f"names must be a list of lock names such as ['a', 'b'], got {names!r:.40}")
    name_list = list(names)
    for name in name_list:
        check_name(name)
    return list(dict.fromkeys(name_list))
