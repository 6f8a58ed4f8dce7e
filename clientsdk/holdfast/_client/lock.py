"""The lock's shell for asyncio. It adds coroutines for tasks, and cancels a block whose lock is lost.

A lock is held under a lease. The client renews the lease while it can reach the service. If it cannot, it stops relying
on the lease before the service can grant the name to another client:

    t=0    lease of 30 s granted, renewed at 10 s, 20 s, …
    t=20   the network is gone; the lease was last renewed by what left at t=20
    t=49.7 the lease is not valid any more: ``held`` is false, ``lost`` is set, an ``async with`` body is cancelled
    t=50+  the service may grant the name to another, with a higher token

A process that is stopped between looking and acting knows nothing of this. Against that only the *fencing token* helps:
the store has to know who is the latest before anything is read for a write (``docs/guide/fencing.md``).
"""

from __future__ import annotations

import asyncio
import inspect
import warnings
import weakref
from collections.abc import Callable, Coroutine
from contextvars import ContextVar
from functools import partial, wraps
from itertools import islice
from pathlib import Path
from sys import _getframe
from types import FrameType, FunctionType, TracebackType
from typing import TYPE_CHECKING, Any, Final, ParamSpec, Self, TypeVar, cast, overload

from holdfast._client.signals import Signal
from holdfast._util.arguments import Seconds, wait_ms_of_call
from holdfast.core.lock import IDLE, LOST, RELEASING, SessionOfLocks
from holdfast.core.session import SessionCore
from holdfast.errors import AlreadyHeld, HoldfastError, InvalidArgument, LockTimeout
from holdfast.protocol.frames import Options, Reason

from .base_lock import BaseLock, LostCallback, without_steal

if TYPE_CHECKING:
    from holdfast._transport.base import Connector

P = ParamSpec("P")
T = TypeVar("T")
_Task = asyncio.Task[Any]

_OURS: Final = str(Path(__file__).parents[1])
_release_waiter: Final = getattr(asyncio.tasks, "_release_waiter", None)
"""By which Python 3.11's ``wait_for`` hears of the end of its work, done by a task of its own; later ones make none."""
_own_places: Final[ContextVar[tuple[weakref.ref[Any], ...]]] = ContextVar("holdfast places", default=())
"""The places through which the current task, or a task that created it, has acquired shared lock objects."""
_OWN_PLACES_MAX: Final = 16


class Lock(BaseLock[_Task]):
    """One name. Made by :meth:`Client.lock`; costs nothing until used.

    Tasks may share the object. Each waits for its turn, and the object answers about the calling task's own grant. A
    task that holds the lock may enter ``async with`` without a new request. So may any task, once, if the task that
    acquired the lock has ended, or if the lock came from ``try_lock`` or ``steal``.

    ``async with lock:`` acquires and releases. When the lock is lost inside, the body is cancelled at its next await
    and the block raises :class:`LockLost`. Leaving the block never fails for a release that got no answer: it is
    carried out in the background, or the lease runs out.
    """

    __slots__ = ("_behind", "_cancelled", "_cancelling", "_cancelling_behind", "_client", "_generator", "_task")

    _link: Connector
    _lost: Signal[Reason] | None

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
        BaseLock.__init__(self, link, name, ttl_ms, wait_ms, options, session, renew)
        self._client = link.owner()
        """Keeps the client from being collected, and so from disconnecting."""
        self._task: asyncio.Task[object] | None = None
        """The task to cancel on a loss. It is set inside ``async with``."""
        self._generator = 0
        """The id of the frame that has entered the block, if it is an asynchronous generator's."""
        self._behind: _Task | None = None
        """The task that continues with the lock after the task that acquired or entered it has ended."""
        self._cancelled = False
        self._cancelling = self._cancelling_behind = 0
        """How often the two were being cancelled before the block."""

    def _release_when_orphaned(self) -> None:
        self._link.soon(self._look_after)

    def _look_after(self, _: _Task | None = None) -> None:
        taker = self._taker
        if taker is not None and taker.done():
            taker = self._behind if _is_a_call_of_ours(taker) else None
        if taker is not None and not taker.done():
            taker.add_done_callback(self._look_after)
            return
        was_held = self._remaining() > 0
        self.abandon()
        if was_held:
            text = f"lock {self._hold.name!r} was not released by the task that acquired it, which has ended"
            warnings.warn(text, ResourceWarning, stacklevel=2)

    def _follow_restart(self) -> None:
        """Begin anew if the test kit has restarted the client, unless a block has yet to learn of its loss."""
        link, old = self._link.latest(), self._hold
        blocks = [place._task for place in self._places if place._task is not None and not place._task.done()]
        if link is self._link or any(not task.get_loop().is_closed() for task in blocks):
            return
        # The listener is the ``Session``, whose module imports this one.
        session = None if old.session is None else cast(Any, cast(SessionCore, old.session).listener).core
        options = without_steal(old.options) if old.token else old.options
        self._link, self._task, self._behind, self._cancelled = link, None, None, False
        self._hold = link.hold(link.core, old.name, old.ttl_ms, self._wait_ms, options, session, old.renews)
        self._reset()

    # Tasks that share it.

    def _has_ended(self, taker: _Task) -> bool:
        return taker.done()

    def _is_of(self, taker: _Task | None) -> bool:
        if taker is None or self._taker is None:
            return False
        return self._taker is taker or (self._behind is taker and self._taker.done())

    @property
    def _is_orphaned(self) -> bool:
        return super()._is_orphaned and (self._behind is None or self._behind.done())

    def _bequeath(self, place: Self) -> None:
        """Let the tasks that the calling task creates find its place, as in ``asyncio.shield(lock.release())``."""
        kept = (known for known in _own_places.get() if (other := known()) is not None and other._is_used)
        _own_places.set((weakref.ref(place), *islice(kept, _OWN_PLACES_MAX - 1)))

    def _inherited(self) -> list[Self]:
        return [place for known in _own_places.get() if (place := known()) is not None]

    def _mine(self) -> Self:
        if self._link.successor is not None:
            self._follow_restart()
        return self._of(asyncio.current_task(self._link.loop)) if self._others else self

    @property
    def lost(self) -> Signal[Reason]:
        """``await lock.lost`` returns the reason once the lock is no longer held (``RELEASED`` after a release)."""
        mine = self._mine()
        mine._check_unambiguous()
        if mine._lost is None:
            mine._lost = Signal()
            hold = mine._hold
            if hold.token and hold.state in (IDLE, RELEASING, LOST):
                mine._lost.set(hold.reason or Reason.RELEASED)
        return mine._lost

    def on_lost(self, callback: LostCallback) -> None:
        """Call ``callback(reason)`` in the event loop when the lock is lost, also by the end of our own session; soon
        when it is lost already. A coroutine that it returns is run as a task."""
        self._add_callback(callback)
        if self.loss:
            self._link.tell(callback, self.loss)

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

        Returns the object that has the grant, which any task may use. For an ordinary lock that no other task is using,
        that is this object. ``blocking`` and ``timeout`` replace ``wait``, as in other lock libraries; the result is
        then whether the lock was acquired.

        Raises :class:`LockTimeout` when it was not acquired in time, :class:`Unavailable` when the service could not be
        reached in time (then nothing is held, and nothing will be), :class:`AlreadyHeld` when the calling task has it
        through this object, :class:`QuotaExceeded`, :class:`CapacityMismatch`, :class:`SessionLost`. A cancelled
        acquire leaves nothing behind.
        """
        as_others = blocking is not None or timeout is not None
        wait_ms = wait_ms_of_call(blocking, timeout) if as_others else None
        if not self._hold.core.ready:
            self._follow_restart()
            await self._ready(wait_ms)
        try:
            task, place = self._link.current_task(), self
            if self._others is None and self._hold.state is IDLE and not (self.in_block or self._awaits_release):
                self._taker = task
            else:
                behind = _behind(task) if not self.idle else None
                # Who waits for itself is told so.
                place = self._place(behind if self._is_of(behind) else task)
                self._bequeath(place)
            await place.take(wait_ms)
            place._behind = _behind(task)
        except LockTimeout:
            if as_others:
                return False
            raise
        finally:
            if self._others is not None:
                self._tidy()
        return True if as_others else place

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

    async def renew(self) -> None:
        """Renew the lease now (that of the whole session, in the lock's group, when it is held through one).

        Needed only with ``renew=False``. Raises :class:`LockLost` when it is over; ``OutcomeUnknown`` when no answer
        came in time.
        """
        await self._mine()._renew()

    async def extend(self, seconds: Seconds) -> None:
        """Renew the lease for so long, from now on and at each later renewal. Raises as :meth:`renew`."""
        await self._mine()._extend(seconds)

    async def locked(self) -> bool:
        """Whether anybody holds the name, as the service knows."""
        return await self._mine()._locked()

    async def owned(self) -> bool:
        """Whether the lock is still ours, as the service knows; ``held`` says so without asking."""
        return await self._mine()._owned()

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
        if not self._hold.core.ready:
            self._follow_restart()
            await self._ready()
        task = self._link.current_task()
        assert task is not None, "coroutines run in tasks"
        place = self
        if self._others is not None or self._hold.state is not IDLE or self.in_block or self._awaits_release:
            place = self._entrance(task)
            self._bequeath(place)
        if place.in_block:
            raise AlreadyHeld(f"this object of lock {place._hold.name!r} is in a block already; make another")
        place.in_block = True
        place._taker = task
        has_grant = False
        try:
            if place._hold.until_ms <= place._hold.core.clock():
                await place.take()
            has_grant = True
            place.handed_out = place._cancelled = False
            behind = place._behind = _behind(task)
            if behind is not None:
                place._cancelling_behind = behind.cancelling()
            place._cancelling = task.cancelling()
            frame = _getframe(1)
            place._generator = id(frame) if frame.f_code.co_flags & inspect.CO_ASYNC_GENERATOR else 0
        except BaseException:
            place.in_block = False
            if has_grant:  # a signal handler has raised
                place.abandon()
            self._tidy()
            raise
        place._task = task
        return place

    async def __aexit__(
        self, exc_type: type[BaseException] | None, exc: BaseException | None, traceback: TracebackType | None
    ) -> None:
        place = None
        try:
            task = asyncio.current_task(self._link.loop)
            place = self._entered_by(task, _getframe(1)) if self._others is not None else self
            entered, place._task = place._task, None
            cancelled, place._cancelled = place._cancelled, False
            place._block_ends(exc_type)
            lost = await place.leave(lost_for_certain=cancelled)
        except (asyncio.CancelledError, HoldfastError):
            raise  # the release goes on
        except BaseException:
            # A signal handler has raised, perhaps before the release was sent.
            if place is None:
                place = self._entered_by(asyncio.current_task(self._link.loop), _getframe(1))
            place._task, place.in_block = None, False
            place.abandon()
            raise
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

    def _entered_by(self, task: _Task | None, frame: FrameType) -> Self:
        """Return the place whose block ``task`` leaves in ``frame``. Another task may have entered it."""
        entered = [place for place in self._places if place._task is not None]
        found = (
            [place for place in entered if place._generator == id(frame)]
            or [place for place in entered if place._body is task]
            or [place for place in entered if place._task is not None and place._task.done()]
            or [place for place in entered if place._body is _behind(task)]
            or (entered if len(entered) == 1 else [self])
        )
        return found[0]

    def _rearm(self) -> None:
        if self._lost is not None and self._lost.is_set():
            self._lost = None

    def _notify_release(self) -> None:
        if self._lost is not None:
            self._lost.set(Reason.RELEASED)

    def _notify_loss(self, reason: Reason) -> None:
        if self._lost is not None:
            self._lost.set(reason)
        for callback in self._callbacks or ():
            self._link.tell(callback, reason)

    def _stop_block(self) -> None:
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


class Semaphore(Lock):
    """``permits`` of the ``capacity`` permits that go by one name; held, renewed and lost like a lock.

    Clients that hold or await permits have fixed the capacity. A request with another capacity raises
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
    """Tell whether the task only acquired for a task that awaits it, as in Python 3.11's ``wait_for``."""
    code = getattr(task.get_coro(), "cr_code", None)
    return code is not None and code.co_filename.startswith(_OURS)


def _behind(task: _Task | None) -> _Task | None:
    """Find the task that awaits ``task``, directly or by ``wait_for``, and then continues with its lock."""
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
