"""The lock logic that is common to asyncio and threads.

Each step, such as an acquire or a release, is a coroutine that awaits only the transport's waiters. So either an event
loop or the calling thread can run it. The two subclasses :class:`holdfast.Lock` and :class:`holdfast.sync.Lock` add the
public methods that wait for the steps.

The state is kept in the lock object's *hold* (see :mod:`holdfast.core.lock`). A program sees three states::

    not held ── run_acquire ─→ held ── release ─→ not held
                                │
                                └── hold_lost ─→ lost ── release ─→ not held

``held`` and ``token`` read the clock, so they show an expiry even before the hold calls ``hold_lost``. ``loss`` keeps
its reason until the next acquire. The step that releases depends on the occasion:

- ``release_or_raise`` implements ``release()``. It raises ``LockLost`` or ``NotHeld`` if the lock is not held.
- ``exit_block`` ends a ``with`` block. It returns a loss instead of raising it.
- ``_confirm_grant`` begins a block that is meant for an existing grant. It gives up a lost one and raises the loss.
- ``release_if_lost`` releases only a lost grant, without waiting.
- ``cancel_or_release`` cleans up after a caller that was interrupted or has ended, without waiting. The program has not
  asked for a release, so a lost grant is only forgotten if another process may have renewed it.

A lock object's ``hand_over()`` passes the grant to another task or thread. The hold stays HELD.
"""

from __future__ import annotations

import contextlib
import logging
import weakref
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from math import inf
from typing import TYPE_CHECKING, Any, ClassVar, Final, Literal, Protocol, Self, TypeVar

import msgspec

from holdfast._util.arguments import Seconds, max_duration_ms_of, ttl_ms_of
from holdfast._util.local_object import LocalObject
from holdfast.core.duration import DurationLimit
from holdfast.core.grant import HELD, IDLE, LOST, RELEASING
from holdfast.core.lock import Hold, SessionOfLocks
from holdfast.core.runtime import Waiter
from holdfast.errors import AlreadyHeld, InvalidArgument, LockLost, LockTimeout, NotHeld, OutcomeUnknown, Rejected
from holdfast_common.protocol.frames import Kind, LockView, Mode, Options, Reason, Status
from holdfast_common.protocol.security.lockid import LockID

from .callbacks import CallbackChain
from .ownership import Owner, SharedLockObject

if TYPE_CHECKING:
    from holdfast.core.backend import Backend, BackendHold
    from holdfast.core.call import Answer
    from holdfast.core.lease import GroupClient
    from holdfast.otel import Reporter

LAZY_MS: Final = 4.0
"""How long a lazy release waits for the next write. The documented limit is 5 ms, because timers fire late."""

T = TypeVar("T")
LostCallback = Callable[[Reason], object]


class LockTransport(Protocol):
    """The transport to a router or an agent, as a lock uses it. See :class:`holdfast._transport.base.Transport`."""

    @property
    def core(self) -> Backend: ...
    @property
    def hold(self) -> Callable[[Any, str, int, int, Options | None, SessionOfLocks | None, bool], BackendHold]: ...
    @property
    def waiter(self) -> Callable[[], Any]: ...
    @property
    def reporter(self) -> Reporter | None: ...
    @property
    def releases_lazily(self) -> bool: ...
    @property
    def note_own_hold(self) -> Callable[[LockTimeout, object, bytes], None] | None: ...
    async def ask(
        self, kind: Kind, name: str, token: int = 0, options: Options | None = None, group: GroupClient | None = None
    ) -> Answer: ...
    async def ready(self, limit_s: float, /) -> None: ...
    def shielded(self, waiter: Any, /) -> Awaitable[None]: ...
    def advance(self) -> None: ...
    def call_soon(self, callback: Callable[[], object], /) -> None: ...
    def notify(self, callback: Callable[[T], object], value: T, /) -> None: ...
    def log(self, level: int, text: str, /, *args: object) -> None: ...


class BaseLock(SharedLockObject[Owner], LocalObject):
    """The base class of all lock objects.

    When tasks or threads share a lock object, each acquires through its own copy, called its *handle* (see
    :mod:`.ownership`). Public properties describe the caller's handle. The step coroutines act on the object itself and
    never check the current task or thread, because another thread may run them.
    """

    __slots__ = (
        "__weakref__",
        "_callbacks",
        "_granted_ms",
        "_hold",
        "_id_release_waiter",
        "_is_acquiring",
        "_is_first_acquire",
        "_is_id_exposed",
        "_is_lazy",
        "_lost_signal",
        "_max_duration_ms",
        "_transport",
        "_wait_ms",
    )  # fmt: skip

    _public_module: ClassVar[str]
    """The module from which programs import the class."""

    def __init__(
        self,
        link: LockTransport,
        name: str,
        ttl_ms: int,
        wait_ms: int,
        options: Options | None,
        session: SessionOfLocks | None,
        renew: bool,
    ) -> None:
        # The fields of SharedLockObject are set here, which saves a call for each lock.
        self._owner = self._call_path = self._other_handles = self._table_ref = self._blocking_handle = None
        self._unreleased_losses = self._is_release_counted = self._loss_raised_to = None
        self.is_preacquired = self.in_block = self._awaits_release = self._is_lazy = False
        self._attempts = {}
        self._is_acquiring = False
        """Whether a task or thread is inside an acquire of this object.

        The hold of a failed acquire is idle before its caller has resumed and cleaned up.
        """
        self._is_first_acquire = True
        """Whether a plain lock has never been asked to acquire, so that it has no earlier state to check or reset."""
        self._transport = link
        self._wait_ms = wait_ms
        self._max_duration_ms = 0
        self._hold = link.hold(link.core, name, ttl_ms, wait_ms, options, session, bool(renew))
        self._lost_signal: Any = None
        """The ``lost`` signal or event of the subclass, created on first use."""
        self._callbacks: list[LostCallback] | CallbackChain[LostCallback] | None = None
        self._id_release_waiter: Waiter | None = None
        """The waiter for a release by LockID that went through this client. It is kept until this object is released
        too."""
        self._is_id_exposed = False
        """Whether the program has read the LockID, in which case another process may release the lock."""
        self._granted_ms: float | None = None
        """The time at which the lock was granted, if telemetry is measuring how long it is held."""

    def __del__(self) -> None:
        try:
            hold = self._hold
        except AttributeError:  # __init__ has failed
            return
        if hold.state is IDLE or hold.core.closed:
            return
        hold.set_listener(self)  # keeps this object alive for its callbacks
        if not hold.renews:
            self._schedule_expiry_check()
        elif not self._is_id_exposed:
            self._release_when_orphaned()

    # Provided by the subclasses for asyncio and threads.

    def _release_when_orphaned(self) -> None:
        """Release the lock when its task or thread ends. The program has dropped the lock object but may still rely on
        it."""
        raise NotImplementedError

    def _schedule_expiry_check(self) -> None:
        """Make the client notice when the lease expires. The program has dropped the lock object and cannot check
        it."""

    def _notify_loss(self, reason: Reason) -> None:
        """Set ``lost`` and call the callbacks."""
        raise NotImplementedError

    def _notify_release(self) -> None:
        """React to the holder's own release. Called only if ``_lost_signal`` exists."""

    def _reset_lost_signal(self) -> None:
        """Prepare ``_lost_signal`` for the next grant. Called only if it exists."""

    def _interrupt_block(self) -> None:
        """Interrupt the ``with`` block that is running under the lost lock. Only the asyncio subclass can do this."""

    # Sharing.

    def _copy(self) -> Self:
        hold = self._hold
        other = type(self)(
            self._transport, hold.name, hold.ttl_ms, self._wait_ms, hold.options, hold.session, hold.renews
        )
        other._is_lazy = self._is_lazy
        return other

    def _clone(self) -> Self:
        if self._callbacks is None:
            self._callbacks = []
        other = self._copy()
        other._callbacks = self._callbacks
        if self._max_duration_ms:
            other._with_max_duration(self._max_duration_ms / 1000)
        return other

    def _add_callback(self, callback: LostCallback) -> None:
        if self._callbacks is None:
            self._callbacks = []
        self._callbacks.append(callback)

    def _hand_over(self, handle: Self) -> Self:
        """Detach the grant in ``handle`` from this object and from its owner, and return an object that has only it."""
        if not handle._is_valid:
            raise handle._error_for_caller()
        if handle.in_block:
            raise InvalidArgument(
                f"lock {handle.name!r} is released when its block ends: use acquire() to hand it over"
            )
        if handle is self and not self._block_may_adopt_grant:
            handle = self._clone()
            handle._hold, self._hold = self._hold, handle._hold
            handle._lost_signal, self._lost_signal = self._lost_signal, None
            handle._granted_ms, handle._is_id_exposed, handle._is_first_acquire = (
                self._granted_ms,
                self._is_id_exposed,
                False,
            )
            handle._hold.set_listener(weakref.proxy(handle))
        self._disown(handle)
        return handle

    def _reset(self) -> None:
        super()._reset()
        self._lost_signal = self._id_release_waiter = None
        self._is_id_exposed = self._is_acquiring = False

    @property
    def _is_active(self) -> bool:
        """Whether this object itself is acquiring the lock, holds it, or has lost it without releasing it yet."""
        return self._hold.state is not IDLE

    @property
    def idle(self) -> bool:
        """Whether this object itself has no pending request, no grant and no unreleased loss.

        :meta private:
        """
        return not (self._is_acquiring or self._is_active)

    @property
    def _is_granted(self) -> bool:
        return self._hold.state is HELD or self._hold.state is LOST

    @property
    def _is_valid(self) -> bool:
        return self._hold.until_ms > self._hold.core.clock()

    @property
    def _is_grant_unreleased(self) -> bool:
        # Without a reason, the program has released the grant by its LockID through this client.
        has_grant = self._is_granted or (self._awaits_release and bool(self._hold.reason))
        return has_grant and not (self._is_acquiring or self._is_abandoned)

    @property
    def _is_abandoned(self) -> bool:
        """Whether the program has given up the grant without a release, as by closing the client."""
        return self._hold.core.closing or self._hold.core.closed

    # Arguments.

    @property
    def name(self) -> str:
        """The name of the lock."""
        return self._hold.name

    @property
    def transport(self) -> LockTransport:
        """The transport through which the lock is held.

        :meta private:
        """
        return self._transport

    @property
    def renews(self) -> bool:
        """Whether the client renews the lease until the lock is released."""
        return self._hold.renews

    @property
    def wait_ms(self) -> int:
        """The time limit of the latest acquire, in milliseconds.

        :meta private:
        """
        return self._hold.wait_ms

    def limit_silence(self, max_hold_ms: int) -> None:
        """Limit to ``max_hold_ms`` how long an agent renews the lock without receiving a message from this process.

        :meta private:
        """
        self._hold.limit_silence(max_hold_ms)

    def _with_max_duration(self, max_duration: Seconds | None) -> Self:
        """Set the ``max_duration`` of a new lock object, and return the object."""
        if max_duration is not None:
            self._max_duration_ms = max_duration_ms_of(max_duration)
            self._is_first_acquire = False  # Only ``run_acquire`` starts the limit.
        return self

    # The caller's grant.

    @property
    def held(self) -> bool:
        """Whether the lock is held and its lease is valid at this moment. This uses the local clock, not the service.

        Another caller's grant does not count for a task or thread whose latest acquire on this object has failed.
        """
        handle = self._caller_handle()
        return handle._remaining_s() > 0.0 and not (self._attempts and self._is_denied(handle, self._caller()))

    def remaining(self) -> float:
        """Return how long the lease stays valid without a renewal.

        Returns:
            The remaining time in seconds, or 0 if the lock is not held.
        """
        return self._caller_handle()._remaining_s()

    def _remaining_s(self) -> float:
        hold = self._hold
        until_ms = hold.until_ms
        if not until_ms:
            return 0.0
        if hold.in_doubt:
            if hold.core.has_clock_jumped:
                self._transport.call_soon(self._transport.advance)  # this renews the lease
            return 0.0
        return max((until_ms - hold.core.clock()) / 1000, 0.0)

    @property
    def token(self) -> int:
        """The fencing token of the grant. It is greater than that of every earlier grant of this name, and below 2^53.

        Raises:
            LockLost: If the lock was lost.
            NotHeld: If the lock was released or never acquired.
        """
        handle = self._caller_handle()
        hold = handle._hold
        if hold.until_ms > hold.core.clock():
            if not hold.renews and hold.session is None:
                hold.is_id_exposed = True  # The name and the token can renew a lock just as its LockID can.
            return hold.token
        raise handle._error_for_caller()

    @property
    def id(self) -> str:
        """The LockID, a string with which any process of the tenant can release or check this grant.

        Raises:
            LockLost: If the lock was lost.
            NotHeld: If the lock was released or never acquired.
        """
        handle = self._caller_handle()
        handle._is_id_exposed = True
        hold, token = handle._hold, handle.token
        hold.is_id_exposed = hold.session is None
        return LockID(hold.core.tenant, hold.name, token).text(hold.core.signing_key)

    @property
    def loss(self) -> Reason:
        """The reason why the lock was lost, or ``Reason.NONE`` if it was not lost or has been acquired again."""
        return self._caller_handle()._hold.reason

    @property
    def held_by(self) -> Literal["client", "agent"]:
        """The party that keeps the lease of the latest grant.

        If this process is killed, an ``"agent"`` releases a renewed lock after its lock delay. A lock that the
        ``"client"`` holds stays held until its lease expires.
        """
        return "client" if isinstance(self._caller_handle()._hold, Hold) else "agent"

    def _not_held_error(self) -> LockLost | NotHeld:
        """Return the error that explains why this object does not hold the lock."""
        hold = self._hold
        if hold.core.closed and hold.state is HELD:
            return NotHeld(f"lock {hold.name!r} is not held: the client was closed, or belongs to the parent process")
        if hold.state is LOST or hold.reason:
            return LockLost(hold.name, hold.token, hold.reason, hold.reason_text)
        if hold.state is HELD:
            if (duration := hold.duration_limit) is not None and duration.until_ms <= hold.core.clock():
                return LockLost(hold.name, hold.token, Reason.EXPIRED, duration.text)
            return LockLost(hold.name, hold.token, Reason.EXPIRED, "the lease could not be renewed in time")
        return NotHeld(f"lock {hold.name!r} is not held")

    def _error_for_caller(self) -> LockLost | NotHeld:
        """Return :meth:`_not_held_error` for a call that raises it in the program's own task or thread."""
        self._note_loss_raised(self._caller())
        return self._not_held_error()

    @contextlib.contextmanager
    def _noting_loss(self) -> Iterator[None]:
        """Record a loss that a step raises to the caller. The step cannot, because another thread may run it."""
        try:
            yield
        except LockLost:
            self._note_loss_raised(self._caller())
            raise

    # Steps: acquiring.

    async def _confirm_grant(self) -> None:
        """Check the grant that a block is meant for. If it is lost, release it and raise the loss.

        The block must not acquire instead. Its work may rest on what was read under the lost grant, and a new token
        would let that work pass the fence.
        """
        self._check_expiry()
        if self._is_valid:
            return
        loss_error = self._not_held_error()
        self.is_preacquired = False
        self._mark_own_losses_released()
        self.cancel_or_release()
        raise loss_error

    def _check_expiry(self) -> None:
        self._hold.check_expiry()

    async def _prepare_transport(self, wait_ms: int | None = None) -> None:
        """Wait until the transport can send an acquire."""
        await self._transport.ready((self._wait_ms if wait_ms is None else wait_ms) / 1000 or inf)

    async def run_acquire(self, wait_ms: int | None = None) -> None:
        """Acquire the lock through this object itself. If ``wait_ms`` is given, it replaces the lock's own time limit.

        :meta private:
        """
        # ``holdfast.Lock.acquire`` inlines this for a new lock. A step that a new lock needs must be added there too.
        self._is_first_acquire = False
        hold = self._hold
        core = hold.core
        if not core.ready:
            await self._prepare_transport(wait_ms)
        hold.wait_ms = self._wait_ms if wait_ms is None else wait_ms
        core.check_acquire(hold.name, hold.options)
        if hold.state is not IDLE:
            hold.check_expiry()
            if hold.state is LOST:
                self._forget_if_lost()
            elif hold.state not in (IDLE, RELEASING):  # an agent may just have reported that it was released
                raise AlreadyHeld(f"the lock object for {hold.name!r} is in use: create another with client.lock()")
        if hold.token:
            # The old hold may still be releasing its grant, or another thread may be about to report its loss.
            hold = self._hold = self._new_idle_hold()
        if self._lost_signal is not None:
            self._reset_lost_signal()
        self._id_release_waiter = self._loss_raised_to = None
        self.is_preacquired = self._awaits_release = self._is_release_counted = False
        if self._max_duration_ms:  # A blocked holder cannot release, so its agent must stop renewing by itself.
            hold.limit_silence(self._max_duration_ms)
        waiter = self._transport.waiter()
        listener = weakref.proxy(self)  # so that __del__ notices an object that the program has dropped
        reporter = self._transport.reporter
        try:
            if reporter is None:
                hold.acquire(waiter, listener)
                await waiter
            else:
                self._granted_ms = None
                self._granted_ms = await reporter.sampler.acquire(hold, waiter, listener)
                reporter.acquired.count += 1
        except BaseException as error:
            self._on_acquire_failed(hold, error)
            raise
        if hold.until_ms <= core.clock():
            raise self._discard_lost_grant()
        if self._max_duration_ms:
            self._limit_duration(DurationLimit(core.clock(), self._max_duration_ms))

    def _limit_duration(self, duration: DurationLimit) -> None:
        self._hold.limit_duration(duration)

    def _expire_unless_released(self) -> None:
        """End the grant with an ordinary loss after one more TTL, unless it already has a time limit."""
        hold, token = self._hold, self._hold.token

        def limit() -> None:
            if self._hold is hold and hold.token == token and self._is_valid and hold.duration_limit is None:
                text = "a release may have been meant for it or for an earlier, lost grant: use hand_over()"
                ttl_ms = hold.ttl_ms or int(self._remaining_s() * 1000)
                self._limit_duration(DurationLimit(hold.core.clock(), ttl_ms, text))

        self._transport.call_soon(limit)

    def _on_acquire_failed(self, hold: BackendHold, error: BaseException) -> None:
        """Clean up after an acquire that has failed or was interrupted."""
        self._awaits_release = False  # The lock may have been granted and lost before the caller resumed.
        self.release_if_lost()
        hold.cancel_or_release()
        self._annotate_timeout(error, hold)
        if self._transport.reporter is not None:
            self._transport.reporter.not_acquired(error)

    def _annotate_timeout(self, error: BaseException, hold: BackendHold) -> None:
        """Say so in a timeout of ``hold`` if the calling task or thread holds the lock itself."""
        if isinstance(error, LockTimeout) and (advice := self._explain_wait()):
            error.add_note(advice)
        note_own_hold = self._transport.note_own_hold
        if note_own_hold and isinstance(error, LockTimeout) and error.holder_token and self._owner is not None:
            note_own_hold(error, self._owner, hold.core.signing_key)

    def _discard_lost_grant(self) -> LockLost | NotHeld:
        """Release a lock that was granted and lost again before the caller ran, and return the error to raise."""
        loss_error = self._not_held_error()
        self.release_if_lost()
        self.cancel_or_release()
        return loss_error

    def _new_idle_hold(self) -> BackendHold:
        old = self._hold
        new_hold: Callable[..., BackendHold] = type(old)
        return new_hold(old.core, old.name, old.ttl_ms, old.wait_ms, old.options, old.session, old.renews)

    def clear_steal_options(self) -> None:
        """Turn a lock that was just stolen into an ordinary held lock, whose later acquires wait for their turn.

        :meta private:
        """
        hold = self._hold
        assert hold.options is not None
        hold.options = msgspec.structs.replace(hold.options, steal=False, now=False, reason="")
        self.is_preacquired = True

    def cancel_or_release(self) -> None:
        """Cancel the acquire or release the lock without waiting, because the caller was interrupted or has ended.

        :meta private:
        """
        self._awaits_release = False
        self._hold.cancel_or_release()

    # Steps: holding.

    async def _renew(self) -> None:
        hold = self._hold
        hold.check_expiry()
        lease = hold.lease
        if lease is None or hold.state is not HELD:
            raise self._not_held_error()
        waiter = self._transport.waiter()
        if self._transport.reporter is None:
            lease.renew(waiter)
        else:
            waiter = self._transport.reporter.call("renew", hold.name, waiter, partial(lease.renew, waiter))
        await waiter
        if hold.state is not HELD:
            raise self._not_held_error()

    async def _extend(self, seconds: Seconds) -> None:
        hold = self._hold
        if hold.session is not None:
            raise InvalidArgument("this lock is held under its session's lease: make the session with another ttl")
        hold.ttl_ms = ttl_ms_of(seconds)
        if (lease := hold.lease) is not None:
            lease.ttl_ms = hold.ttl_ms
        await self._renew()

    async def _query_locked(self) -> bool:
        status, _, detail = await self._transport.ask(Kind.GET, self._hold.name)
        return status == Status.OK and bool(msgspec.convert(detail, LockView).holders)

    async def _query_owned(self) -> bool:
        token = self._hold.token if self._remaining_s() else 0
        return bool(token) and (await self._transport.ask(Kind.CHECK, self._hold.name, token))[0] == Status.OK

    # Steps: releasing.

    def _start_release(self) -> Any:
        """Send the release of the held lock, and return what to await for the response."""
        waiter = self._transport.waiter()
        if self._is_lazy and self._transport.releases_lazily and isinstance(self._hold, Hold):
            self._hold.release_lazily(LAZY_MS)
            waiter.set_result(None)
            if self._transport.reporter is not None:
                self._transport.reporter.lost(Reason.RELEASED, self._granted_ms)
        elif self._transport.reporter is None:
            self._hold.release(waiter)
        else:
            waiter = self._transport.reporter.sampler.release(self._hold, waiter, self._granted_ms)
        if self._lost_signal is not None:
            self._notify_release()
        return waiter

    async def release_or_raise(self) -> None:
        """Release the grant of this object itself. Raise ``LockLost`` or ``NotHeld`` if it has none.

        :meta private:
        """
        # ``holdfast.Lock.release`` inlines this for a valid lock. Keep the branch for HELD the same in both.
        hold = self._hold
        hold.check_expiry()
        self._awaits_release = False
        if self._id_release_waiter is not None:
            release_waiter, self._id_release_waiter = self._id_release_waiter, None
            await self._transport.shielded(release_waiter)
        elif hold.state is HELD:
            try:
                await self._start_release()
            except LockLost as loss:
                self._note_late_loss(loss)
                raise
        else:
            loss_error = self._not_held_error()
            self.release_if_lost()
            raise loss_error

    def _note_late_loss(self, loss: LockLost) -> None:
        """Report a loss that the holder learned of only from the response to its release."""
        if not self._awaits_release:  # else another thread has just reported it
            self._transport.log(logging.WARNING, "lost lock %r before its release: %s", loss.name, loss.reason.name)
            self._notify_loss(loss.reason)

    def release_if_lost(self) -> None:
        """Release a lost lock, so that the next holder need not wait until this holder's lease expires.

        :meta private:
        """
        if self._hold.state is LOST:
            self._hold.release(None)

    def _forget_if_lost(self) -> None:
        """Give up a lost grant that the program has not released, before this object acquires another."""
        if self._hold.state is LOST:
            self.cancel_or_release()

    def _on_block_end(self, error: type[BaseException] | None) -> None:
        """Record which exception, if any, has ended the block. Recipes override this. It is called before
        :meth:`exit_block`."""

    async def exit_block(self, *, lost_for_certain: bool = False) -> LockLost | NotHeld | None:
        """Release the lock at the end of a block. Return the error to raise if the lock was lost, and otherwise None.

        With ``lost_for_certain``, an error is returned even if the lost lock has been released since. A release that
        gets no response continues in the background, or the lease expires.

        :meta private:
        """
        self.in_block = False
        hold = self._hold
        hold.check_expiry()
        self._awaits_release = False
        if hold.state is HELD:
            try:
                await self._start_release()
            except LockLost as loss:
                self._note_late_loss(loss)
                return loss
            except (OutcomeUnknown, Rejected):
                pass
            return None
        if hold.state is not LOST and not lost_for_certain:
            if self._id_release_waiter is not None:
                with contextlib.suppress(OutcomeUnknown, Rejected):
                    await self._transport.shielded(self._id_release_waiter)
            return None
        loss_error = self._not_held_error()
        self.release_if_lost()
        return loss_error

    # Callbacks from the hold.

    def hold_lost(self, reason: Reason, text: str) -> None:
        """Handle the loss of the hold, which has ended for ``reason`` with the explanation ``text``.

        :meta private:
        """
        hold = self._hold
        is_current = self._has_ended_for(hold, reason)
        if is_current and hold is self._hold and (hold.state is not IDLE or hold.session is not None):
            self._awaits_release = True
        self._note_change()
        if self._transport.reporter is not None:
            # The locks of a session that its owner ends are released, not lost.
            self._transport.reporter.lost(reason if hold.state is LOST else Reason.RELEASED, self._granted_ms)
        if reason != Reason.RELEASED:
            description = f"{reason.name}{f' ({text})' if text else ''}"
            self._transport.log(logging.WARNING, "lost lock %r: %s", hold.name, description)
        if not is_current:
            self._notify_loss(reason)
            return
        if hold.state is RELEASING:
            # It was released by its LockID through this client. A block ends as if it had released the lock itself.
            self._id_release_waiter = hold.release_waiter
            self._notify_loss(reason)
            return
        if reason == Reason.RELEASED and self.in_block and not hold.core.closing:
            hold.loss = (int(Reason.FORCED), "another client released it while a block was running under it")
        self._notify_loss(reason)
        if reason == Reason.RELEASED and hold is self._hold and not self.in_block and not hold.core.closing:
            # Confirm the release at once: another client is waiting for that, and no block runs under the lock.
            self.release_if_lost()
        self._interrupt_block()

    @staticmethod
    def _has_ended_for(hold: BackendHold, reason: Reason) -> bool:
        """Return whether a reported loss is that of ``hold``. Through an agent, the report can overlap the next
        acquire."""
        return isinstance(hold, Hold) or bool(hold.reason) or (hold.state is RELEASING and reason == Reason.RELEASED)

    def hold_released(self) -> None:
        """Handle the client's release or handover of the lock at program exit.

        :meta private:
        """
        if self._lost_signal is not None:
            self._notify_release()

    def __repr__(self) -> str:
        handle = next((handle for handle in self._granted_handles(1) if handle._is_granted), self)
        return f"<{self._public_module}.{type(self).__name__} {handle._describe()} {handle._hold.state.name.lower()}>"

    def _describe(self) -> str:
        """Return the part of the ``repr`` that identifies the lock."""
        name, options = self._hold.name, self._hold.options
        if options is not None and options.mode == Mode.PERMITS:
            return f"{name!r} permits={options.permits}/{options.capacity}"
        return repr(name)
