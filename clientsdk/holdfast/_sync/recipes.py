"""The recipes' shells for threads."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterator
from functools import partial, wraps
from typing import ParamSpec, TypeVar

from holdfast._client.recipes import election
from holdfast._client.recipes.base import RecipeSteps
from holdfast._client.recipes.claims import ClaimSteps
from holdfast._client.recipes.election import Leader, LeadershipSteps
from holdfast._client.recipes.lock_set import LockSetSteps
from holdfast._client.recipes.once import OnceSteps
from holdfast._client.recipes.sigterm import exit_on_sigterm
from holdfast._sync.process import ProcessClient
from holdfast._transport.blocking import BlockingLink
from holdfast._util.arguments import Seconds
from holdfast.errors import NotDue

from .lock import Lock, check_runs_when_called

P = ParamSpec("P")
T = TypeVar("T")


class _Recipe(RecipeSteps, Lock):
    """Recipes always talk to a router, through the agent's tunnel if there is an agent."""

    _link: BlockingLink


class Once(OnceSteps, _Recipe):
    """See :class:`holdfast.Once`."""

    def done(self) -> None:
        """Record the run as a success and release the lock. Raises as :meth:`holdfast.Once.done` does."""
        self._end_grant(Once._done)

    def __call__(self, work: Callable[P, T]) -> Callable[P, T | None]:  # type: ignore[override]  # it may be skipped
        """Decorate a function. A call that is not due does nothing and returns None."""
        check_runs_when_called(work)

        @wraps(work)
        def if_due(*args: P.args, **kwargs: P.kwargs) -> T | None:
            has_begun = False
            try:
                with self:
                    has_begun = True
                    return work(*args, **kwargs)
            except NotDue:
                if has_begun:
                    raise  # another job, called by this one, was not due
                return None

        return if_due


class Claim(ClaimSteps, _Recipe):
    """See :class:`holdfast.Claim`."""

    def done(self, *, wait: bool = True) -> None:
        """Withdraw the offer and release the name. See :meth:`holdfast.Claim.done`."""
        self._end_grant(partial(Claim._done, wait=wait))


class LockSet(LockSetSteps, _Recipe):
    """See :class:`holdfast.LockSet`."""


class Leadership(LeadershipSteps, _Recipe):
    """See :class:`holdfast.Leadership`."""

    _handles_sigterm = False

    def _relink(self) -> None:
        super()._relink()
        if self._handles_sigterm:
            exit_on_sigterm()  # a forked child needs a handler of its own

    def proclaim(self, value: bytes | str) -> None:
        """Change the leader's value without a new election."""
        mine = self._mine()
        mine._run(mine._proclaim(value))

    def resign(self) -> None:
        """Let the next candidate lead."""
        self.release()


class Election:
    """See :class:`holdfast.Election`."""

    def __init__(self, process: ProcessClient, make: Callable[[], election.Election]) -> None:
        """``make`` returns the election on the current link, also in a forked child."""
        self._process = process
        self._make = make
        self.name = make().name

    def campaign(
        self, value: bytes | str = b"", *, wait: Seconds | None = None, handle_sigterm: bool = True
    ) -> Leadership:
        leadership = self._make()._campaign(Leadership, value, wait, handle_sigterm)._bind(self._process)
        leadership._handles_sigterm = handle_sigterm
        return leadership

    def leader(self) -> Leader | None:
        return self._process.run(self._make().leader())

    def candidates(self) -> list[bytes]:
        return self._process.run(self._make().candidates())

    def observe(self) -> Iterator[Leader | None]:
        async def observing() -> AsyncIterator[Leader | None]:
            return self._make().observe()

        return self._process.iterate(self._process.run(observing()))
