"""Tracks the grant of each task or thread when several of them share one lock object.

One rule decides which ``with`` block enters an existing grant:

1. A grant belongs to the call that acquired it or awaited the acquire, and a block in that call enters it.
2. A task that acquires a lock, starts one task with the lock object and ends has handed the grant to that task.
3. The result of ``hand_over``, ``try_lock``, ``steal`` or a recipe's ``acquire`` belongs to the first block on it.
4. Every other block waits for a grant of its own, even if the acquiring task has ended or its thread is reused.
5. Any task or thread may release a grant.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final, Generic, Self, TypeVar

from holdfast.errors import LockLost, NotHeld

Owner = TypeVar("Owner")
"""A task or a thread that acquires a lock."""
LOSSES_MAX: Final = 64
"""The most lost grants for which a lock object expects a late release."""


@dataclass(eq=False)
class _LostGrant:
    """A lost grant whose lock object was reused or forgotten before its release."""

    error: LockLost | NotHeld
    is_heir: Callable[[Any], bool] | None
    copy: weakref.ref[Shared[Any]] | None = None
    """The forgotten lock object, through which the program may still release the grant."""
    is_released: bool = False


class Shared(Generic[Owner]):
    """Gives each task or thread (an *owner*) its own *place*, which is the lock object through which it acquires.

    The first owner uses the object itself. An owner that arrives while the object is in use gets another object with
    the same arguments, which waits for its turn in the service like any other lock.
    """

    __slots__ = (
        "_awaits_release",
        "_is_release_counted",
        "_others",
        "_owner",
        "_unreleased",
        "_waits_behind",
        "handed_out",
        "in_block",
    )

    _owner: Owner | None
    """The task or thread that has acquired this object, or is about to."""
    _others: dict[Owner | Self, Self] | None
    """The lock objects of the other tasks or threads, oldest first. One that has no owner is its own key."""
    _unreleased: list[_LostGrant] | None
    _is_release_counted: bool | None
    """Whether this grant is already in ``_unreleased``, or a release that was rejected may have been meant for it."""
    _waits_behind: weakref.ref[Self] | None
    """The lock object with the grant that the latest block was not allowed to enter."""
    _awaits_release: bool
    """Whether the grant was ended from outside, but its task or thread has not yet called release or left its block."""
    handed_out: bool
    """Whether the lock is already acquired, as by ``try_lock``, and belongs to the first task or thread that enters it.

    :meta private:
    """
    in_block: bool
    """Whether a block runs under the lock. A release by another client then takes effect at the end of the block.

    :meta private:
    """

    # Provided by the subclasses.

    def _has_ended(self, owner: Owner) -> bool:
        raise NotImplementedError

    def _is_of(self, owner: Owner | None) -> bool:
        """Return whether the task or thread ``owner`` acquires through this very object, rather than through a copy."""
        return owner is not None and self._owner is owner

    @property
    def _is_orphaned(self) -> bool:
        """Whether every task or thread that uses this object itself has ended."""
        return self._owner is None or self._has_ended(self._owner)

    def _inherited(self) -> list[Self]:
        """Return the lock objects that the calling task has inherited from the tasks that created it, newest first."""
        return []

    def _may_enter(self, place: Self, owner: Owner) -> bool:
        """Return whether the running call, which ``owner`` runs, has the grant in ``place`` by rule 1 or 2."""
        raise NotImplementedError

    def _not_held(self) -> LockLost | NotHeld:
        raise NotImplementedError

    def _heir_test(self) -> Callable[[Owner], bool] | None:
        """Return a test of whether a task has made the acquire of this object, or was started by it afterwards."""
        return None

    def _is_of_caller(self, owner: Owner) -> bool:
        """Return whether the running code, which ``owner`` runs, is known to work for the grant of this object."""
        return self._is_of(owner) or ((is_heir := self._heir_test()) is not None and is_heir(owner))

    def _expire_unless_released(self) -> None:
        raise NotImplementedError

    def _forget_owner(self) -> None:
        self._owner = None

    def _another(self) -> Self:
        """Return an unused lock with the same arguments and callbacks."""
        raise NotImplementedError

    @property
    def idle(self) -> bool:
        """Whether this object itself is unused: it is not acquiring, not held, and has no lost grant left to
        release."""
        raise NotImplementedError

    @property
    def _is_granted(self) -> bool:
        """Whether the hold of this object itself is held or lost."""
        raise NotImplementedError

    @property
    def _is_valid(self) -> bool:
        """Whether this object itself holds the lock at this moment, according to the local clock."""
        raise NotImplementedError

    # The state of one place.

    @property
    def _admits_first_block(self) -> bool:
        """Whether rule 3 applies to this object."""
        return self.handed_out

    @property
    def _is_used(self) -> bool:
        """Whether this lock object is reserved for its task or thread.

        A lost grant still counts, so that a late release cannot end the grant of another task or thread.
        """
        if self.in_block:
            return True
        if self.idle and not self._awaits_release:
            return False
        return not (self.handed_out or self._is_orphaned) or self._is_valid

    @property
    def _has_grant(self) -> bool:
        """Whether this object itself has a grant that its task or thread has not released. The grant may have ended."""
        return self._is_granted or (self._awaits_release and not self._is_orphaned)

    # Choosing a place.

    @property
    def _places(self) -> tuple[Self, ...]:
        """This lock object and its copies for other tasks or threads, oldest first."""
        return (self, *(self._others or {}).values())

    def _of(self, owner: Owner | None) -> Self:
        """Return the lock object that the task or thread ``owner`` uses. If it has none, prefer one that has a
        grant."""
        others = self._others
        if not others:
            return self
        if owner is not None and owner in others:
            return others[owner]
        if owner is not None and self._owner is owner:
            return self
        places = (self, *reversed(others.values()))
        own = [place for place in places if place._is_of(owner)]
        granted = [place for place in places if place._has_grant]
        own = [place for place in own if place in granted] or own
        found = own or [place for place in self._inherited() if place in granted] or granted
        if found:
            return found[0]
        return places[1] if self.idle else self

    def _place(self, owner: Owner | None) -> Self:
        """Return the lock object through which the task or thread ``owner`` acquires."""
        others = self._others
        if others and owner is not None and owner in others:
            return others[owner]
        if owner is None or self._is_of(owner) or not self._is_used:
            if not self._is_of(owner):
                self._keep_loss_of(self)
            self._owner = owner
            return self
        return self._new_place(owner)

    def _new_place(self, owner: Owner) -> Self:
        if self._others is None:
            self._others = {}
        place = self._others[owner] = self._another()
        place._owner = owner
        return place

    def _entrance(self, owner: Owner) -> Self:
        """Return the lock object to use for a ``with`` block of the task or thread ``owner``.

        That is one whose grant the block may enter, or else one through which it can acquire.
        """
        if self._admits_first_block and self._is_valid and not self.in_block:
            self._owner = owner
            return self
        places, listed = self._places, (self._others or {}).get(owner)
        own = [place for place in places if place._is_of(owner) or place is listed]
        for place in own:
            if place.in_block:
                return place
        grants = [place for place in own if place._has_grant]
        others = [place for place in places if place._is_valid and not place.in_block and place not in own]
        found = next((place for place in grants + others if self._may_enter(place, owner)), None)
        for place in grants:
            self._assign(place, None)
        if found is None:
            found = self._place(owner)
            found._waits_behind = next((weakref.ref(place) for place in grants + others), None)
        else:
            self._assign(found, owner)
        return found

    def _assign(self, place: Self, owner: Owner | None) -> None:
        """Give a lock object to another task or thread. With None, it only waits to be released."""
        place._forget_owner()
        place._owner = owner
        if self._others:
            kept = {other if key is owner else key: other for key, other in self._others.items() if other is not place}
            if place is not self:
                kept[place if owner is None else owner] = place
            self._others = kept

    def _tidy(self) -> None:
        """Forget the copies of this lock object that no task or thread uses any more."""
        if self._others:
            self._keep_only(lambda place: place._is_used)
            self._others = self._others or None

    def _keep_only(self, is_needed: Callable[[Self], bool]) -> None:
        kept = {}
        for owner, other in (self._others or {}).items():
            if is_needed(other):
                kept[owner] = other
            else:
                self._keep_loss_of(other)
        self._others = kept

    # Late releases.

    def _keep_loss_of(self, place: Self) -> None:
        if (place._is_granted or place._awaits_release) and not place._is_release_counted:
            lost = _LostGrant(place._not_held(), place._heir_test())
            if place is not self:
                lost.copy, place._unreleased = weakref.ref(place), [lost]
            self._unreleased = [*(self._unreleased or ()), lost][-LOSSES_MAX:]
            place._is_release_counted = True

    def _check_late_release(self, owner: Owner | None) -> None:
        """Raise if ``owner`` may be releasing a lost grant that was left to it, and would end another one instead."""
        for lost in self._unreleased or ():
            lost.is_released |= lost.copy is not None and lost.copy() is self
        place = self._of(owner)
        if owner is None or place._is_of_caller(owner) or (place._is_granted and not place._is_valid):
            return
        if place._is_valid:
            self._tidy()
        self._unreleased = [each for each in self._unreleased or () if not each.is_released]
        if not self._unreleased:
            return
        inherited = [each for each in self._unreleased if each.is_heir is not None and each.is_heir(owner)]
        loss = inherited[-1] if inherited else self._unreleased[0]
        self._unreleased.remove(loss)
        if place._is_valid and not (inherited or place.in_block):
            # If the program never releases lost grants, no further release will come for this one.
            place._is_release_counted = True
            place._expire_unless_released()
        raise loss.error
