"""Tracks the grant of each task or thread when several of them share one lock object."""

from __future__ import annotations

from typing import Generic, Self, TypeVar

Taker = TypeVar("Taker")
"""A task or a thread that acquires a lock."""


class Shared(Generic[Taker]):
    """Gives each task or thread (a *taker*) its own *place*, which is the lock object through which it acquires.

    The first taker uses the object itself. A taker that arrives while the object is in use gets another object with the
    same arguments, which waits for its turn in the service like any other lock.
    """

    __slots__ = ("_awaits_release", "_others", "_taker", "handed_out", "in_block")

    _taker: Taker | None
    """The task or thread that has acquired this object, or is about to."""
    _others: dict[Taker, Self] | None
    """The lock objects of the other tasks or threads, oldest first."""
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

    def _has_ended(self, taker: Taker) -> bool:
        raise NotImplementedError

    def _is_of(self, taker: Taker | None) -> bool:
        """Return whether the task or thread ``taker`` acquires through this very object, rather than through a copy."""
        return self._taker is taker

    @property
    def _is_orphaned(self) -> bool:
        """Whether every task or thread that uses this object itself has ended."""
        return self._taker is None or self._has_ended(self._taker)

    def _inherited(self) -> list[Self]:
        """Return the lock objects that the calling task has inherited from the tasks that created it, newest first."""
        return []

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
    def _is_left(self) -> bool:
        """Whether the lock has no running task or thread that is responsible for releasing it."""
        return self.handed_out or self._taker is None or self._has_ended(self._taker)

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

    @property
    def _may_be_entered(self) -> bool:
        """Whether any task or thread may enter the lock without acquiring it."""
        return self._is_left and self._is_valid and not self.in_block

    # Choosing a place.

    @property
    def _places(self) -> tuple[Self, ...]:
        """This lock object and its copies for other tasks or threads, oldest first."""
        return (self, *(self._others or {}).values())

    def _of(self, taker: Taker | None) -> Self:
        """Return the lock object that the task or thread ``taker`` uses. If it has none, prefer one that has a
        grant."""
        others = self._others
        if not others:
            return self
        if taker is not None and taker in others:
            return others[taker]
        if taker is not None and self._taker is taker:
            return self
        places = (self, *reversed(others.values()))
        own = [place for place in places if place._is_of(taker)]
        granted = [place for place in places if place._has_grant]
        own = [place for place in own if place in granted] or own
        found = own or [place for place in self._inherited() if place in granted] or granted
        if found:
            return found[0]
        return places[1] if self.idle else self

    def _place(self, taker: Taker | None) -> Self:
        """Return the lock object through which the task or thread ``taker`` acquires."""
        others = self._others
        if others and taker is not None and taker in others:
            return others[taker]
        if taker is None or self._is_of(taker) or not self._is_used:
            self._taker = taker
            return self
        return self._new_place(taker)

    def _new_place(self, taker: Taker) -> Self:
        if self._others is None:
            self._others = {}
        place = self._others[taker] = self._another()
        place._taker = taker
        return place

    def _entrance(self, taker: Taker) -> Self:
        """Return the lock object to use for a ``with`` block of the task or thread ``taker``.

        That is its own object, a held one that has no owner, or one through which it can acquire.
        """
        others = self._others or {}
        for place in self._places:
            if place._is_of(taker) and place._is_used:
                return place
        if self._may_be_entered:
            self._taker = taker
            return self
        for before, other in others.items():
            if other._may_be_entered:
                other._taker = taker
                others[taker] = others.pop(before)
                return other
        return self._place(taker)

    def _tidy(self) -> None:
        """Forget the copies of this lock object that no task or thread uses any more."""
        if self._others:
            self._others = {taker: other for taker, other in self._others.items() if other._is_used} or None
