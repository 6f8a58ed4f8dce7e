"""The lock for threads. It adds the blocking calls to ``BaseLock``, and handles interruptions, forks and transport
changes."""

from __future__ import annotations

import threading
import weakref
from collections.abc import Callable, Coroutine
from functools import partial
from types import TracebackType
from typing import Any, Never, ParamSpec, Self, TypeVar, overload

from holdfast._client.base_lock import BaseLock, LostCallback
from holdfast._client.decorators import locked_function
from holdfast._client.ownership import CallPath, LossEvent, ThreadOwnership
from holdfast._sync.process import ProcessClient, ThreadTransport
from holdfast._util.arguments import Seconds, wait_ms_of_call
from holdfast._util.blocks import WithBlock, detect_skipped_exit, watch_block
from holdfast._util.clock import boottime_ms
from holdfast._util.fork import process_mutex
from holdfast._util.mistakes import NEEDS_PLAIN_WITH, hide_unknown, keyword_error
from holdfast._util.process_id import current_fork_marker
from holdfast.core.backend import BackendHold
from holdfast.core.grant import IDLE
from holdfast.core.lock import SessionOfLocks
from holdfast.errors import AlreadyHeld, HoldfastError, LockTimeout, Unavailable
from holdfast_common.protocol.frames import Reason
from holdfast_common.protocol.limits import WAIT_MS_MAX

P = ParamSpec("P")
T = TypeVar("T")


class Lock(ThreadOwnership, BaseLock[threading.Thread]):
    """A distributed lock for threads. Create it with :meth:`holdfast.sync.Client.lock`.

    ``with lock:`` acquires and releases the lock. Losing the lock does not interrupt the block, so check :attr:`held`
    or wait for :attr:`lost` between steps, and send :attr:`token` with every write. If the lock was lost, leaving the
    block raises ``LockLost``.

    Threads can share one lock object. Each waits for its turn, and the object's properties describe the calling
    thread's own grant. The call that has acquired the lock can enter ``with`` without a new request. To let another
    thread do so, give it the result of :meth:`hand_over`.

    A thread without a grant sees, and may release, another thread's grant. But if its own latest acquire has failed,
    :attr:`held` and :meth:`owned` are false.
    """

    _public_module = "holdfast.sync"
    _transport: ThreadTransport
    _lost_signal: LossEvent | None
    _grant_count = 0
    """The number of times that the lock was acquired through this object."""
    _is_cancelled = False
    """Whether the grant was abandoned after an error or an interruption. Its release may not have been sent yet."""

    def _bind(
        self, process: ProcessClient, session: Callable[[], SessionOfLocks] | None = None, max_hold_ms: int = 0
    ) -> Self:
        """Finish initialising a new lock. ``process`` provides the transport and ``session`` the lease, also after a
        fork."""
        self._process = process
        self._session = session
        self._max_hold_ms = max_hold_ms
        self._process_marker = current_fork_marker()
        """The marker of the process to which the grants of this object belong."""
        self._restarts = process.restarts
        self._handles_mutex = threading.RLock()
        if max_hold_ms:
            self._hold.limit_silence(max_hold_ms)
        return self

    def _release_when_orphaned(self) -> None:
        """Release a lock whose object the program has dropped, once its thread or its wrapping block has ended."""
        self._process.release_when_orphaned(self._transport, self, self._relying_owner)

    def _schedule_expiry_check(self) -> None:
        self._process.schedule_expiry_check(self._transport, self._hold)

    # Changing the transport: after a fork, after a restart of the client, and when an agent comes or goes.

    def _follow_transport(self) -> None:
        """Switch to the current transport. A held lock stays on its old one until it is released, except in a forked
        child."""
        if self._transport is self._process.transport or self._remaining_s():
            return
        if self._process_marker == current_fork_marker():
            self._start_afresh(is_forked=False)
            return
        with process_mutex():  # Several threads of a child may make their first calls together.
            if self._process_marker != current_fork_marker():
                self._replace_mutexes()
                self._start_afresh(is_forked=True)

    def _start_afresh(self, *, is_forked: bool) -> None:
        """Reset this object on the current transport, unless a thread of this process still uses it."""
        with self._handles_mutex:
            self._process_marker = current_fork_marker()
            predates_restart = self._predates_restart
            if is_forked or predates_restart or not self._has_users:
                lost = self._find_handle(self._caller())._lost_signal  # the program may have kept this event
                if predates_restart and lost is not None:
                    lost.clear()
                self._switch_transport()
                self._reset()
                self._lost_signal = lost

    @property
    def _predates_restart(self) -> bool:
        """Whether the test kit has restarted the client, and every block and thread has already seen the lock's
        loss."""
        return self._restarts != self._process.restarts and not self._has_other_users

    def _switch_transport(self) -> None:
        """Replace the hold with an unused one on the current transport."""
        old, transport = self._hold, self._process.transport
        if old.state is not IDLE and not old.core.closed:
            # Another object takes over the old hold, so that its end is not mistaken for the end of the new one.
            old_handle = self._clone()
            old_handle._hold, old_handle._is_id_exposed = old, True
            if self._lost_signal is not None and self._is_granted:
                # Set the event here, because the other object could set it after the next acquire has cleared it.
                self._lost_signal.set_lost()
            old.set_listener(old_handle)
            self._transport.call_in_background(old_handle._release_old_hold)
        session = self._session() if self._session is not None else None
        hold = transport.hold(transport.core, old.name, old.ttl_ms, self._wait_ms, old.options, session, old.renews)
        hold.limit_silence(self._max_hold_ms)
        self._transport, self._hold, self._id_release_waiter = transport, hold, None
        self._restarts = self._process.restarts

    def _new_idle_hold(self) -> BackendHold:
        hold = super()._new_idle_hold()
        hold.limit_silence(self._max_hold_ms)
        return hold

    def _release_old_hold(self) -> None:
        self._hold.check_expiry()
        self.cancel_or_release()

    def _run(self, step: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine on the transport through which the lock is held, and block until it returns."""
        transport = self._transport if not self._transport.core.closed else self._process.transport
        return transport.run(step)

    # The state of a handle.

    @property
    def _is_abandoned(self) -> bool:
        # A closed transport is no such sign: the client replaces a broken one, and that loses its locks.
        is_inherited = self._process_marker != current_fork_marker() or self._restarts != self._process.restarts
        return is_inherited or self._is_cancelled or self._process.is_closed

    def _clone(self) -> Self:
        return super()._clone()._bind(self._process, self._session, self._max_hold_ms)

    def _remaining_s(self) -> float:
        return 0.0 if self._is_cancelled else super()._remaining_s()

    def _caller_handle(self) -> Self:
        """Return the copy of this lock object that the calling thread or, in a thread pool, its current job uses."""
        # A loss is reported until the next acquire.
        if self._transport is not self._process.transport and (not self._hold.reason or self._predates_restart):
            self._follow_transport()
        return self._find_own_handle() if self._other_handles else self

    # Losses.

    @property
    def id(self) -> str:
        """The LockID, a string with which any process of the tenant can release or check this grant.

        Raises:
            LockLost: If the lock was lost.
            NotHeld: If the lock was released or never acquired.
        """
        self._caller_handle()._transport.watch_losses()  # a release by this id waits for this client's confirmation
        return super().id

    @property
    def lost(self) -> threading.Event:
        """An event that is set when the lock is lost. A release through this object does not set it."""
        handle = self._caller_handle()
        handle._check_unambiguous()
        handle._transport.watch_losses()
        with handle._handles_mutex:
            event = handle._lost_signal = handle._lost_signal or LossEvent()
            if handle._hold.reason or handle._id_release_waiter is not None:
                event.set_lost()
        return event

    def on_lost(self, callback: LostCallback) -> None:
        """Register a function to call when the lock is lost, including when its session is ended.

        If the lock is already lost, the function is called soon.

        Args:
            callback: The function. It receives the :class:`~holdfast.Reason`. Callbacks run one after another in a
                thread of the client, and may use the client.
        """
        handle = self._caller_handle()
        with self._handles_mutex:
            self._add_callback(callback)
        if handle._hold.reason:
            handle._transport.submit_user_callback(callback, handle._hold.reason)
        handle._transport.watch_losses()

    def _reset_lost_signal(self) -> None:
        if self._lost_signal is not None:
            self._lost_signal.forget_loss()

    def _notify_loss(self, reason: Reason) -> None:
        if self._lost_signal is not None or self._callbacks:
            hold, callbacks = self._hold, list(self._callbacks or ())
            token = hold.token if self._has_ended_for(hold, reason) else None
            self._transport.notify(partial(self._deliver_loss, token, callbacks), reason)

    def _deliver_loss(self, token: int | None, callbacks: list[LostCallback], reason: Reason) -> None:
        with self._handles_mutex:
            if self._lost_signal is not None and self._hold.token == token:  # else the lock has been acquired again
                self._lost_signal.set_lost()
        for callback in callbacks:
            self._transport.submit_user_callback(callback, reason)

    # Acquiring.

    @overload
    def acquire(self) -> Self: ...

    @overload
    def acquire(self, blocking: bool = ..., timeout: Seconds | None = ...) -> bool: ...

    @hide_unknown
    def acquire(self, blocking: bool | None = None, timeout: Seconds | None = None, **unknown: Never) -> Self | bool:
        """Wait until the lock is held, up to the ``wait`` with which the lock was created.

        An acquire that is interrupted or fails leaves the queue, and cannot obtain the lock later.

        Args:
            blocking: Whether to wait. If false, the client tries once.
            timeout: The longest time to wait in seconds, in place of ``wait``. With -1 the client waits as with
                ``wait=None``.

        Returns:
            Without arguments, the lock object that has the grant. For an ordinary lock that no other thread is using,
                that is this object. With ``blocking`` or ``timeout``, whether the lock was acquired, as in other lock
                libraries.

        Raises:
            LockTimeout: If the lock was not acquired in time, and neither ``blocking`` nor ``timeout`` was passed.
            Unavailable: If the service did not respond within the client's ``timeout``.
            AlreadyHeld: If the calling thread already holds the lock through this object, or the session holds the
                name.
            QuotaExceeded: If a quota of the tenant is used up.
            CapacityMismatch: If a semaphore of this name is in use with a different capacity.
            SessionLost: If the lock's session has ended.
        """
        if unknown:
            raise keyword_error(self.acquire, unknown)
        self._note_attempt()
        path = self._identify_call()
        if blocking is None and timeout is None:
            return self._acquire(None, path)
        try:
            self._acquire(wait_ms_of_call(blocking, timeout), path)
        except LockTimeout:
            return False
        return True

    def _acquire(self, wait_ms: int | None, path: CallPath | None) -> Self:
        """Acquire through the calling thread's copy of this object, and return it. ``path`` identifies the caller."""
        transport = self._process.transport
        if self._transport is not transport:
            self._follow_transport()
        handle = None
        try:
            with self._handles_mutex:
                handle = self._handle_to_acquire(path)
                handle._is_acquiring = True
                handle._note_change()  # a reader without the mutex may have filed the new handle as unused
            handle._acquire_with_fallback(wait_ms, transport)
            self._note_success()
        except BaseException as error:
            if handle is None:
                raise  # this object itself may be in use by another thread
            if isinstance(error, AlreadyHeld):
                handle._is_acquiring = False  # this thread keeps what it acquired before
            else:
                self._cancel_or_release_handle(handle)
            raise
        return handle

    def _acquire_with_fallback(self, wait_ms: int | None, transport: ThreadTransport) -> None:
        """Acquire through this object itself. If the agent ends meanwhile, retry through a router if the URL names one.

        ``transport`` is the process's current transport, which the caller has just looked up.
        """
        if self._transport is not transport and not self._remaining_s():
            self._switch_transport()
        started_ms, definite = boottime_ms(), True
        while True:
            try:
                (transport.run if self._transport is transport else self._run)(self.run_acquire(wait_ms))
                break
            except HoldfastError as error:
                error.definite = definite = definite and error.definite
                if not (isinstance(error, Unavailable) and self._transport.is_broken):
                    raise
                requested_ms, now_ms = self._hold.wait_ms, boottime_ms()
                wait_ms = requested_ms if requested_ms in (0, WAIT_MS_MAX) else requested_ms - int(now_ms - started_ms)
                options = self._hold.options
                if wait_ms < 0 or (options is not None and options.steal):  # a second steal could hit another holder
                    raise
                started_ms = now_ms
                self._switch_transport()
        if self._lost_signal is not None or self._callbacks:
            self._transport.watch_losses()  # the program may have subscribed to losses on an earlier transport
        if self._lost_signal is not None and self._lost_signal.is_set():
            with self._handles_mutex:
                if not self._hold.reason:  # else it has been lost again
                    self._lost_signal.clear()
        self._grant_count += 1
        self._is_acquiring = self._is_cancelled = False
        if self._table_ref is not None:
            self._note_change()

    def _cancel_or_release_handle(self, handle: Self) -> None:
        """Clean up after a call that failed or was interrupted, so that no lock is held without the caller knowing."""
        try:
            handle._is_cancelled = True
            if handle._is_active:
                handle._transport.call_in_background(handle.cancel_or_release)
            else:
                handle._transport.call_soon(handle.cancel_or_release)  # the acquire may not have begun yet
        finally:
            handle._is_acquiring = False  # last: from here on another thread may acquire through it
        with self._handles_mutex:
            self._prune_handles(handle)

    # Holding and releasing.

    def hand_over(self) -> Self:
        """Give up the ownership of the caller's grant without releasing it, so that another thread can continue.

        Returns:
            A lock object that has only this grant. The first block on it enters without waiting, and ``release()``
                works too. Other users of the original object keep waiting.

        Raises:
            InvalidArgument: If a block runs under the grant.
            LockLost: If the lock has been lost.
            NotHeld: If the lock is not held.
        """
        handle = self._caller_handle()
        with self._handles_mutex:
            return self._hand_over(handle)

    def release(self) -> None:
        """Release the lock. Interrupting this call does not cancel the release.

        Raises:
            LockLost: If the lock had been lost.
            NotHeld: If the lock was not held.
            OutcomeUnknown: If no response arrived in time. The release continues in the background.
            Unavailable: If the service could not be reached in time. The release continues in the background.
        """
        if self._unreleased_losses or self._other_handles:
            self._caller_handle()  # After a fork, this replaces the mutex.
            with self._handles_mutex:
                self._check_late_release(threading.current_thread())
        self._run_release(type(self).release_or_raise)

    def _run_release(self, step: Callable[[Self], Coroutine[Any, Any, None]]) -> None:
        """Run a step that releases the caller's grant. The grant is released even if the step is interrupted."""
        handle = snapshot = None
        try:
            is_fast_path = self._other_handles is None and self._transport is self._process.transport
            handle = self if is_fast_path else self._caller_handle()
            snapshot = (handle._owner, handle._grant_count)
            (self._transport.run if is_fast_path else handle._run)(step(handle))
        except BaseException:
            handle = self._caller_handle() if handle is None else handle
            with self._handles_mutex:
                if not handle._is_reused_since(snapshot):
                    self._cancel_or_release_handle(handle)
            raise
        if self._other_handles is not None or self._table_ref is not None:
            with self._handles_mutex:
                self._prune_handles(handle)

    def _is_reused_since(self, snapshot: tuple[threading.Thread | None, int] | None) -> bool:
        """Return whether a call is acquiring through this object, or has done so since the state ``snapshot`` was
        read."""
        return self._is_acquiring or snapshot not in (None, (self._owner, self._grant_count))

    def renew(self) -> None:
        """Renew the lease now. This is only needed for a lock that was created with ``renew=False``.

        If the lock is held through a session, this renews the session's lease in the lock's shard group.

        Raises:
            LockLost: If the lock has been lost.
            NotHeld: If the lock is not held.
            OutcomeUnknown: If no response arrived in time, so that the request may or may not have taken effect.
        """
        handle = self._caller_handle()
        with handle._noting_loss():
            handle._run(handle._renew())

    def extend(self, seconds: Seconds) -> None:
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
            handle._run(handle._extend(seconds))

    def locked(self) -> bool:
        """Ask the service whether the lock is held by any client.

        Returns:
            Whether the name has at least one holder.

        Raises:
            Unavailable: If the service did not respond within the client's ``timeout``.
        """
        handle = self._caller_handle()
        return handle._run(handle._query_locked())

    def owned(self) -> bool:
        """Ask the service whether the caller still holds the lock. :attr:`held` checks this without a request.

        Returns:
            Whether the caller's grant is still valid. For a caller without a grant, the result is false if its latest
                acquire on this object has failed, and otherwise describes any current grant of this object.

        Raises:
            Unavailable: If the service did not respond within the client's ``timeout``.
        """
        handle, thread = self._caller_handle(), self._caller()
        if self._is_denied(handle, thread):
            return False
        # Check again, because another thread may have taken over the idle handle meanwhile.
        return handle._run(handle._query_owned()) and not self._is_denied(handle, thread)

    # Blocks.

    def __call__(self, work: Callable[P, T]) -> Callable[P, T]:
        """Decorate a function, so that each call of it runs under the lock.

        Args:
            work: The function to decorate.

        Returns:
            The decorated function.

        Raises:
            InvalidArgument: If ``work`` is a generator or coroutine function, whose body would run after the release.
        """
        return locked_function(self, work)

    __aenter__ = NEEDS_PLAIN_WITH

    def __enter__(self) -> Self:
        block = watch_block(self)  # first, because other greenlets may run during the next steps
        self._note_attempt()
        transport = self._process.transport
        if self._transport is not transport:
            self._follow_transport()
        handle, entered, is_acquiring = self, False, False
        thread = threading.current_thread()
        try:
            with self._handles_mutex:
                handle = self._handle_to_enter(thread)
                if handle.in_block:
                    raise AlreadyHeld(
                        f"the lock object for {handle._hold.name!r} is already in a block: create another"
                    )
                # Set first: a lock that is lost later is released at the end of the block, not acquired again.
                entered = handle.in_block = True
                handle._note_change()
            if block is not None:
                block.clean_up = partial(handle._end_skipped_block, weakref.ref(block))
            handle._note_block_start(block)
            if handle._hold.state is IDLE or not handle._remaining_s():
                is_unsettled = handle._is_grant_unsettled(thread)
                is_acquiring = handle._is_acquiring = True
                if is_unsettled:
                    handle._run(handle._confirm_grant())
                    handle._is_acquiring = False
                else:
                    handle._acquire_with_fallback(None, transport)
            self._note_success()
        except BaseException:
            if entered:
                # An interrupted statement also releases a grant that it was entering. Reserve the handle until then.
                is_acquiring = handle._is_acquiring = is_acquiring or block is not None
                handle._block, handle.in_block = None, False
            if is_acquiring:
                self._cancel_or_release_handle(handle)
            raise
        return handle

    @detect_skipped_exit
    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        handle = snapshot = None
        try:
            is_fast_path = self._other_handles is None and self._transport is self._process.transport
            handle = self if is_fast_path else self._exiting_handle()
            snapshot, handle._block = (handle._owner, handle._grant_count), None
            handle._on_block_end(kind)
            loss_error = (self._transport.run if is_fast_path else handle._run)(handle.exit_block())
        except BaseException:
            handle = self._exiting_handle() if handle is None else handle
            with self._handles_mutex:
                if not handle._is_reused_since(snapshot):
                    handle._end_interrupted_block()
            raise
        if self._other_handles is not None or self._table_ref is not None:
            with self._handles_mutex:
                self._prune_handles(handle)
        if loss_error is not None and error is None:
            raise loss_error

    def _end_skipped_block(self, block_ref: weakref.ref[WithBlock]) -> None:
        """Clean up after a ``with`` statement, unless its block has ended: another thread may have this object now."""
        if self._block is block_ref():
            self._end_interrupted_block()

    def _end_interrupted_block(self) -> None:
        """Release this object's grant without waiting, because its block has ended without completing
        :meth:`exit_block`."""
        try:
            if self._process_marker == current_fork_marker():  # else the grant is the parent's
                self._cancel_or_release_handle(self)
        finally:
            self._block, self.in_block = None, False
