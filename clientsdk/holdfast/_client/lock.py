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
import warnings
import weakref
from collections.abc import Callable, Coroutine
from types import TracebackType
from typing import TYPE_CHECKING, Any, Never, ParamSpec, Self, TypeVar, cast, overload

from holdfast._client.decorators import locked_coroutine_function
from holdfast._client.signals import Signal
from holdfast._util.arguments import Seconds, wait_ms_of_call
from holdfast._util.fork import notice_fork
from holdfast._util.mistakes import NEEDS_ASYNC_WITH, hide_unknown, keyword_error
from holdfast.core.grant import IDLE, LOST, RELEASING
from holdfast.core.lock import SessionOfLocks
from holdfast.core.session import SessionCore
from holdfast.errors import AlreadyHeld, HoldfastError, LockLost, LockTimeout
from holdfast_common.protocol.frames import Options, Reason

from .base_lock import BaseLock, LostCallback
from .ownership import AcquireCall, LossSignal, TaskOwnership, mark_as_coroutine_function

if TYPE_CHECKING:
    from holdfast._transport.base import Transport

P = ParamSpec("P")
T = TypeVar("T")
_Task = asyncio.Task[Any]


class Lock(TaskOwnership, BaseLock[_Task]):
    """A distributed lock for asyncio. Create it with :meth:`holdfast.Client.lock`.

    ``async with lock:`` acquires and releases the lock. If the lock is lost inside the block, the body is cancelled at
    its next ``await`` and the block raises ``LockLost``. If the release at the end of the block gets no response, no
    error is raised: the release continues in the background, or the lease expires.

    Tasks can share one lock object. Each waits for its turn, and the object's properties describe the calling task's
    own grant. The call that has acquired the lock can enter ``async with`` without a new request. To let another task
    do so, give it the result of :meth:`hand_over`.

    A task without a grant sees, and may release, another task's grant. But if its own latest acquire has failed,
    :attr:`held` and :meth:`owned` are false.
    """

    __slots__ = ("_awaiter_cancel_count", "_cancel_count", "_cancelled_by_loss", "_client")

    _public_module = "holdfast"
    _transport: Transport
    _lost_signal: LossSignal | None

    def __init__(
        self,
        link: Transport,
        name: str,
        ttl_ms: int,
        wait_ms: int,
        options: Options | None,
        session: SessionOfLocks | None,
        renew: bool,
    ) -> None:
        BaseLock.__init__(self, link, name, ttl_ms, wait_ms, options, session, renew)
        self._client = link.client_ref()
        """A reference that keeps the client from being garbage collected, which would disconnect it."""
        # The fields of TaskOwnership are set here, which saves a call for each lock.
        self._acquire_call = self._awaiter = self._block_task = None
        self._wait_for_callers, self._generator_id = (), 0
        self._cancelled_by_loss = False
        self._cancel_count = self._awaiter_cancel_count = 0
        """The ``cancelling()`` counts of ``_block_task`` and ``_awaiter`` when the block was entered."""

    def _release_when_orphaned(self) -> None:
        self._transport.call_soon(self._release_if_owner_ended)

    def _release_if_owner_ended(self, _: _Task | None = None) -> None:
        """Release a lock whose object the program has dropped, as soon as the task that relies on it has ended."""
        owner = self._relying_owner
        if owner is not None and not owner.done():
            owner.add_done_callback(self._release_if_owner_ended)
            return
        was_held = self._remaining_s() > 0
        self.cancel_or_release()
        if was_held:
            text = f"lock {self._hold.name!r} was not released by the task that acquired it, which has ended"
            warnings.warn(text, ResourceWarning, stacklevel=2)

    def _follow_restart(self) -> None:
        """Reset the lock if the test kit has restarted the client, unless a running block has yet to see that it was
        lost."""
        transport, old = self._transport.latest(), self._hold
        if transport is self._transport:
            return
        blocks = [
            handle._block_task
            for handle in self._handles
            if handle._block_task is not None and not handle._block_task.done()
        ]
        if any(not task.get_loop().is_closed() for task in blocks):
            return
        if not old.core.closed and any(handle._remaining_s() or not handle.idle for handle in self._handles):
            return  # The kit keeps the old transport open for this lock.
        # The listener is the ``Session``, whose module imports this one.
        session = None if old.session is None else cast(Any, cast(SessionCore, old.session).listener).core
        self._transport, self._block_task, self._cancelled_by_loss = transport, None, False
        self._forget_owner()
        self._hold = transport.hold(
            transport.core, old.name, old.ttl_ms, self._wait_ms, old.options, session, old.renews
        )
        self._reset()

    def _caller_handle(self) -> Self:
        """Return the copy of this lock object that the calling task uses, after following a restart by the test kit."""
        notice_fork()
        if self._transport.successor is not None:
            self._follow_restart()
        return self._find_own_handle() if self._other_handles else self

    # Losses.

    @property
    def lost(self) -> Signal[Reason]:
        """A signal that is set when the lock is no longer held.

        ``await lock.lost`` returns the reason, which is ``Reason.RELEASED`` after a normal release.
        """
        handle = self._caller_handle()
        handle._check_unambiguous()
        handle._transport.follow_loop()
        if handle._lost_signal is None:
            handle._lost_signal = LossSignal()
            hold = handle._hold
            if hold.token and hold.state in (IDLE, RELEASING, LOST):
                handle._lost_signal.set(hold.reason or Reason.RELEASED)
        handle._lost_signal.note_reader(self._caller())
        return handle._lost_signal

    def on_lost(self, callback: LostCallback) -> None:
        """Register a function to call when the lock is lost, including when its session is ended.

        If the lock is already lost, the function is called soon.

        Args:
            callback: The function. It runs in the event loop and receives the :class:`~holdfast.Reason`. If it returns
                a coroutine, that is run as a task.
        """
        self._transport.follow_loop()
        self._add_callback(callback)
        if self.loss:
            self._transport.notify(callback, self.loss)

    # Holding.

    @overload
    def acquire(self) -> Coroutine[Any, Any, Self]: ...

    @overload
    def acquire(self, blocking: bool = ..., timeout: Seconds | None = ...) -> Coroutine[Any, Any, bool]: ...

    @mark_as_coroutine_function
    @hide_unknown
    def acquire(
        self, blocking: bool | None = None, timeout: Seconds | None = None, **unknown: Never
    ) -> Coroutine[Any, Any, Self | bool]:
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
        if unknown:
            raise keyword_error(self.acquire, unknown)
        # This is not ``async def``, because it must see its caller before gather or shield move it to another task.
        return self._acquire(self._identify_call(), blocking, timeout)

    async def _acquire(self, call: AcquireCall | None, blocking: bool | None, wait: Seconds | None) -> Self | bool:
        returns_bool = blocking is not None or wait is not None
        hold = self._hold
        core = hold.core
        if self._is_first_acquire and type(self) is Lock and not returns_bool and core.ready:
            # This is ``run_acquire`` for the usual case. A further coroutine or call is a measurable cost in a busy
            # process.
            transport = self._transport
            task = transport.current_task()
            self._note_first_acquire(task, call)
            self._is_first_acquire = False
            core.check_acquire(hold.name, hold.options)
            waiter = transport.waiter()
            try:
                self._is_acquiring = True
                if transport.reporter is None:
                    hold.acquire(waiter, weakref.proxy(self))
                    await waiter
                else:
                    self._granted_ms = await transport.reporter.sampler.acquire(hold, waiter, weakref.proxy(self))
                    transport.reporter.acquired.count += 1
            except BaseException as error:
                self._on_acquire_failed(hold, error)
                raise
            finally:
                self._is_acquiring = False
            if hold.until_ms <= core.clock():
                raise self._discard_lost_grant()
            self._note_acquired(self, task, call)
            return self
        wait_ms = wait_ms_of_call(blocking, wait) if returns_bool else None
        if not core.ready:
            self._follow_restart()
            await self._prepare_transport(wait_ms)
        handle = self
        try:
            task = self._transport.current_task()
            handle = self._handle_to_acquire(task, call)
            try:
                handle._is_acquiring = True
                handle._note_change()
                await handle.run_acquire(wait_ms)
            finally:
                handle._is_acquiring = False
            self._note_acquired(handle, task, call)
        except LockTimeout:
            if returns_bool:
                return False
            raise
        finally:
            self._prune_handles(handle)
        return True if returns_bool else handle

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
        return self._hand_over(self._caller_handle())

    async def release(self) -> None:
        """Release the lock. Cancelling this call does not cancel the release.

        Raises:
            LockLost: If the lock had been lost.
            NotHeld: If the lock was not held.
            OutcomeUnknown: If no response arrived in time. The release continues in the background.
            Unavailable: If the service could not be reached in time. The release continues in the background.
        """
        notice_fork()
        hold = self._hold
        if self._unreleased_losses or self._other_handles:
            self._check_late_release(self._transport.current_task())
        is_shared = self._other_handles is not None or self._table_ref is not None
        if type(self) is Lock and not is_shared and hold.until_ms > hold.core.clock():
            # This is ``release_or_raise`` for a valid lock, without a coroutine of its own.
            try:
                await self._start_release()
            except LockLost as loss:
                self._note_late_loss(loss)
                raise
            return
        handle = self if self._other_handles is None else self._caller_handle()
        try:
            await handle.release_or_raise()
        finally:
            self._prune_handles(handle)

    async def renew(self) -> None:
        """Renew the lease now. This is only needed for a lock that was created with ``renew=False``.

        If the lock is held through a session, this renews the session's lease in the lock's shard group.

        Raises:
            LockLost: If the lock has been lost.
            NotHeld: If the lock is not held.
            OutcomeUnknown: If no response arrived in time, so that the request may or may not have taken effect.
        """
        handle = self._caller_handle()
        with handle._noting_loss():
            await handle._renew()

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
        handle = self._caller_handle()
        with handle._noting_loss():
            await handle._extend(seconds)

    async def locked(self) -> bool:
        """Ask the service whether the lock is held by any client.

        Returns:
            Whether the name has at least one holder.

        Raises:
            Unavailable: If the service did not respond within the client's ``timeout``.
        """
        return await self._caller_handle()._query_locked()

    @mark_as_coroutine_function
    def owned(self) -> Coroutine[Any, Any, bool]:
        """Ask the service whether the caller still holds the lock. :attr:`held` checks this without a request.

        Returns:
            Whether the caller's grant is still valid. For a caller without a grant, the result is false if its latest
                acquire on this object has failed, and otherwise describes any current grant of this object.

        Raises:
            Unavailable: If the service did not respond within the client's ``timeout``.
        """
        return self._owned(self._caller())  # Like ``acquire``, this must see its caller before shield moves it.

    async def _owned(self, caller: _Task | None) -> bool:
        handle = self._caller_handle()
        return not self._is_denied(handle, caller) and await handle._query_owned()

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

    __enter__ = NEEDS_ASYNC_WITH

    async def __aenter__(self) -> Self:
        self._note_attempt(self._caller())
        if not self._hold.core.ready:
            self._follow_restart()
            await self._prepare_transport()
        task = self._transport.current_task()
        assert task is not None, "coroutines run in tasks"
        handle = self._handle_to_enter(task)
        if handle.in_block:
            raise AlreadyHeld(f"the lock object for {handle._hold.name!r} is already in a block: create another")
        handle.in_block = True
        has_grant = False
        try:
            handle._note_block_owner(task)
            if not handle._is_valid:
                await (handle._confirm_grant() if handle._is_grant_unsettled(task) else handle.run_acquire())
            has_grant = True
            self._note_success(task)
            handle._start_block(task, handle._note_block_start(task))
        except BaseException:
            handle._block_task, handle.in_block = None, False
            if has_grant:  # a signal handler has raised
                handle.cancel_or_release()
            self._prune_handles(handle)
            raise
        return handle

    def _start_block(self, task: _Task, awaiter: _Task | None) -> None:
        """Prepare for a loss, which cancels ``task``, or its ``awaiter`` once it has ended."""
        self._cancelled_by_loss = False
        self._cancel_count = task.cancelling()
        if awaiter is not None:
            self._awaiter_cancel_count = awaiter.cancelling()

    async def __aexit__(
        self, exc_type: type[BaseException] | None, exc: BaseException | None, traceback: TracebackType | None
    ) -> None:
        handle = None
        try:
            notice_fork()
            handle = self._exiting_handle() if self._other_handles is not None else self
            entering_task, handle._block_task = handle._block_task, None
            cancelled, handle._cancelled_by_loss = handle._cancelled_by_loss, False
            handle._on_block_end(exc_type)
            loss_error = await handle.exit_block(lost_for_certain=cancelled)
        except (asyncio.CancelledError, HoldfastError):
            if handle is not None:
                handle._note_change()
            raise  # the release continues in the background
        except BaseException:
            # A signal handler has raised, perhaps before the release was sent.
            if handle is None:
                handle = self._exiting_handle()
            handle._block_task, handle.in_block = None, False
            handle.cancel_or_release()
            raise
        if self._other_handles is not None or self._table_ref is not None:
            self._prune_handles(handle)
        if loss_error is not None:
            handle._raise_loss(loss_error, exc, entering_task, cancelled=cancelled)

    def _raise_loss(
        self, loss_error: Exception, exc: BaseException | None, entering_task: _Task | None, *, cancelled: bool
    ) -> None:
        """Raise ``loss_error`` at the end of the block that the task ``entering_task`` began, unless ``exc`` takes
        precedence."""
        if cancelled:
            task = asyncio.current_task(self._transport.loop)
            assert task is not None
            cancelled_by_others = task.uncancel() > (
                self._cancel_count if task is entering_task else self._awaiter_cancel_count
            )
            if exc is not None and (cancelled_by_others or type(exc) is not asyncio.CancelledError):
                # The task was also cancelled from elsewhere, or the body raised its own error. Let that propagate.
                return
        elif exc is not None:
            return
        raise loss_error from exc

    def _reset_lost_signal(self) -> None:
        if self._lost_signal is not None and self._lost_signal.is_set():
            self._lost_signal = None

    def _notify_release(self) -> None:
        if self._lost_signal is not None:
            self._lost_signal.set(Reason.RELEASED)

    def _notify_loss(self, reason: Reason) -> None:
        if self._lost_signal is not None:
            self._lost_signal.set(reason)
        for callback in self._callbacks or ():
            self._transport.notify(callback, reason)

    def _interrupt_block(self) -> None:
        """Cancel the task that runs the ``async with`` body, because the lock is lost."""
        task = self._body_task
        if task is None:
            return
        if asyncio.current_task(self._transport.loop) is task:
            if self._hold.core.closing:
                return  # the task is closing the client, and may have left an asynchronous generator inside the block
            # A call of the task itself has noticed the loss. Python 3.11 cannot undo the cancellation of a running task
            # (uncancel leaves it pending), so cancel the task at its next await, if it is still in the block then.
            self._transport.loop.call_soon(self._cancel_body, task)
        else:
            self._cancel_body(task)

    def _cancel_body(self, task: _Task) -> None:
        if self._body_task is task and not self._cancelled_by_loss:
            self._cancelled_by_loss = True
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
