"""Watches of locks and observers of elections for HTTP and gRPC callers."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from msgspec import Struct

from holdfast._steps import election
from holdfast._util.arguments import prefix_of
from holdfast.core.client import ClientCore
from holdfast.core.watch import Watch as CoreWatch
from holdfast.errors import InvalidArgument
from holdfast_common.protocol.frames import LockView
from holdfast_common.protocol.names import check_name
from holdfast_common.protocol.redis_keys import KeyType, key_view
from holdfast_common.protocol.security.permissions import check_permission
from holdfast_common.protocol.tenants import KeyRole
from holdfast_common.protocol.text.metadata import metadata_fields

from ..turns import REQUEST_COST, Lane, loop_turns
from .callers import Caller
from .local_transport import Leaders
from .recipe_requests import Leader, Observed
from .requests import LockState, Watch, lock_state

COVERAGE_POLL_S: Final = 0.1
"""The interval at which a new prefix watch checks the groups that it has not read yet."""


class Coverage(Struct, frozen=True):
    """A notice that a prefix watch lacks the locks of some groups, or no longer does."""

    missing_groups: list[int]


def start_watch(core: ClientCore, caller: Caller, request: Watch) -> CoreWatch:
    """Validate a watch request and start the watch. Raises ``InvalidArgument``, ``InvalidName`` or ``Forbidden``."""
    if (request.name is None) == (request.prefix is None):
        raise InvalidArgument("a watch must have exactly one of name and prefix")
    target = request.name if request.name is not None else prefix_of(request.prefix or "")
    check_permission(caller.principal, KeyRole.READ, target)
    if request.name is not None:
        check_name(target)
    core.check_open()
    return CoreWatch(core, target, prefix=request.prefix is not None, patient=False)


class WatchStream:
    """An async iterator over the states of the watched locks, now and after each change. Rapid changes may be merged.

    A prefix watch that cannot read a group because it is down also yields a :class:`Coverage`, and another one once it
    has yielded that group's locks.

    The iterator never ends, so the caller must close it. It is a class because a generator that was never started
    cannot run its cleanup. Iterating raises the error that ended the watch: ``Forbidden``, or ``Overloaded`` if the
    tenant has too many watches.
    """

    def __init__(self, watch: CoreWatch, on_event: Callable[[LockView], None], leaders: Leaders = dict) -> None:
        self._watch = watch
        self._on_event = on_event
        self._leaders = leaders
        self._turns = loop_turns()
        self._missing_groups: list[int] = []

    def __aiter__(self) -> WatchStream:
        return self

    async def __anext__(self) -> LockState | Coverage:
        item = await self.next_view()
        return item if isinstance(item, Coverage) else lock_state(item)

    async def next_view(self) -> LockView | Coverage:
        """Wait for the next state of a watched lock, or for a change in the groups that the watch cannot read."""
        watch = self._watch
        while True:
            unread_groups = watch.unread_groups if watch.prefix else []
            if watch.lives and (coverage := self._new_coverage(unread_groups)):
                return coverage
            if watch.changed:
                # Take the turn before the state, so that a cancelled call loses nothing.
                holders = len(next(iter(watch.changed.values())).holders)
                await self._turns.wait(watch.core.tenant, REQUEST_COST + holders, Lane.BULK)
            if watch.changed:
                break
            waiter: asyncio.Future[None] = asyncio.get_running_loop().create_future()
            watch.wait(waiter)
            with suppress(TimeoutError):
                async with asyncio.timeout(COVERAGE_POLL_S if unread_groups else None):
                    await waiter
                if not watch.changed:
                    raise StopAsyncIteration  # The watch was closed in the meantime.
        view = watch.pop_change()
        self._on_event(view)
        return view

    async def skip_to_releases(self, deadline: float) -> None:
        """Wait until the initial states have been read, at most until this time of the event loop, and drop them.

        From then on, a lock is also reported if it was taken and released so quickly that only its release was seen.
        """
        watch, pause_s = self._watch, 0.001
        while (
            watch.lives and not watch.has_initial_state and (left_s := deadline - asyncio.get_running_loop().time()) > 0
        ):
            await asyncio.sleep(min(pause_s, left_s))
            pause_s = min(2 * pause_s, COVERAGE_POLL_S)
        watch.changed.clear()
        watch.repeats_free = True
        if not watch.lives:
            await self.next_view()  # This raises the error that has ended the watch.

    async def next_release(self) -> str:
        """Wait until a watched lock is reported as free, and return its name."""
        while True:
            view = await self.next_view()
            if isinstance(view, LockView) and key_view(view).type == KeyType.FREE:
                return view.name

    def _new_coverage(self, unread_groups: list[int]) -> Coverage | None:
        """Return a notice if the set of groups that the watch lacks because of an outage has changed.

        A recovery is reported only after the pending lock states have been delivered.
        """
        leaders = self._leaders() if unread_groups else {}
        missing = [group for group in unread_groups if group in self._missing_groups or leaders.get(group) == 0]
        if missing == self._missing_groups or (self._watch.changed and set(missing) <= set(self._missing_groups)):
            return None
        self._missing_groups = missing
        return Coverage(missing)

    def end(self) -> None:
        self._watch.end()

    async def aclose(self) -> None:
        """End the watch. This method exists for ``contextlib.aclosing``."""
        self.end()


class LeaderStream:
    """An async iterator over the leaders of an election. Like :class:`WatchStream`, it must be closed."""

    def __init__(self, states: WatchStream) -> None:
        self._states = states
        self._succession = election.Succession()

    def __aiter__(self) -> LeaderStream:
        return self

    async def __anext__(self) -> Observed:
        while True:
            view = await self._states.next_view()
            if isinstance(view, LockView) and self._succession.update(view.holders):
                return Observed(leader=leader_of(self._succession.leader))

    def end(self) -> None:
        self._states.end()

    async def aclose(self) -> None:
        self.end()


def leader_of(leader: election.Leader | None) -> Leader | None:
    if leader is None:
        return None
    text, encoded = metadata_fields(leader.value)
    return Leader(value=text, value_base64=encoded, token=leader.token)
