"""The base classes of the recipes. A recipe takes several steps to acquire, and is then held and lost like any lock."""

from __future__ import annotations

import weakref
from functools import partial
from typing import Any, Generic, Self, TypeVar, cast

from holdfast._client.base_lock import BaseLock
from holdfast._client.callbacks import CallbackChain
from holdfast._client.grant import AMBIGUOUS, Grant
from holdfast._client.owner import Owner
from holdfast._steps.base import WaitLimit, new_hold
from holdfast._transport.base import Transport
from holdfast._util.local_object import Reduced
from holdfast.core.base_hold import HELD
from holdfast.core.finish import Finish, Record, WorkGrant, unrecorded_error
from holdfast.core.lock import Hold
from holdfast.core.runtime import Waiter
from holdfast.core.trace import TraceContext
from holdfast.errors import LockLost, NotHeld
from holdfast_common.protocol.frames import Options, Reason

Plan = TypeVar("Plan")
G = TypeVar("G", bound="RecipeGrant[Any]")


class RecipeGrant(Grant[Any], Generic[Plan]):
    """One acquire of a recipe. Each subclass is the strategy of one recipe, for both asyncio and threads."""

    transport: Transport
    hold: Hold
    plan: Plan
    """The arguments that the recipe has beyond those of a lock."""
    is_relied_on = True
    was_acquired = False
    """Whether this acquire, or one that it follows, has succeeded."""

    def __init__(self, transport: Transport, hold: Hold, holder: Owner) -> None:
        super().__init__(transport, hold, holder)
        self.name, self.ttl_ms, self.options = hold.name, hold.ttl_ms, hold.options

    def copy_settings(self, other: Self) -> None:
        super().copy_settings(other)
        self.plan = other.plan

    def succeed(self, previous: Self) -> None:
        super().succeed(previous)
        self.was_acquired = previous.was_acquired

    def _idle_hold(self) -> Hold:
        return new_hold(self, self.name, self.wait_ms)

    # Acquiring.

    async def prepare_transport(self, wait_ms: int | None = None) -> None:
        """Start connecting. The steps wait for the connection, because that is part of their wait."""
        self.transport.start()

    async def run_acquire(self, wait_ms: int | None = None) -> None:
        self._end_superseded()
        self.hold = new_hold(self, self.name, self.wait_ms if wait_ms is None else wait_ms)
        try:
            await self._run_steps(WaitLimit(self.transport, self.hold.wait_ms))
        except BaseException:
            self.cancel_or_release()
            raise
        self.was_acquired = True
        if self.max_duration_ms:
            super()._start_duration()

    async def _run_steps(self, limit: WaitLimit) -> None:
        """Run the recipe's steps, which either leave ``hold`` held or raise an error."""
        raise NotImplementedError

    def _start_duration(self) -> None:
        """Do nothing, because the recipe's remaining steps must not use up the holder's time."""

    async def acquire_by_name(self, limit: WaitLimit, wait_end_ms: float = 0.0) -> None:
        self.hold = self._idle_hold()
        self.hold.wait_end_ms = wait_end_ms
        self.hold.starts_whole = True
        await super().run_acquire(limit.left_ms)

    def adopt(self, hold: Hold) -> None:
        hold.trace = None
        hold.set_listener(weakref.proxy(self))
        self.hold = hold

    def check_held(self) -> None:
        if not self.is_valid:
            raise self.not_held_error()

    # Releasing.

    async def exit_block(self, *, lost_for_certain: bool = False) -> LockLost | NotHeld | None:
        self.check_unambiguous()
        return await super().exit_block(lost_for_certain=lost_for_certain)

    def _start_finish(
        self, record: Record, waiter: Waiter, trace: TraceContext | None, *, waits_for_lease: bool
    ) -> None:
        """Start recording the work as done and releasing the lock. ``record`` is the change to the name's mark."""
        hold = self.hold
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
        waiter, reporter = self.transport.waiter(), self.transport.reporter
        start = partial(self._start_finish, record, waiter, waits_for_lease=waits_for_lease)
        if reporter is None:
            start(None)
        else:
            waiter = reporter.call("release", self.hold.name, waiter, start)
        try:
            await waiter
        except LockLost as loss:
            self._note_late_loss(loss)
            raise

    async def _check_may_finish(self) -> None:
        """Check that the lock is still held. If it is not, release what remains of it and raise an error."""
        hold = self.hold
        hold.check_expiry()
        if hold.state is not HELD:
            await self.release_or_raise()  # this raises, except after a release by LockID through this client
            raise unrecorded_error(hold.name, hold.token, Reason.RELEASED)

    def _note_release(self) -> None:
        """Report a release that did not go through the hold."""
        self.hold_released()
        if self.transport.reporter is not None:
            self.transport.reporter.lost(Reason.RELEASED, self._granted_ms)


class BaseRecipe(BaseLock[Any], Generic[G]):
    """The members that the lock objects of all recipes share, for both asyncio and threads.

    Each grant of a recipe stands for different work: another claimed name, time window or leadership term. So every
    acquire creates a new lock object (a *handle*), which the caller receives for that one grant. If the original object
    has several grants and cannot tell which one a caller means, it raises an error instead of guessing.
    """

    def __init__(
        self, transport: Transport, name: str, ttl_ms: int, wait_ms: int, options: Options | None, plan: Any
    ) -> None:
        super().__init__(transport, name, ttl_ms, wait_ms, options, None, True)
        self._own_grant.plan = plan

    @property
    def _own_grant(self) -> G:
        return cast(G, self._grant)

    def _caller_grant(self) -> G:
        return cast(G, super()._caller_grant())

    def __bool__(self) -> bool:
        """Raise ``TypeError`` before the first grant, because ``if client.once(...):`` would run the job on every
        host."""
        grant = self._caller_grant()
        if not (grant.was_acquired or grant.phase is AMBIGUOUS):
            raise TypeError(f"{grant.name!r} is not acquired yet: use a 'with' block, or test acquire(blocking=False)")
        return True

    def _arguments(self) -> tuple[Any, ...]:
        grant = self._own_grant
        return grant.name, grant.ttl_ms, grant.wait_ms, grant.options, grant.plan

    def _reduce(self) -> Reduced | None:
        return None  # The plans of most recipes include tables of the client.

    def _clone(self) -> Self:
        if not isinstance(callbacks := self._grant.callbacks, CallbackChain):
            callbacks = self._grant.callbacks = CallbackChain(callbacks or [])
        other = super()._clone()
        other._grant.callbacks = callbacks.branch()  # A callback that is added to one grant is for that one only.
        return other

    def _hand_over(self) -> Self:
        other = super()._hand_over()
        if other is not self:  # Later callbacks of this object are not for that grant.
            other._grant.callbacks = list(other._grant.callbacks or ())
        return other
