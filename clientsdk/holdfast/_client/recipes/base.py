"""The base classes of the recipes. A recipe takes several steps to acquire, and is then held and lost like any lock."""

from __future__ import annotations

import weakref
from functools import partial
from typing import Any, Self

from holdfast._client.base_lock import BaseLock
from holdfast._client.callbacks import CallbackChain
from holdfast._client.lock import Lock
from holdfast._client.ownership import RecipeOwnership
from holdfast._steps.base import Recipe, WaitLimit
from holdfast._transport.base import Transport
from holdfast.core.duration import DurationLimit
from holdfast.core.finish import Finish, Record, WorkGrant, unrecorded_error
from holdfast.core.grant import HELD
from holdfast.core.lock import Hold
from holdfast.core.runtime import Waiter
from holdfast.core.trace import TraceContext
from holdfast.errors import AlreadyHeld, LockLost, NotHeld
from holdfast_common.protocol.frames import Options, Reason


class BaseRecipe(RecipeOwnership, BaseLock[Any], Recipe):
    """The logic that all recipes share, for both asyncio and threads.

    Each grant of a recipe stands for different work: another claimed name, time window or leadership term. So every
    acquire creates a new lock object (a *handle*), which the caller receives for that one grant. If the original object
    has several grants and cannot tell which one a caller means, it raises an error instead of guessing.
    """

    _transport: Transport
    _hold: Hold

    def __init__(self, transport: Transport, name: str, ttl_ms: int, wait_ms: int, options: Options | None) -> None:
        super().__init__(transport, name, ttl_ms, wait_ms, options, None, True)
        self._name = name
        self._ttl_ms = ttl_ms
        self._options = options
        self._reset()

    def _reset(self) -> None:
        super()._reset()
        self._is_running_steps = self._was_acquired = False

    def __bool__(self) -> bool:
        """Raise ``TypeError`` before the first grant, because ``if client.once(...):`` would run the job on every
        host."""
        handle = self._caller_handle()
        if not (handle._was_acquired or handle._is_ambiguous):
            raise TypeError(f"{self._name!r} is not acquired yet: use a 'with' block, or test acquire(blocking=False)")
        return True

    # One handle for each grant.

    def _clone(self) -> Self:
        if not isinstance(callbacks := self._callbacks, CallbackChain):
            callbacks = self._callbacks = CallbackChain(callbacks or [])
        other = super()._clone()
        other._callbacks = callbacks.branch()  # a callback that is added to one grant is for that one only
        return other

    def _hand_over(self, handle: Self) -> Self:
        other = super()._hand_over(handle)
        if other is not self:
            other._callbacks = list(other._callbacks or ())  # later callbacks of this object are not for that grant
        return other

    def _not_held_error(self) -> LockLost | NotHeld:
        if self._is_ambiguous:
            return NotHeld(
                f"the lock object for {self._name!r} has several grants, and cannot tell which one the caller means: "
                "use the object that acquire() or the 'with' statement returned"
            )
        return super()._not_held_error()

    # Steps.

    @property
    def _step_transport(self) -> Transport:
        return self._transport

    @property
    def _is_active(self) -> bool:
        return self._is_running_steps or super()._is_active

    async def run_acquire(self, wait_ms: int | None = None) -> None:
        while self._superseded_handles:
            replaced = self._superseded_handles.pop()
            if replaced._transport is self._transport:
                replaced._hold.check_expiry()
                replaced.cancel_or_release()
        self._hold.check_expiry()
        if self._is_running_steps or self._hold.state is HELD:
            raise AlreadyHeld(f"the lock object for {self._name!r} is in use: create another")
        self._awaits_release = False
        self._forget_if_lost()
        if self._lost_signal is not None:
            self._reset_lost_signal()
        self._id_release_waiter, self._loss_raised_to, self.is_preacquired = None, None, False
        wait_ms = self._wait_ms if wait_ms is None else wait_ms
        self._hold = self._new_hold(self._name, wait_ms)
        self._is_running_steps = True
        try:
            await self._run_steps(WaitLimit(self._transport, wait_ms))
            self._was_acquired = True
        except BaseException:
            self.cancel_or_release()
            raise
        finally:
            self._is_running_steps = False
        if self._max_duration_ms:
            self._limit_duration(DurationLimit(self._transport.core.clock(), self._max_duration_ms))

    def _limit_duration(self, duration: DurationLimit) -> None:
        if not self._is_running_steps:  # The recipe's remaining steps must not use up the holder's time.
            super()._limit_duration(duration)

    async def exit_block(self, *, lost_for_certain: bool = False) -> LockLost | NotHeld | None:
        self._check_unambiguous()
        return await super().exit_block(lost_for_certain=lost_for_certain)

    def _start_finish(
        self, record: Record, waiter: Waiter, trace: TraceContext | None, *, waits_for_lease: bool
    ) -> None:
        """Start recording the work as done and releasing the lock. ``record`` is the change to the name's mark."""
        hold = self._hold
        work = WorkGrant(hold.name, hold.token, hold.until_ms, hold.lease)
        hold.disown()
        Finish(hold.core, work, record, waiter, trace, patient=waits_for_lease)
        self._note_release()

    async def _finish(self, record: Record, *, waits_for_lease: bool) -> None:
        """Record the work as done and release the lock.

        Return only if the group has recorded it. ``record`` is the change to the name's mark. With ``waits_for_lease``,
        wait for a response until the lease ends.
        """
        await self._check_may_finish()
        waiter, reporter = self._transport.waiter(), self._transport.reporter
        start = partial(self._start_finish, record, waiter, waits_for_lease=waits_for_lease)
        if reporter is None:
            start(None)
        else:
            waiter = reporter.call("release", self._hold.name, waiter, start)
        try:
            await waiter
        except LockLost as loss:
            self._note_late_loss(loss)
            raise

    async def _check_may_finish(self) -> None:
        """Check that the lock is still held. If it is not, release what remains of it and raise an error."""
        hold = self._hold
        hold.check_expiry()
        if hold.state is not HELD:
            await self.release_or_raise()  # this raises, except after a release by LockID through this client
            raise unrecorded_error(hold.name, hold.token, Reason.RELEASED)

    def _note_release(self) -> None:
        """Report a release that did not go through the hold."""
        if self._lost_signal is not None:
            self._notify_release()
        if self._transport.reporter is not None:
            self._transport.reporter.lost(Reason.RELEASED, self._granted_ms)

    def _check_held(self) -> None:
        if not self._is_valid:
            raise self._not_held_error()

    async def _acquire_by_name(self, limit: WaitLimit) -> None:
        self._hold.starts_whole = True
        await super().run_acquire(limit.left_ms)

    def _adopt(self, hold: Hold) -> None:
        """Take over a hold that an attempt has acquired, and make it this object's hold."""
        hold.trace = None
        hold.set_listener(weakref.proxy(self))
        self._hold = hold


class RecipeLock(BaseRecipe, Lock):
    """The base class of the recipes for asyncio."""
