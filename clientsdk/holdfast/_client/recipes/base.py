"""What the recipes' locks share. They take several steps to acquire, and are then held and lost like any lock."""

from __future__ import annotations

import weakref
from collections.abc import Iterable
from functools import partial
from math import inf
from typing import Any, Self

from holdfast._client.base_lock import BaseLock, LostCallback
from holdfast._client.lock import Lock
from holdfast._transport.base import Connector
from holdfast.core.finish import Finish, Record, unrecorded
from holdfast.core.lock import HELD, LOST, Hold
from holdfast.core.runtime import Waiter
from holdfast.core.trace import TraceContext
from holdfast.errors import AlreadyHeld, InvalidArgument, LockLost, NotHeld
from holdfast.protocol.frames import Options, Reason
from holdfast.protocol.limits import WAIT_MS_MAX
from holdfast.protocol.names import check_name


class WaitLimit:
    """One ``wait`` for all steps of an acquire."""

    def __init__(self, link: Connector, wait_ms: int) -> None:
        self._clock = link.core.clock
        self._until_ms = self._clock() + wait_ms if wait_ms < WAIT_MS_MAX else inf
        self.seconds = wait_ms / 1000 if wait_ms < WAIT_MS_MAX else None
        self.only_tries = wait_ms == 0

    @property
    def is_over(self) -> bool:
        return self._clock() >= self._until_ms

    @property
    def left_ms(self) -> int:
        """The wait of the next request."""
        return 0 if self.only_tries else round(min(max(self._until_ms - self._clock(), 1), WAIT_MS_MAX))


class RecipeSteps(BaseLock[Any]):
    """The steps that all recipes share.

    Each grant of a recipe is different work: another name, window or term. So every acquire gets a new place, and the
    caller receives it as the object for that one grant. The object that was acquired through never guesses between the
    grants of several takers.
    """

    _link: Connector
    _hold: Hold

    def __init__(self, link: Connector, name: str, ttl_ms: int, wait_ms: int, options: Options | None) -> None:
        super().__init__(link, name, ttl_ms, wait_ms, options, None, True)
        self._name = name
        self._ttl_ms = ttl_ms
        self._options = options
        self._reset()

    def _reset(self) -> None:
        super()._reset()
        self._others = {}  # with None, the shells would acquire through this object itself
        self._is_taking = False
        self._was_acquired = False
        self._replaced: list[Self] = []
        """Earlier places whose lost grants this one releases before it acquires."""

    def __bool__(self) -> bool:
        """Raise before the first grant, because ``if client.once(...):`` would run the job on every host."""
        mine = self._mine()
        if not (mine._was_acquired or mine._is_ambiguous):
            raise TypeError(f"{self._name!r} is not acquired yet: use a 'with' block, or test acquire(blocking=False)")
        return True

    # One place for each grant.

    def _of(self, taker: Any) -> Self:
        """Return the grant of ``taker``, else this object's own, else the only one. Return ``self`` if ambiguous."""
        places = self._places
        own = [place for place in places if place._is_of(taker)]
        found = [place for place in own if place._is_used] or ([self] if self._has_grant else own[-1:])
        found = found or [place for place in places if place._has_grant] or [places[-1]]
        return found[0] if len(found) == 1 else self

    def _place(self, taker: Any) -> Self:
        places, replaced = self._places, []
        for place in places:
            is_own = place._is_of(taker)
            if is_own and (place.in_block or place._is_taking or place._is_valid):
                return place
            if place._has_grant and (is_own or not place._is_used):
                replaced.append(place)
        is_alone = all(place in replaced or not place._is_used for place in places)
        previous = self._of(taker)
        # Ended grants are remembered only while they overlap with others: see _tidy.
        self._others = {} if is_alone else {key: each for key, each in (self._others or {}).items() if key is not taker}
        place = self._new_place(taker)
        place._replaced = replaced
        if is_alone:
            # The program may have obtained ``lost`` before this acquire.
            place._lost, previous._lost = previous._lost, None
            place._was_acquired = previous._was_acquired
        return place

    def _tidy(self) -> None:
        """Keep an ended grant while its taker lives, whose late calls must not reach another taker's grant."""
        latest = self._places[-1]
        self._others = {
            taker: place
            for taker, place in (self._others or {}).items()
            if place is latest or place._is_used or not place._is_orphaned
        }

    def _another(self) -> Self:
        other = super()._another()
        other._callbacks = list(other._callbacks or ())  # a callback that is added to one grant is for that one only
        return other

    def _add_callback(self, callback: LostCallback) -> None:
        for place in self._places:
            BaseLock._add_callback(place, callback)

    @property
    def _is_ambiguous(self) -> bool:
        return not self._has_grant and sum(place._has_grant for place in self._places) > 1

    def _check_unambiguous(self) -> None:
        if self._is_ambiguous:
            raise self._not_held()

    def _not_held(self) -> LockLost | NotHeld:
        if self._is_ambiguous:
            return NotHeld(
                f"this object of {self._name!r} has several grants, and cannot tell which one the caller means: "
                "use the object that acquire() or the 'with' statement returned"
            )
        return super()._not_held()

    # Steps.

    @property
    def _is_active(self) -> bool:
        return self._is_taking or super()._is_active

    async def _obtain(self, limit: WaitLimit) -> None:
        """Run the recipe's steps. They end with ``_hold`` held, or raise."""
        raise NotImplementedError

    async def take(self, wait_ms: int | None = None) -> None:
        while self._replaced:
            replaced = self._replaced.pop()
            if replaced._link is self._link:
                replaced._hold.check_clock()
                replaced.abandon()
        self._hold.check_clock()
        if self._is_taking or self._hold.state is HELD:
            raise AlreadyHeld(f"this object of {self._name!r} is in use; make another")
        if self._hold.state is LOST or self._awaits_release:
            lost, self._awaits_release = self._not_held(), False
            self.let_go()
            if self.in_block:
                # The block was meant for the name, window or term that was acquired before it.
                raise lost
        if self._lost is not None:
            self._rearm()
        self._released_by_id, self.handed_out = None, False
        wait_ms = self._wait_ms if wait_ms is None else wait_ms
        self._hold = self._new_hold(self._name, wait_ms)
        self._is_taking = True
        try:
            await self._obtain(WaitLimit(self._link, wait_ms))
            self._was_acquired = True
        except BaseException:
            self.abandon()
            raise
        finally:
            self._is_taking = False

    async def leave(self, *, lost_for_certain: bool = False) -> LockLost | NotHeld | None:
        self._check_unambiguous()
        return await super().leave(lost_for_certain=lost_for_certain)

    def _start_finish(self, record: Record, waiter: Waiter, trace: TraceContext | None, *, patient: bool) -> None:
        """Record the work and release the held lock. See :class:`holdfast.core.finish.Finish`."""
        Finish(self._hold, record, waiter, trace, patient=patient)
        self._note_release()

    async def _finish(self, record: Record, *, patient: bool) -> None:
        """Record the work and release the lock. Return only if the group has recorded it."""
        await self._check_may_finish()
        waiter, reporter = self._link.waiter(), self._link.reporter
        start = partial(self._start_finish, record, waiter, patient=patient)
        if reporter is None:
            start(None)
        else:
            waiter = reporter.call("release", self._hold.name, waiter, start)
        await waiter

    async def _check_may_finish(self) -> None:
        """Raise, and release what is left, unless the lock is held."""
        hold = self._hold
        hold.check_clock()
        if hold.state is not HELD:
            await self.give_up()  # which raises, except after a release by LockID through this client
            raise unrecorded(hold.name, hold.token, Reason.RELEASED)

    def _note_release(self) -> None:
        """Report a release that did not go through the hold."""
        if self._lost is not None:
            self._notify_release()
        if self._link.reporter is not None:
            self._link.reporter.lost(Reason.RELEASED, self._granted_ms)

    def _new_hold(self, name: str, wait_ms: int) -> Hold:
        return Hold(self._link.core, name, self._ttl_ms, wait_ms, self._options, None, True)

    async def _take_by_name(self, limit: WaitLimit) -> None:
        await super().take(limit.left_ms)

    def _adopt(self, hold: Hold) -> None:
        """Take over what an attempt has acquired."""
        hold.trace = None
        hold.listen(weakref.proxy(self))
        self._hold = hold


class RecipeLock(RecipeSteps, Lock):
    """The recipes' shell for asyncio."""

    def _bequeath(self, place: Self) -> None:
        """Do nothing: a task's creator may have another grant than the one that the task means."""


def names_of(names: Iterable[str]) -> list[str]:
    """Checked, in their order, each once."""
    if isinstance(names, str | bytes) or not isinstance(names, Iterable):
        raise InvalidArgument(f"names is a list of lock names such as ['a', 'b'], not {names!r:.40}")
    found = list(names)
    for name in found:
        check_name(name)
    return list(dict.fromkeys(found))
