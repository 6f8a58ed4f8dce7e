"""What all parts of a client share: clock, timers, random numbers, and the way to its router."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from heapq import heappop, heappush
from itertools import count
from math import inf
from random import Random
from typing import Any, Final, Generic, Protocol, TypeVar

from holdfast.errors import ClientClosed
from holdfast.protocol.messages import Refusal

RETRY_MS_MAX: Final = 500.0
"""Longest pause before something is sent again; at least this before what was refused for good is tried anew."""

REQUEST_MAX: Final = 0xFFFFFFFF


class Waiter(Protocol):
    """What is settled when something has come to its end; an ``asyncio.Future`` is one."""

    def done(self) -> bool: ...
    def set_result(self, result: Any, /) -> None: ...
    def set_exception(self, exception: BaseException, /) -> None: ...


def settle(waiter: Waiter | None, result: object = None) -> None:
    """Nothing happens when the waiter is gone already, as a cancelled future is."""
    if waiter is not None and not waiter.done():
        waiter.set_result(result)


def fail(waiter: Waiter | None, error: BaseException) -> None:
    if waiter is not None and not waiter.done():
        waiter.set_exception(error)


class Receiver(Protocol):
    """Who gets the answer to a request."""

    def answered(self, request: int, body: bytes) -> None: ...
    def refused(self, request: int, refusal: Refusal) -> None: ...


class Driver(Protocol):
    """What the core asks of whoever does its I/O."""

    def send(self, kind: int, group: int, request: int, body: bytes) -> None:
        """Hand a message to the connection. Called only while connected."""

    def flush_soon(self) -> None:
        """Call :meth:`ClientCore.flush` once, at the end of this turn."""

    def wake(self, due_ms: float) -> None:
        """Call :meth:`ClientCore.advance` at ``due_ms`` of the clock. Only the latest call counts."""

    def drop(self, why: str) -> None:
        """The connection is of no use any more: break it, and find another."""


class Runtime:
    """``clock`` gives milliseconds and runs through suspend; ``timeout_ms`` is how long an answer may take."""

    def __init__(self, driver: Driver, clock: Callable[[], float], timeout_ms: float, rng: Random) -> None:
        self.driver = driver
        self.clock = clock
        self.timeout_ms = timeout_ms
        self.rng = rng
        self.now_ms = clock()
        """When the message or the wake-up that is being dealt with came."""
        self.jumped_ms = self.jump_ms = 0.0
        """When the wall clock was last found to have jumped ahead, and how far."""
        self.connected = False
        self.closing = False
        """Nothing new is taken on."""
        self.closed = False
        self.trouble = "there is no connection"
        """The last thing that went wrong on the way, for error messages."""
        self.retries = RetryPace(self.now_ms)
        self.on_retry: Callable[[str, int], None] | None = None
        """Hears why operations are sent again, and how many."""
        self.vouched = False
        """Whether sessions said by their ids are our callers' own: of a router's other fronts."""
        self.unread_bytes = 0
        """An upper bound of the memory for changes that callers of a router's watches have not read yet."""
        self._requests: dict[int, Receiver] = {}
        self._numbers = count()
        self._flushing = False
        self._wake_ms = inf
        self._later: list[tuple[float, int, Callable[[], None]]] = []
        self._tiebreak = 0
        self.repeats = 0
        """Operations that pause before they are sent again. No channel knows of them meanwhile."""

    def check_open(self) -> None:
        """Raise :class:`ClientClosed` when this client does nothing any more."""
        if self.closing:
            raise ClientClosed("the client is closed, or belongs to the process that this one was forked from")

    def transmit(self, receiver: Receiver, kind: int, group: int, body: bytes) -> int:
        """Send a request. Returns its number, with which the receiver gets the answer, or hears that it was refused."""
        request = next(self._numbers) % REQUEST_MAX + 1
        self._requests[request] = receiver
        self.driver.send(kind, group, request, body)
        return request

    def flush_soon(self) -> None:
        if not self._flushing and self.connected:
            self._flushing = True
            self.driver.flush_soon()

    def wake(self, due_ms: float) -> None:
        if due_ms < self._wake_ms:
            self._wake_ms = due_ms
            self.driver.wake(due_ms)

    def after(self, delay_ms: float, callback: Callable[[], None]) -> None:
        """For what is rare; leases and waits have wheels."""
        self._tiebreak += 1
        due_ms = self.clock() + delay_ms
        heappush(self._later, (due_ms, self._tiebreak, callback))
        self.wake(due_ms)

    def repeat_after(self, delay_ms: float, send: Callable[[], None]) -> None:
        """As :meth:`after`, for an operation of which nothing is saved: another run of the program would forget it."""
        self.repeats += 1
        self.after(delay_ms, partial(self._repeat, send))

    def _repeat(self, send: Callable[[], None]) -> None:
        self.repeats -= 1
        send()


# Timers that cost next to nothing when they never fire. Nearly every lock is released long before its lease wants
# renewing. So items stand in coarse buckets that they can leave at once, and only the buckets, not the items, are kept
# in order.

GRAIN_BITS: Final = 4
GRAIN_MS: Final = 1 << GRAIN_BITS
"""An item fires at most this much late, never early."""
UNTIMED: Final = -1


class Timed(Protocol):
    bucket: int
    """Belongs to the wheel; ``UNTIMED`` when the item is in none."""


Item = TypeVar("Item", bound=Timed)


class Wheel(Generic[Item]):
    """``on_earlier(due_ms)`` is called when something is due before all that was timed."""

    __slots__ = ("_buckets", "_on_earlier", "_order")

    def __init__(self, on_earlier: Callable[[float], None]) -> None:
        self._buckets: dict[int, dict[Item, None]] = {}
        self._order: list[int] = []
        self._on_earlier = on_earlier

    def add(self, item: Item, due_ms: float) -> None:
        """Fire ``item`` at ``due_ms``; it moves when it stands elsewhere."""
        number = int(due_ms) >> GRAIN_BITS
        if item.bucket != UNTIMED:
            del self._buckets[item.bucket][item]
        item.bucket = number
        bucket = self._buckets.get(number)
        if bucket is None:
            self._buckets[number] = {item: None}
            heappush(self._order, number)
            if self._order[0] == number:
                self._on_earlier(float((number + 1) << GRAIN_BITS))
        else:
            bucket[item] = None

    def discard(self, item: Item) -> None:
        """``item`` will not fire. Nothing happens when it stands nowhere."""
        if item.bucket != UNTIMED:
            del self._buckets[item.bucket][item]
            item.bucket = UNTIMED

    def next_due_ms(self) -> float:
        """When to call :meth:`take` next; infinite when nothing is timed."""
        order = self._order
        while order and not self._buckets[order[0]]:
            del self._buckets[heappop(order)]
        return float((order[0] + 1) << GRAIN_BITS) if order else inf

    def take(self, now_ms: float) -> list[Item]:
        """Items that are due; they are no longer timed."""
        order = self._order
        due: list[Item] = []
        while order and (order[0] + 1) << GRAIN_BITS <= now_ms:
            bucket = self._buckets.pop(heappop(order))
            for item in bucket:
                item.bucket = UNTIMED
            due.extend(bucket)
        return due


RETRIES_PER_SEND: Final = 0.1
"""In the long run one retry for ten batches."""
RETRIES_PER_S: Final = 10.0
"""And these in any case, for a client that sends little."""
RETRIES_SAVED_MAX: Final = 20.0


class RetryPace:
    """How soon a client sends again what was refused: a service in trouble is not asked more than one that is well.

    A pace and no limit, other than a router's budget (``holdfast_router.dispatch.group``): nothing is given up for it.
    It is not asked for what a used-up quota refused, for that comes when it was told to, nor for what was lost with a
    connection: whoever carried that has not been heard to be in trouble."""

    __slots__ = ("_at_ms", "_left", "sent")

    def __init__(self, now_ms: float) -> None:
        self._at_ms = now_ms
        self._left = RETRIES_SAVED_MAX
        self.sent = 0
        """Batches that left for the first time, since the last retry."""

    def spend(self, now_ms: float) -> float:
        """One batch is to be sent again: in so many milliseconds at the soonest."""
        earned = max(now_ms - self._at_ms, 0.0) / 1000 * RETRIES_PER_S + self.sent * RETRIES_PER_SEND
        self._at_ms, self.sent = now_ms, 0
        self._left = min(self._left + earned, RETRIES_SAVED_MAX) - 1.0
        return max(-self._left, 0.0) * 1000 / RETRIES_PER_S
