"""One lock object that several tasks or threads use: which of them has what through it."""

from __future__ import annotations

from typing import Generic, Self, TypeVar

Taker = TypeVar("Taker")
"""A task or a thread."""


class Shared(Generic[Taker]):
    """The first who takes a lock through the object uses the object itself; whoever comes meanwhile has another of the
    same name behind it, which waits for its turn in the service like any lock."""

    __slots__ = ("_others", "_taker", "handed_out")

    def __init__(self) -> None:
        self._taker: Taker | None = None
        """Who acquired it, or is about to."""
        self._others: dict[Taker, Self] | None = None
        """By who took them."""
        self.handed_out = False
        """Whether it was acquired for whoever enters it."""

    def _has_ended(self, taker: Taker) -> bool:
        raise NotImplementedError

    def _is_of(self, taker: Taker | None) -> bool:
        """Whether ``taker`` is the one who uses this object itself."""
        return self._taker is taker

    def _another(self) -> Self:
        """A lock of the same name on the same terms, with the same callbacks."""
        raise NotImplementedError

    @property
    def idle(self) -> bool:
        """Whether nothing is asked, held or lost through this object itself."""
        raise NotImplementedError

    @property
    def _is_entered(self) -> bool:
        raise NotImplementedError

    @property
    def _is_valid(self) -> bool:
        """Whether the lock is held through this object itself, by the clock as of now."""
        raise NotImplementedError

    @property
    def _is_left(self) -> bool:
        """Whether nobody is known who would let go of it."""
        return self.handed_out or self._taker is None or self._has_ended(self._taker)

    @property
    def _is_used(self) -> bool:
        """What was lost is still its taker's: his release must not let go of what another has got since."""
        return self._is_entered or not (self.idle or (self._is_left and not self._is_valid))

    @property
    def _may_be_entered(self) -> bool:
        """By anybody, once."""
        return self._is_left and self._is_valid and not self._is_entered

    def _of(self, taker: Taker | None) -> Self:
        """What ``taker`` has; the latest when it has nothing."""
        others = self._others
        if others and taker is not None and taker in others:
            return others[taker]
        if others and not self._is_of(taker) and self.idle:
            return next(reversed(others.values()))
        return self

    def _place(self, taker: Taker | None) -> Self:
        """Through which ``taker`` acquires."""
        others = self._others
        if others and taker is not None and taker in others:
            return others[taker]
        if taker is None or self._is_of(taker) or not self._is_used:
            self._taker = taker
            return self
        if others is None:
            others = self._others = {}
        place = others[taker] = self._another()
        place._taker = taker
        return place

    def _entrance(self, taker: Taker) -> Self:
        """What ``taker`` enters: what it has, or what is there for anybody; else where it acquires."""
        others = self._others
        if others is None and self.idle and not self._is_entered:  # as nearly always: nobody uses it
            self._taker = taker
            return self
        if not self._is_of(taker) and not (others and taker in others):
            if self._may_be_entered:
                self._taker = taker
                return self
            for before, other in (others or {}).items():
                if other._may_be_entered:
                    assert others is not None
                    other._taker = taker
                    others[taker] = others.pop(before)
                    return other
        return self._place(taker)

    def _tidy(self) -> None:
        """Forget those that nobody uses any more."""
        if self._others:
            self._others = {taker: other for taker, other in self._others.items() if other._is_used} or None
