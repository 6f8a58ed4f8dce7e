"""Locks as callers hold them.

What can go wrong comes first, for it decides how a lock is used. A lock is held under a lease. While the service can be
reached the lease is renewed; when it cannot, its validity ends before the service can grant the name to another:

    t=0    lease of 30 s granted, renewed at 10 s, 20 s, …
    t=20   the network is gone; the lease was last renewed by what left at t=20
    t=49.7 the lease is not valid any more: ``held`` is false, ``lost`` is set, an ``async with`` body is cancelled
    t=50+  the service may grant the name to another, with a higher token

A process that is stopped between looking and acting knows nothing of this. Against that only the *fencing token* helps:
the store has to know who is the latest before anything is read for a write (``docs/fencing.md``).
"""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import logging
import warnings
import weakref
from collections.abc import Callable, Coroutine
from functools import partial, wraps
from math import inf
from pathlib import Path
from types import FunctionType, TracebackType
from typing import TYPE_CHECKING, Any, Final, ParamSpec, Self, TypeVar, overload

import msgspec

from holdfast.arguments import Seconds, ttl_ms_of, wait_ms_of_call
from holdfast.core.lock import HELD, IDLE, LOST, RELEASING, SessionOfLocks
from holdfast.core.runtime import Waiter
from holdfast.errors import (
    AlreadyHeld,
    InvalidArgument,
    LockLost,
    LockTimeout,
    NotHeld,
    OutcomeUnknown,
    Rejected,
)
from holdfast.lock_per_task import Shared
from holdfast.protocol.frames import Kind, LockView, Options, Reason, Status
from holdfast.protocol.lockid import LockID
from holdfast.signals import Signal

if TYPE_CHECKING:
    from holdfast.connector import Connector

P = ParamSpec("P")
T = TypeVar("T")
LostCallback = Callable[[Reason], object]
_Task = asyncio.Task[Any]

_OURS: Final = str(Path(__file__).parent)
_release_waiter: Final = getattr(asyncio.tasks, "_release_waiter", None)
"""By which Python 3.11's ``wait_for`` hears of the end of its work, done by a task of its own; later ones make none."""


class Lock(Shared[_Task]):
    """One name. Made by :meth:`Client.lock`; costs nothing until used.

    Tasks may share the object: each waits for its turn, and what it asks the object is about its own hold, or about the
    latest when it has none. Who holds the lock may enter ``async with`` without asking anew; so may anybody, once, when
    the task that acquired it has ended, or when it came from ``try_lock`` or ``steal``.

    ``async with lock:`` acquires and releases. When the lock is lost inside, the body is cancelled at its next await
    and the block raises :class:`LockLost`. Leaving the block never fails for a release that got no answer: it is
    carried out in the background, or the lease runs out.
    """

    __slots__ = (
        "__weakref__",
        "_behind",
        "_callbacks",
        "_cancelled",
        "_cancelling",
        "_cancelling_behind",
        "_granted_ms",
        "_hold",
        "_is_named",
        "_link",
        "_lost",
        "_released_by_id",
        "_task",
        "_wait_ms",
        "in_block",
    )

    def __init__(
        self,
        link: Connector,
        name: str,
        ttl_ms: int,
        wait_ms: int,
        options: Options | None,
        session: SessionOfLocks | None,
        renew: bool,
    ) -> None:
        super().__init__()
        self._link = link
        self._wait_ms = wait_ms
        self._hold = link.hold(link.core, name, ttl_ms, wait_ms, options, session, bool(renew))
        self._lost: Signal[Reason] | None = None
        self._callbacks: list[LostCallback] | None = None
        self._task: asyncio.Task[object] | None = None
        """Whose body to cancel on loss; set while inside ``async with``."""
        self._behind: _Task | None = None
        """Who goes on with the lock when the task has ended that acquired or entered it."""
        self._cancelled = False
        self._cancelling = self._cancelling_behind = 0
        """How often the two were being cancelled before the block."""
        self.in_block = False
        """Whether work goes on under it that has an end: what others release meanwhile passes on then, not before."""
        self._released_by_id: Waiter | None = None
        """Ends with the release by LockID through this client; set until the object's own release comes."""
        self._is_named = False
        """Whether somebody knows its LockID, who may release it."""
        self._granted_ms: float | None = None
        """Set if telemetry times this hold."""

    def __del__(self) -> None:
        hold = getattr(self, "_hold", None)
        if hold is None or hold.state is IDLE or hold.core.closed:
            return
        hold.listen(self)  # it lives on, for its callbacks
        if hold.renews and not self._is_named:
            self._link.soon(self._look_after)

    def _look_after(self, _: _Task | None = None) -> None:
        """No program refers to this object any more. Whoever acquired it may still count on the lock."""
        taker = self._taker
        if taker is not None and taker.done():
            taker = self._behind if _is_a_call_of_ours(taker) else None
        if taker is not None and not taker.done():
            taker.add_done_callback(self._look_after)
            return
        was_held = self.held
        self.abandon()
        if was_held:
            text = f"lock {self.name!r} was not released by the task that acquired it, which has ended"
            warnings.warn(text, ResourceWarning, stacklevel=2)

    # Tasks that share it.

    def _has_ended(self, taker: _Task) -> bool:
        return taker.done()

    def _is_of(self, taker: _Task | None) -> bool:
        if taker is None or self._taker is None:
            return False
        return self._taker is taker or (self._behind is taker and self._taker.done())

    def _another(self) -> Self:
        """If this one is a steal, the other waits for its turn."""
        hold = self._hold
        options = hold.options
        if options is not None and options.steal:
            options = msgspec.structs.replace(options, steal=False, now=False, reason="")
        if self._callbacks is None:
            self._callbacks = []
        other = type(self)(self._link, hold.name, hold.ttl_ms, self._wait_ms, options, hold.session, hold.renews)
        other._callbacks = self._callbacks
        return other

    @property
    def link(self) -> Connector:
        """Through which it is held."""
        return self._link

    @property
    def renews(self) -> bool:
        """Whether it is kept alive until it is released."""
        return self._hold.renews

    def limit_silence(self, max_hold_ms: int) -> None:
        """See ``max_hold`` of :meth:`holdfast.sync.Client.lock`."""
        self._hold.limit_silence(max_hold_ms)

    @property
    def wait_ms(self) -> int:
        """How long it was to be waited for when it was acquired last."""
        return self._hold.wait_ms

    @property
    def idle(self) -> bool:
        """Whether nothing is asked, held or lost through this object itself."""
        return self._hold.state is IDLE

    @property
    def _is_entered(self) -> bool:
        return self.in_block

    @property
    def _is_valid(self) -> bool:
        return self._hold.until_ms > self._hold.core.clock()

    def _mine(self) -> Self:
        """What the calling task has."""
        return self._of(asyncio.current_task(self._link.loop)) if self._others else self

    # What it is.

    @property
    def name(self) -> str:
        return self._hold.name

    @property
    def held(self) -> bool:
        """Whether the lock is held and its lease valid, by the clock as of now."""
        return self.remaining() > 0.0

    def remaining(self) -> float:
        """Seconds for which its lease stays valid if it is never renewed again; 0 when the lock is not held."""
        hold = self._mine()._hold
        until_ms = hold.until_ms
        if not until_ms:
            return 0.0
        if hold.in_doubt:
            if hold.core.has_jumped:
                self._link.soon(self._link.advance)  # which renews it
            return 0.0
        return max((until_ms - hold.core.clock()) / 1000, 0.0)

    @property
    def token(self) -> int:
        """The fencing token: greater than that of every earlier grant of this name, below 2^53.

        Raises :class:`LockLost` when the lock was held and is not any more, :class:`NotHeld` when it never was.
        """
        mine = self._mine()
        hold = mine._hold
        if hold.until_ms > hold.core.clock():
            return hold.token
        raise mine._not_held()

    @property
    def id(self) -> str:
        """The grant as opaque text, by which any process of the tenant can release or check it. Raises as ``token``."""
        mine, core = self._mine(), self._hold.core
        mine._is_named = True
        return LockID(core.tenant, mine.name, mine.token).text(core.signing_key)

    @property
    def lost(self) -> Signal[Reason]:
        """``await lock.lost`` ends, with the reason, when the lock is not held any more (``RELEASED`` when let go)."""
        mine = self._mine()
        if mine._lost is None:
            mine._lost = Signal()
            hold = mine._hold
            if hold.token and hold.state in (IDLE, RELEASING, LOST):
                mine._lost.set(hold.reason or Reason.RELEASED)
        return mine._lost

    @property
    def loss(self) -> Reason:
        """Why the lock was lost; NONE when it was not, or has been acquired since."""
        return self._mine()._hold.reason

    def on_lost(self, callback: LostCallback) -> None:
        """Call ``callback(reason)`` in the event loop when the lock is lost, also by the end of our own session; soon
        when it is lost already. A coroutine that it returns is run as a task."""
        if self._callbacks is None:
            self._callbacks = []
        self._callbacks.append(callback)
        if self.loss:
            self._link.tell(callback, self.loss)

    def _not_held(self) -> LockLost | NotHeld:
        hold = self._hold
        if hold.core.closed and hold.state is HELD:
            return NotHeld(f"lock {hold.name!r} is not held: the client was closed, or belongs to the parent process")
        if hold.state is LOST or hold.reason:
            return LockLost(hold.name, hold.token, hold.reason, hold.text)
        if hold.state is HELD:
            return LockLost(hold.name, hold.token, Reason.EXPIRED, "it could not be renewed in time")
        return NotHeld(f"lock {hold.name!r} is not held")

    # Holding.

    @overload
    async def acquire(self) -> Self: ...

    @overload
    async def acquire(self, blocking: bool = ..., timeout: Seconds | None = ...) -> bool: ...  # noqa: ASYNC109 - as below

    async def acquire(
        self,
        blocking: bool | None = None,
        timeout: Seconds | None = None,  # noqa: ASYNC109 - as other locks have it
    ) -> Self | bool:
        """Wait until the lock is held, as long as ``wait`` allows.

        With ``blocking`` or ``timeout``, as other locks have them, these decide how long, and the result is whether the
        lock was had.

        Raises :class:`LockTimeout` when it was not acquired in time, :class:`Unavailable` when the service could not be
        reached in time (then nothing is held, and nothing will be), :class:`AlreadyHeld` when the calling task has it
        through this object, :class:`QuotaExceeded`, :class:`CapacityMismatch`, :class:`SessionLost`. A cancelled
        acquire leaves nothing behind.
        """
        as_others = blocking is not None or timeout is not None
        wait_ms = wait_ms_of_call(blocking, timeout) if as_others else None
        if not self._hold.core.ready:
            await self._ready(wait_ms)
        try:
            task, place = self._link.current_task(), self
            if self._others is None and not self.in_block and self._hold.state is IDLE:
                self._taker = task
            else:
                behind = _behind(task) if not self.idle else None
                # Who waits for itself is told so.
                place = self._place(behind if self._is_of(behind) else task)
            await place.take(wait_ms)
            place._behind = _behind(task)
        except LockTimeout:
            if as_others:
                return False
            raise
        finally:
            if self._others is not None:
                self._tidy()
        return True if as_others else self

    async def _ready(self, wait_ms: int | None = None) -> None:
        """Before it is looked who uses this object: nobody else may come in between."""
        await self._link.ready((self._wait_ms if wait_ms is None else wait_ms) / 1000 or inf)

    async def take(self, wait_ms: int | None = None) -> None:
        """Acquire through this object itself, whoever else uses it. ``wait_ms``: other than the lock's own."""
        hold = self._hold
        core = hold.core
        if not core.ready:
            await self._ready(wait_ms)
        hold.wait_ms = self._wait_ms if wait_ms is None else wait_ms
        core.check_acquire(hold.name, hold.options)
        if hold.state is not IDLE:
            hold.check_clock()
            if hold.state is LOST:
                self.let_go()
            elif not self.idle:  # an agent may have told just now that it was released
                raise AlreadyHeld(f"this lock object of {hold.name!r} is in use; make another with client.lock()")
        if self._lost is not None and self._lost.is_set():
            self._lost = None
        self._released_by_id, self.handed_out = None, False
        waiter = self._link.waiter()
        listener = weakref.proxy(self)  # see __del__
        reporter = self._link.reporter
        try:
            if reporter is None:
                hold.acquire(waiter, listener)
                await waiter
            else:
                self._granted_ms = None
                self._granted_ms = await reporter.sampler.acquire(hold, waiter, listener)
                reporter.acquired.count += 1
        except BaseException as error:
            hold.give_up()
            if reporter is not None:
                reporter.not_acquired(error)
            raise
        if hold.until_ms <= core.clock():
            # Granted, and lost again before this task had its turn.
            lost = self._not_held()
            self.let_go()
            raise lost

    def abandon(self) -> None:
        """Whoever acquired it was interrupted, and knows nothing of it."""
        self._hold.give_up()

    async def release(self) -> None:
        """Let go. Raises :class:`LockLost` when it was lost before, :class:`NotHeld` when it was not held.

        Cancelling this does not cancel the release. ``OutcomeUnknown`` or ``Unavailable``: no answer came in time; the
        release goes on in the background.
        """
        if self._others is None:
            await self.give_up()
            return
        try:
            await self._mine().give_up()
        finally:
            self._tidy()

    async def give_up(self) -> None:
        """Let go of what this object itself has."""
        hold = self._hold
        hold.check_clock()
        if self._released_by_id is not None:
            released, self._released_by_id = self._released_by_id, None
            await self._link.shielded(released)
            return
        if hold.state is not HELD:
            lost = self._not_held()
            self.let_go()
            raise lost
        waiter = self._link.waiter()
        if self._link.reporter is None:
            hold.release(waiter)
        else:
            waiter = self._link.reporter.sampler.release(hold, waiter, self._granted_ms)
        if self._lost is not None:
            self._lost.set(Reason.RELEASED)
        await waiter

    def let_go(self) -> None:
        """Whoever took the lock need not wait for the last deadline that we were told."""
        if self._hold.state is LOST:
            self._hold.release(None)

    async def renew(self) -> None:
        """Renew the lease now (that of the whole session, in the lock's group, when it is held through one).

        Needed only with ``renew=False``. Raises :class:`LockLost` when it is over; ``OutcomeUnknown`` when no answer
        came in time.
        """
        mine = self._mine()
        hold = mine._hold
        hold.check_clock()
        if hold.lease is None or hold.state is not HELD:
            raise mine._not_held()
        waiter = self._link.waiter()
        if self._link.reporter is None:
            hold.lease.renew(waiter)
        else:
            waiter = self._link.reporter.call("renew", hold.name, waiter, partial(hold.lease.renew, waiter))
        await waiter
        if hold.state is not HELD:
            raise mine._not_held()

    async def extend(self, seconds: Seconds) -> None:
        """Renew the lease for so long, from now on and at each later renewal. Raises as :meth:`renew`."""
        mine = self._mine()
        if mine._hold.session is not None:
            raise InvalidArgument("this lock is held under its session's lease: make the session with another ttl")
        ttl_ms = ttl_ms_of(seconds)
        mine._hold.ttl_ms = ttl_ms
        if mine._hold.lease is not None:
            mine._hold.lease.ttl_ms = ttl_ms
        await mine.renew()

    async def locked(self) -> bool:
        """Whether anybody holds the name, as the service knows."""
        status, _, detail = await self._link.ask(Kind.GET, self.name)
        return status == Status.OK and bool(msgspec.convert(detail, LockView).holders)

    async def owned(self) -> bool:
        """Whether the lock is still ours, as the service knows; ``held`` says so without asking."""
        token = self._mine()._hold.token if self.held else 0
        return bool(token) and (await self._link.ask(Kind.CHECK, self.name, token))[0] == Status.OK

    def __call__(self, work: Callable[P, Coroutine[Any, Any, T]]) -> Callable[P, Coroutine[Any, Any, T]]:
        """As a decorator of a coroutine function: each call runs under the lock."""
        if not inspect.iscoroutinefunction(work):
            raise InvalidArgument("this lock decorates coroutine functions; holdfast.sync has one for others")

        @wraps(work)
        async def under_the_lock(*args: P.args, **kwargs: P.kwargs) -> T:
            async with self:
                return await work(*args, **kwargs)

        return under_the_lock

    # async with.

    async def __aenter__(self) -> Self:
        task = self._link.current_task()
        assert task is not None, "coroutines run in tasks"
        if not self._hold.core.ready:
            await self._ready()
        place = self
        if self._others is not None or self.in_block or self._hold.state is not IDLE:
            place = self._entrance(task)
        if place.in_block:
            raise AlreadyHeld(f"this object of lock {self.name!r} is in a block already; make another")
        place.in_block = True
        place._taker = task
        try:
            if place._hold.until_ms <= place._hold.core.clock():
                await place.take()
        except BaseException:
            place.in_block = False
            self._tidy()
            raise
        place.handed_out = place._cancelled = False
        behind = place._behind = _behind(task)
        if behind is not None:
            place._cancelling_behind = behind.cancelling()
        place._cancelling = task.cancelling()
        place._task = task
        return self

    async def __aexit__(
        self, exc_type: type[BaseException] | None, exc: BaseException | None, traceback: TracebackType | None
    ) -> None:
        task = asyncio.current_task(self._link.loop)
        place = self._entered_by(task) if self._others is not None else self
        entered, place._task = place._task, None
        cancelled, place._cancelled = place._cancelled, False
        lost = await place.leave(lost_for_certain=cancelled)
        if self._others is not None:
            self._tidy()
        if lost is None:
            return
        if cancelled:
            assert task is not None
            cancelled_by_others = task.uncancel() > (place._cancelling if task is entered else place._cancelling_behind)
            if exc is not None and (cancelled_by_others or exc_type is not asyncio.CancelledError):
                # Somebody else cancels too, or the body has its own error to tell.
                return
        elif exc is not None:
            return
        raise lost from exc

    def _entered_by(self, task: _Task | None) -> Self:
        """The block that ``task`` leaves."""
        places = (self, *(self._others or {}).values())
        left = (place for place in places if place._task is not None and place._task.done())
        return next((place for place in places if place._task is not None and place._body is task), next(left, self))

    async def leave(self, *, lost_for_certain: bool = False) -> LockLost | NotHeld | None:
        """The end of a block: let go, or say that the lock was lost. None when all is well, also when it was released
        within the block. A release that gets no answer is carried out in the background, or the lease runs out."""
        self.in_block = False
        hold = self._hold
        hold.check_clock()
        if hold.state is HELD:
            waiter = self._link.waiter()
            if self._link.reporter is None:
                hold.release(waiter)
            else:
                waiter = self._link.reporter.sampler.release(hold, waiter, self._granted_ms)
            if self._lost is not None:
                self._lost.set(Reason.RELEASED)
            try:
                await waiter
            except LockLost as loss:
                return loss  # an agent knew it before us
            except (OutcomeUnknown, Rejected):
                pass
            return None
        if hold.state is not LOST and not lost_for_certain:
            if self._released_by_id is not None:
                with contextlib.suppress(OutcomeUnknown, Rejected):
                    await self._link.shielded(self._released_by_id)
            return None
        lost = self._not_held()
        self.let_go()
        return lost

    # The core's listener.

    def hold_lost(self, reason: Reason, text: str) -> None:
        if self._link.reporter is not None:
            # A session that its owner ends lets go of its locks, which is no loss.
            self._link.reporter.lost(reason if self._hold.state is LOST else Reason.RELEASED, self._granted_ms)
        if reason != Reason.RELEASED:
            why = f"{reason.name}{f' ({text})' if text else ''}"
            self._link.log(logging.WARNING, "lost lock %r: %s", self.name, why)
        if self._lost is not None:
            self._lost.set(reason)
        for callback in self._callbacks or ():
            self._link.tell(callback, reason)
        if self._hold.state is RELEASING:
            # By its token, through this client: a block around it ends as after a release within it.
            self._released_by_id = self._hold.releasing
            return
        if reason == Reason.RELEASED and not self.in_block and not self._hold.core.closing:
            # Who released it wants the name free, and nobody here is in the middle of anything.
            self.let_go()
        task = self._body
        if task is None:
            return
        if asyncio.current_task(self._link.loop) is task:
            if self._hold.core.closing:
                return  # it closes the client, and may have left an asynchronous generator in the middle of the block
            # A call of its own found out. Python 3.11 cannot take back the cancel of a running task (uncancel leaves it
            # pending), so it is cancelled at its next await, if it is in the block then.
            self._link.loop.call_soon(self._cancel_body, task)
        else:
            self._cancel_body(task)

    @property
    def _body(self) -> _Task | None:
        """Which task is in the block: the one that entered it, unless that was done for another."""
        return self._behind if self._task is not None and self._task.done() else self._task

    def _cancel_body(self, task: _Task) -> None:
        if self._body is task and not self._cancelled:
            self._cancelled = True
            task.cancel()

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.name!r} {self._hold.state.name.lower()}>"


class Semaphore(Lock):
    """``permits`` of the ``capacity`` permits that go by one name; held, renewed and lost like a lock.

    The capacity is that of whoever holds or awaits permits already; asking with another raises
    :class:`CapacityMismatch`.
    """

    __slots__ = ()

    @property
    def permits(self) -> int:
        options = self._hold.options
        assert options is not None
        return options.permits

    @property
    def capacity(self) -> int:
        options = self._hold.options
        assert options is not None
        return options.capacity


def _is_a_call_of_ours(task: _Task) -> bool:
    """Whether all its work was to acquire, as with Python 3.11's ``wait_for``: it did so for whoever awaited it."""
    code = getattr(task.get_coro(), "cr_code", None)
    return code is not None and code.co_filename.startswith(_OURS)


def _behind(task: _Task | None) -> _Task | None:
    """Who awaits the end of ``task``, itself or by ``wait_for``, and goes on then with what it has acquired."""
    for callback, _ in getattr(task, "_callbacks", None) or ():
        if type(callback) is FunctionType:  # of gather and others, which go on with nothing
            continue
        awaiting = [callback]
        if type(callback) is partial and callback.func is _release_waiter:
            awaiting = [wakeup for wakeup, _ in callback.args[0]._callbacks or ()]
        for wakeup in awaiting:
            waiting = getattr(wakeup, "__self__", None)
            if isinstance(waiting, asyncio.Task):
                return waiting
    return None
