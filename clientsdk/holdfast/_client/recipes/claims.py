"""The lock object of a claim. ``holdfast._steps.claims`` finds and acquires its name."""

from __future__ import annotations

import logging
from collections.abc import Coroutine
from typing import Any, Final, NamedTuple

from holdfast._client.lock import Lock
from holdfast._client.ownership import TaskRecipeOwnership, mark_as_coroutine_function
from holdfast._client.task_owner import Task
from holdfast._steps.base import WaitLimit, new_hold
from holdfast._steps.claims import HISTORY_ENTRIES_MAX, WITHDRAWAL, Choice, History, claim
from holdfast._steps.parallel import Parallel
from holdfast._transport.base import Transport
from holdfast.core.call import NullWaiter
from holdfast.errors import LockLost, NotHeld
from holdfast_common.protocol.frames import Reason

from .base import BaseRecipe, RecipeGrant

BACKOFF_MS: Final = 100.0
BACKOFF_MS_MAX: Final = 5000.0
"""The longest backoff for a claimed name whose work was left unfinished.

The backoff starts at ``BACKOFF_MS``, and doubles each time the client leaves the same name unfinished again.
"""


class _LoggingWaiter(NullWaiter):
    """The waiter of a ``done(wait=False)``. It logs a failure, because no caller awaits the result."""

    def __init__(self, transport: Transport, name: str) -> None:
        self._transport = transport
        self._name = name
        self._has_warned = False

    def set_exception(self, exception: BaseException, /) -> None:
        if self._has_warned:
            return
        self._has_warned = True
        if isinstance(exception, LockLost):
            self._transport.log(logging.WARNING, "lost %r before done(); it can be claimed again", self._name)
        else:
            self._transport.log(
                logging.WARNING, "done() failed for %r, so it may be claimed again: %s", self._name, exception
            )


class _NoListener:
    def hold_lost(self, reason: Reason, text: str) -> None:
        """Ignore the loss, because no work runs under this hold any more."""


class ClaimPlan(NamedTuple):
    choice: Choice
    history: History


class ClaimGrant(RecipeGrant[ClaimPlan]):
    _may_back_off = False

    async def _run_steps(self, limit: WaitLimit) -> None:
        await claim(*self.plan, self, limit)
        if self.hold.has_waited:
            await Parallel(self.transport).top_up([self.hold])
            self.check_held()

    async def done(self, *, wait: bool = True) -> None:
        """Withdraw the offer of the claimed name and release its lock. Without ``wait``, only log a failure."""
        await self._check_may_finish()
        hold = self.hold
        self.plan.history.backoffs_ms.pop(hold.name, None)
        if wait:
            await self._finish(WITHDRAWAL, waits_for_lease=False)
        else:
            self.plan.history.last_done_group = hold.group
            self._start_finish(WITHDRAWAL, _LoggingWaiter(self.transport, hold.name), None, waits_for_lease=False)

    def on_block_end(self, error: type[BaseException] | None) -> None:
        self._may_back_off = bool(self.plan.choice.prefix) and (error is None or issubclass(error, Exception))

    async def exit_block(self, *, lost_for_certain: bool = False) -> LockLost | NotHeld | None:
        """End the block, and delay the release if this client has left the same name unfinished before.

        Without this backoff, work that always fails would use up a CPU core and the tenant's rate.
        """
        name, backoffs_ms = self.hold.name, self.plan.history.backoffs_ms
        is_unfinished = self._may_back_off and self.is_valid
        backoff_ms = backoffs_ms.get(name, 0.0)
        if is_unfinished and backoff_ms:
            self._release_after(backoff_ms)
        loss_error = await super().exit_block(lost_for_certain=lost_for_certain)
        if is_unfinished:
            if len(backoffs_ms) >= HISTORY_ENTRIES_MAX:
                backoffs_ms.clear()
            backoffs_ms[name] = min(2 * backoff_ms or BACKOFF_MS, BACKOFF_MS_MAX)
        return loss_error

    def _release_after(self, delay_ms: float) -> None:
        """Let the client hold the lock for another ``delay_ms``, but free its worker at once."""
        transport, hold = self.transport, self.hold
        transport.log(
            logging.WARNING,
            "%r was left without done() again; it can be claimed again in %g s",
            hold.name,
            delay_ms / 1000,
        )
        hold.set_listener(_NoListener())
        transport.core.after(delay_ms, hold.cancel_or_release)
        self.hold = new_hold(self, hold.name, self.wait_ms)
        self.hold.token = hold.token
        self._note_release()


class BaseClaim(BaseRecipe[ClaimGrant]):
    _grant_class = ClaimGrant

    @property
    def name(self) -> str:
        """The name that was claimed.

        Raises:
            NotHeld: If no name has been claimed yet.
        """
        grant = self._caller_grant().check_unambiguous()
        if not grant.hold.token:
            raise NotHeld(f"{grant.name!r} is not claimed yet: use a 'with' block, or call acquire()")
        return grant.hold.name


class Claim(BaseClaim, Lock):
    """A lock on any one of several names. Create it with :meth:`holdfast.Client.claim_any`.

    Each ``acquire()`` or ``async with`` returns a new claim, which holds the lock on :attr:`name`. It has the
    properties and methods of a :class:`Lock`.
    """

    _ownership_class = TaskRecipeOwnership

    @mark_as_coroutine_function
    def done(self, *, wait: bool = True) -> Coroutine[Any, Any, None]:
        """Finish the work by withdrawing its offer and releasing the name in one step.

        If the name was offered again after this claim was granted, the new offer stays.

        Args:
            wait: Whether to wait for the response. If false, the call returns at once, so that the next claim can share
                the round trip. A failure is then only logged.

        Raises:
            LockLost: If the lock had been lost. The work can be claimed again.
            NotHeld: If the claim is not held.
            OutcomeUnknown: If no response arrived in time. The work may be claimed again.
            Unavailable: If the service could not be reached in time. The work may be claimed again.
        """
        return self._done(self._ownership.failed_caller(), wait)

    async def _done(self, failed_caller: Task | None, wait: bool) -> None:
        grant = self._ownership.check_may_end(self._caller_grant(), failed_caller)
        try:
            await grant.done(wait=wait)
        finally:
            self._ownership.prune(grant)
