"""The lock for asyncio. It adds the public coroutines to ``BaseLock``, and cancels a block whose lock is lost.

A lock is held under a lease. The client renews the lease while it can reach the service. If it cannot, it stops relying
on the lease before the service can grant the name to another client::

    t=0    A lease of 30 s is granted. It is renewed at 10 s, 20 s, and so on.
    t=20   The network fails, just after a successful renewal.
    t=49.7 The lease is no longer valid: ``held`` is false, ``lost`` is set, an ``async with`` body is cancelled.
    t=50+  The service may grant the name to another client, with a higher token.

A process that is paused between checking the lock and acting on it notices none of this. Only the fencing token
protects against that: the store must learn the newest token before the holder reads the data that it will overwrite
(``docs/guide/fencing.md``).
"""

from __future__ import annotations

import asyncio
import contextlib
import warnings
import weakref
from collections.abc import Callable, Coroutine
from contextvars import Context, ContextVar
from itertools import islice
from types import FrameType, TracebackType
from typing import TYPE_CHECKING, Any, Final, ParamSpec, Self, TypeVar, cast, overload

from holdfast._client.decorators import locked_coroutine_function
from holdfast._client.signals import Signal
from holdfast._util import introspection
from holdfast._util.arguments import Seconds, wait_ms_of_call
from holdfast._util.introspection import direct_awaiter, generator_id, get_frame, wait_for_callers
from holdfast.core.grant import IDLE, LOST, RELEASING
from holdfast.core.lock import SessionOfLocks
from holdfast.core.session import SessionCore
from holdfast.errors import AlreadyHeld, HoldfastError, LockLost, LockTimeout
from holdfast.protocol.frames import Mode, Options, Reason

from .base_lock import BaseLock, LostCallback
from .lineage import AcquireCall

if TYPE_CHECKING:
    from holdfast._transport.base import Connector

P = ParamSpec("P")
T = TypeVar("T")
_Task = asyncio.Task[Any]
_Callers = tuple[tuple[_Task, Context], ...]

_own_places: Final[ContextVar[tuple[weakref.ref[Any], ...]]] = ContextVar("holdfast places", default=())
"""The per-task copies of shared lock objects through which the current task, or one of its ancestors, has acquired."""
_OWN_PLACES_MAX: Final = 16


class Lock(BaseLock[_Task]):
    """A distributed lock for asyncio. Create it with :meth:`holdfast.Client.lock`.

    ``async with lock:`` acquires and releases the lock. If the lock is lost inside the block, the body is cancelled at
    its next ``await`` and the block raises ``LockLost``. If the release at the end of the block gets no response, no
    error is raised: the release continues in the background, or the lease expires.

    Tasks can share one lock object. Each waits for its turn, and the object's properties describe the calling task's
    own grant. The call that has acquired the lock can enter ``async with`` without a new request. To let another task
    do so, give it the result of :meth:`hand_over`.
    """

    __slots__ = (
        "_behind", "_call", "_callers", "_cancelled", "_cancelling", "_cancelling_behind", "_client", "_generator",
        "_task",
    )  # fmt: skip

    _public_module = "holdfast"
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
        """A reference that keeps the client from being garbage collected, which would disconnect it."""
        self._task: asyncio.Task[object] | None = None
        """The task to cancel on a loss. It is set inside ``async with``."""
        self._generator = 0
        """The id of the frame that entered the ``async with`` block, if that frame belongs to an asynchronous
        generator."""
        self._behind: _Task | None = None
        """The task that continues with the lock after the task that acquired or entered it has ended."""
        self._call: AcquireCall | None = None
        """The call that has acquired through this object. It is None once a block has the grant."""
        self._callers: _Callers = ()
        """The tasks whose calls of ``wait_for`` ran the latest acquire."""
        self._cancelled = False
        self._cancelling = self._cancelling_behind = 0
        """The ``cancelling()`` counts of ``_task`` and ``_behind`` when the block was entered."""

    def _release_when_orphaned(self) -> None:
        self._link.soon(self._look_after)

    def _look_after(self, _: _Task | None = None) -> None:
        owner = self._owner
        if owner is not None and owner.done():
            # The caller goes on relying on an acquire that ran in a helper task.
            owner = self._behind if self._call is None else self._call.task
        if owner is not None and not owner.done():
            owner.add_done_callback(self._look_after)
            return
        was_held = self._remaining() > 0
        self.abandon()
        if was_held:
            text = f"lock {self._hold.name!r} was not released by the task that acquired it, which has ended"
            warnings.warn(text, ResourceWarning, stacklevel=2)

    def _follow_restart(self) -> None:
        """Reset the lock if the test kit has restarted the client, unless a running block has yet to see that it was
        lost."""
        link, old = self._link.latest(), self._hold
        blocks = [place._task for place in self._places if place._task is not None and not place._task.done()]
        if link is self._link or any(not task.get_loop().is_closed() for task in blocks):
            return
        if not old.core.closed and any(place._remaining() or not place.idle for place in self._places):
            return  # The kit keeps the old link open for this lock.
        # The listener is the ``Session``, whose module imports this one.
        session = None if old.session is None else cast(Any, cast(SessionCore, old.session).listener).core
        self._link, self._task, self._behind, self._callers, self._cancelled = link, None, None, (), False
        self._hold = link.hold(link.core, old.name, old.ttl_ms, self._wait_ms, old.options, session, old.renews)
        self._reset()

    # Sharing between tasks.

    def _has_ended(self, owner: _Task) -> bool:
        return owner.done()

    def _is_of(self, owner: _Task | None) -> bool:
        if owner is None or self._owner is None:
            return False
        return self._owner is owner or (self._owner.done() and (self._behind is owner or self._caller is owner))

    @property
    def _caller(self) -> _Task | None:
        """The task to which ``wait_for`` has returned the grant: the innermost caller that is still running."""
        for task, _ in self._callers:
            if not task.done():
                return task
        return None

    @property
    def _is_orphaned(self) -> bool:
        return super()._is_orphaned and (self._behind is None or self._behind.done()) and self._caller is None

    def _heir_test(self) -> Callable[[_Task], bool] | None:
        return None if self._call is None else self._call.includes

    def _is_of_caller(self, owner: _Task) -> bool:
        return super()._is_of_caller(owner) or self._is_of(direct_awaiter(owner))

    def _forget_owner(self) -> None:
        self._owner, self._behind, self._callers = None, None, ()

    def _place(self, owner: _Task | None) -> Self:
        """Reuse the task's lock object, even if one of its acquires runs in a helper task of ``wait_for``."""
        others = self._others or {}
        if owner is None or owner in others:
            return super()._place(owner)
        callers = wait_for_callers(owner)

        def is_own(place: Self) -> bool:
            return place._is_of(owner) or (any(place._is_of(task) for task, _ in callers) and not place._is_valid)

        before = next((key for key, other in others.items() if is_own(other)), None)
        if before is not None:
            place = others[owner] = others.pop(before)
        else:
            place = self if is_own(self) else super()._place(owner)
        place._owner = owner
        return place

    def _may_enter(self, place: Self, owner: _Task) -> bool:
        call, runner, locks = place._call, place._owner, (self, place)
        if call is None or place._path is None or place._asks:
            return place._is_of(owner)
        if runner is not None and runner is not call.task and not runner.done():
            return runner is owner  # It has awaited a coroutine that another task had created.
        if owner is call.task:
            return place.handed_out or introspection.continues_call(call.path, locks, owner)
        if runner is None or not runner.done():
            return False
        is_result = introspection.has_returned(runner, locks)
        for caller, _ in wait_for_callers(owner):
            # In later versions of Python, ``wait_for(work())`` runs in the caller's task.
            if caller is call.task:
                return call.has_started(owner) and place._blocks_copies
            if is_result and caller is place._caller and introspection.was_started_with(owner, locks):
                return place._blocks_copies
        if is_result and (place._behind is owner or introspection.caller_refers_to(runner, owner)):
            return True
        if call.has_returned_to(owner, locks):
            return not self._recipients(call, place)
        # A task that runs only the acquire counts as the acquiring task, unless it is a helper that asyncio started.
        has_ended = place._caller is None if call.task is not runner and place._behind else call.task.done()
        is_given = has_ended and call.has_started(owner) and introspection.was_started_with(owner, locks)
        return is_given and self._recipients(call, place) == [owner]

    def _recipients(self, call: AcquireCall, place: Self) -> list[_Task]:
        """Return the tasks that may be working under the grant. A task that waits for its own grant is not."""
        waiting = {other._owner for other in self._places if other._is_used}
        return [task for task in call.recipients((self, place)) if task not in waiting]

    @property
    def _blocks_copies(self) -> bool:
        """Whether a copy of this lock object has to wait for as long as this one holds the lock."""
        options = self._hold.options
        if options is not None and options.mode == Mode.PERMITS:
            return 2 * options.permits > options.capacity
        return options is None or options.mode in (Mode.EXCLUSIVE, Mode.TREE)

    def _bequeath(self, place: Self) -> None:
        """Let the tasks that the calling task creates see its grant in ``place``.

        ``asyncio.shield(lock.release())`` needs this, because it runs the release in a new task. If the calling task is
        a helper of ``wait_for``, the same applies to the tasks that its callers create.
        """
        _remember(place)
        for _, context in wait_for_callers(self._link.current_task()):
            with contextlib.suppress(RuntimeError):  # The caller shares this task's context.
                context.run(_remember, place)

    def _inherited(self) -> list[Self]:
        return [place for known in _own_places.get() if (place := known()) is not None]

    def _mine(self) -> Self:
        if self._link.successor is not None:
            self._follow_restart()
        return self._of(asyncio.current_task(self._link.loop)) if self._others else self

    @property
    def lost(self) -> Signal[Reason]:
        """A signal that is set when the lock is no longer held.

        ``await lock.lost`` returns the reason, which is ``Reason.RELEASED`` after a normal release.
        """
        mine = self._mine()
        mine._check_unambiguous()
        if mine._lost is None:
            mine._lost = Signal()
            hold = mine._hold
            if hold.token and hold.state in (IDLE, RELEASING, LOST):
                mine._lost.set(hold.reason or Reason.RELEASED)
        return mine._lost

    def on_lost(self, callback: LostCallback) -> None:
        """Register a function to call when the lock is lost, including when its session is ended.

        If the lock is already lost, the function is called soon.

        Args:
            callback: The function. It runs in the event loop and receives the :class:`~holdfast.Reason`. If it returns
                a coroutine, that is run as a task.
        """
        self._add_callback(callback)
        if self.loss:
            self._link.tell(callback, self.loss)

    # Holding.

    @overload
    def acquire(self) -> Coroutine[Any, Any, Self]: ...

    @overload
    def acquire(self, blocking: bool = ..., timeout: Seconds | None = ...) -> Coroutine[Any, Any, bool]: ...

    @introspection.mark_as_coroutine_function
    def acquire(self, blocking: bool | None = None, timeout: Seconds | None = None) -> Coroutine[Any, Any, Self | bool]:
        """Wait until the lock is held, up to the ``wait`` with which the lock was created.

        An acquire that is cancelled or fails leaves the queue, and cannot obtain the lock later.

        Args:
            blocking: Whether to wait. If false, the client tries once.
            timeout: The longest time to wait in seconds, in place of ``wait``. With -1 the client waits as with
                ``wait=None``.

        Returns:
            Without arguments, the lock object that has the grant. For an ordinary lock that no other task is using,
                that is this object. With ``blocking`` or ``timeout``, whether the lock was acquired, as in other lock
                libraries.

        Raises:
            LockTimeout: If the lock was not acquired in time, and neither ``blocking`` nor ``timeout`` was passed.
            Unavailable: If the service did not respond within the client's ``timeout``.
            AlreadyHeld: If the calling task already holds the lock through this object, or the session holds the name.
            QuotaExceeded: If a quota of the tenant is used up.
            CapacityMismatch: If a semaphore of this name is in use with a different capacity.
            SessionLost: If the lock's session has ended.
        """
        # This is not ``async def``, because it must see its caller before gather or shield move it to another task.
        try:
            task = self._link.current_task() if self._link.core.ready else asyncio.current_task()
        except RuntimeError:  # The caller is outside the client's event loop.
            task = None
        return self._acquire(None if task is None else AcquireCall(task, get_frame(1)), blocking, timeout)

    async def _acquire(self, call: AcquireCall | None, blocking: bool | None, wait: Seconds | None) -> Self | bool:
        as_others = blocking is not None or wait is not None
        path = None if call is None else call.path
        hold = self._hold
        core = hold.core
        if self._is_new and type(self) is Lock and not as_others and core.ready:
            # This is ``take`` for the usual case. A further coroutine or call is a measurable cost in a busy process.
            link = self._link
            task = self._owner = link.current_task()
            self._call, self._path, self._callers = call, path, wait_for_callers(task)
            self._is_new = False
            core.check_acquire(hold.name, hold.options)
            waiter = link.waiter()
            try:
                self._asks = True
                if link.reporter is None:
                    hold.acquire(waiter, weakref.proxy(self))
                    await waiter
                else:
                    self._granted_ms = await link.reporter.sampler.acquire(hold, waiter, weakref.proxy(self))
                    link.reporter.acquired.count += 1
            except BaseException as error:
                self._withdraw(hold, error)
                raise
            finally:
                self._asks = False
            if hold.until_ms <= core.clock():
                raise self._lost_at_once()
            self._behind = direct_awaiter(task) or self._caller
            if call is not None and call.may_be_eager:
                call.find_awaiters()
            return self
        wait_ms = wait_ms_of_call(blocking, wait) if as_others else None
        if not core.ready:
            self._follow_restart()
            await self._ready(wait_ms)
        try:
            task, place = self._link.current_task(), self
            if self._others is None and self.idle and not (self.in_block or self._awaits_release):
                self._owner = task
            else:
                behind = direct_awaiter(task) if not self.idle else None
                # Reuse the place of the awaiting task, so that it gets AlreadyHeld instead of waiting for itself.
                place = self._place(behind if self._is_of(behind) else task)
                self._bequeath(place)
            if not place._is_valid or place._owner is task:  # else the grant keeps its owner, and AlreadyHeld is raised
                place._behind, place._callers = None, wait_for_callers(task)
            if not place._is_valid:
                place._call, place._path = call, path
            try:
                place._asks = True
                await place.take(wait_ms)
            finally:
                place._asks = False
            place._behind = direct_awaiter(task) or place._caller
            if call is not None and call.may_be_eager:
                call.find_awaiters()
        except LockTimeout:
            if as_others:
                return False
            raise
        finally:
            if self._others is not None:
                self._tidy()
        return True if as_others else place

    def hand_over(self) -> Self:
        """Give up the ownership of the caller's grant without releasing it, so that another task can continue.

        Returns:
            A lock object that has only this grant. The first block on it enters without waiting, and ``release()``
                works too. Other users of the original object keep waiting.

        Raises:
            InvalidArgument: If a block runs under the grant.
            LockLost: If the lock has been lost.
            NotHeld: If the lock is not held.
        """
        return self._hand_over(self._mine())

    async def release(self) -> None:
        """Release the lock. Cancelling this call does not cancel the release.

        Raises:
            LockLost: If the lock had been lost.
            NotHeld: If the lock was not held.
            OutcomeUnknown: If no response arrived in time. The release continues in the background.
            Unavailable: If the service could not be reached in time. The release continues in the background.
        """
        hold = self._hold
        if self._unreleased or self._others:
            self._check_late_release(self._link.current_task())
        if self._others is not None:
            try:
                await self._mine().give_up()
            finally:
                self._tidy()
        elif type(self) is Lock and hold.until_ms > hold.core.clock():
            # This is ``give_up`` for a valid lock, without a coroutine of its own.
            try:
                await self._release()
            except LockLost as loss:
                self._note_late_loss(loss)
                raise
        else:
            await self.give_up()

    async def renew(self) -> None:
        """Renew the lease now. This is only needed for a lock that was created with ``renew=False``.

        If the lock is held through a session, this renews the session's lease in the lock's shard group.

        Raises:
            LockLost: If the lock has been lost.
            NotHeld: If the lock is not held.
            OutcomeUnknown: If no response arrived in time, so that the request may or may not have taken effect.
        """
        await self._mine()._renew()

    async def extend(self, seconds: Seconds) -> None:
        """Renew the lease now with a new duration, which also applies to all later renewals.

        Args:
            seconds: The new duration of the lease, from 0.1 to 86,400 seconds.

        Raises:
            InvalidArgument: If ``seconds`` is out of range, or the lock is held through a session.
            LockLost: If the lock has been lost.
            NotHeld: If the lock is not held.
            OutcomeUnknown: If no response arrived in time, so that the request may or may not have taken effect.
        """
        await self._mine()._extend(seconds)

    async def locked(self) -> bool:
        """Ask the service whether the lock is held by any client.

        Returns:
            Whether the name has at least one holder.

        Raises:
            Unavailable: If the service did not respond within the client's ``timeout``.
        """
        return await self._mine()._locked()

    async def owned(self) -> bool:
        """Ask the service whether the caller still holds the lock. :attr:`held` checks this without a request.

        Returns:
            Whether the caller's grant is still valid.

        Raises:
            Unavailable: If the service did not respond within the client's ``timeout``.
        """
        return await self._mine()._owned()

    def __call__(self, work: Callable[P, Coroutine[Any, Any, T]]) -> Callable[P, Coroutine[Any, Any, T]]:
        """Decorate a coroutine function, so that each call of it runs under the lock.

        Args:
            work: The function to decorate.

        Returns:
            The decorated function.

        Raises:
            InvalidArgument: If ``work`` is not a coroutine function.
        """
        return locked_coroutine_function(self, work)

    # async with.

    async def __aenter__(self) -> Self:
        if not self._hold.core.ready:
            self._follow_restart()
            await self._ready()
        task = self._link.current_task()
        assert task is not None, "coroutines run in tasks"
        place = self
        if (
            self._others is not None
            or self._asks
            or self._hold.state is not IDLE
            or self.in_block
            or self._awaits_release
        ):
            place = self._entrance(task)
            self._bequeath(place)
        if place.in_block:
            raise AlreadyHeld(f"the lock object for {place._hold.name!r} is already in a block: create another")
        place.in_block = True
        place._owner = task
        place._call = place._path = None
        has_grant = False
        try:
            place._behind, place._callers = None, wait_for_callers(task)
            if place._hold.until_ms <= place._hold.core.clock():
                await place.take()
            has_grant = True
            place._generator = generator_id(get_frame(1))
            place._begin_block(task)
        except BaseException:
            place._task, place.in_block = None, False
            if has_grant:  # a signal handler has raised
                place.abandon()
            self._tidy()
            raise
        return place

    def _begin_block(self, task: _Task) -> None:
        """Make a loss cancel ``task``."""
        self.handed_out = self._cancelled = False
        behind = self._behind = direct_awaiter(task) or (self._caller if self._callers else None)
        if behind is not None:
            self._cancelling_behind = behind.cancelling()
        self._cancelling = task.cancelling()
        self._task = task

    async def __aexit__(
        self, exc_type: type[BaseException] | None, exc: BaseException | None, traceback: TracebackType | None
    ) -> None:
        place = None
        try:
            task = asyncio.current_task(self._link.loop)
            place = self._entered_by(task, get_frame(1)) if self._others is not None else self
            entered, place._task = place._task, None
            cancelled, place._cancelled = place._cancelled, False
            place._block_ends(exc_type)
            lost = await place.leave(lost_for_certain=cancelled)
        except (asyncio.CancelledError, HoldfastError):
            raise  # the release continues in the background
        except BaseException:
            # A signal handler has raised, perhaps before the release was sent.
            if place is None:
                place = self._entered_by(asyncio.current_task(self._link.loop), get_frame(1))
            place._task, place.in_block = None, False
            place.abandon()
            raise
        if self._others is not None:
            self._tidy()
        if lost is not None:
            place._raise_loss(lost, exc, entered, cancelled=cancelled)

    def _raise_loss(
        self, lost: Exception, exc: BaseException | None, entered: _Task | None, *, cancelled: bool
    ) -> None:
        """Raise ``lost`` at the end of the block that the task ``entered`` began, unless ``exc`` takes precedence."""
        if cancelled:
            task = asyncio.current_task(self._link.loop)
            assert task is not None
            cancelled_by_others = task.uncancel() > (self._cancelling if task is entered else self._cancelling_behind)
            if exc is not None and (cancelled_by_others or type(exc) is not asyncio.CancelledError):
                # The task was also cancelled from elsewhere, or the body raised its own error. Let that propagate.
                return
        elif exc is not None:
            return
        raise lost from exc

    def _entered_by(self, task: _Task | None, frame: FrameType) -> Self:
        """Return the lock object whose block ``task`` is leaving in ``frame``. Another task may have entered that
        block."""
        entered = [place for place in self._places if place._task is not None]
        found = (
            [place for place in entered if place._generator == id(frame)]
            or [place for place in entered if place._body is task]
            or [place for place in entered if place._task is not None and place._task.done()]
            or [place for place in entered if place._body is direct_awaiter(task)]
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
                return  # the task is closing the client, and may have left an asynchronous generator inside the block
            # A call of the task itself has noticed the loss. Python 3.11 cannot undo the cancellation of a running task
            # (uncancel leaves it pending), so cancel the task at its next await, if it is still in the block then.
            self._link.loop.call_soon(self._cancel_body, task)
        else:
            self._cancel_body(task)

    @property
    def _body(self) -> _Task | None:
        """The task that runs the ``async with`` body. If the entering task has ended, this is the task that awaited
        it."""
        return self._behind if self._task is not None and self._task.done() else self._task

    def _cancel_body(self, task: _Task) -> None:
        if self._body is task and not self._cancelled:
            self._cancelled = True
            task.cancel()


class Semaphore(Lock):
    """A lock on some permits of a distributed semaphore. Create it with :meth:`holdfast.Client.semaphore`.

    It is acquired, renewed, released and lost like a :class:`Lock`. While any client holds or awaits permits, the
    capacity is fixed, and a request with a different capacity raises ``CapacityMismatch``.
    """

    __slots__ = ()

    @property
    def permits(self) -> int:
        """The number of permits that this object acquires."""
        options = self._hold.options
        assert options is not None
        return options.permits

    @property
    def capacity(self) -> int:
        """The total number of permits of the semaphore."""
        options = self._hold.options
        assert options is not None
        return options.capacity


def _remember(place: Lock) -> None:
    kept = (known for known in _own_places.get() if (other := known()) is not None and other._is_used)
    _own_places.set((weakref.ref(place), *islice(kept, _OWN_PLACES_MAX - 1)))
