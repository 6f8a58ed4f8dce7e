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
    is_acquirer_or_child: Callable[[Any], bool] | None
    handle_ref: weakref.ref[SharedLockObject[Any]] | None = None
    """The forgotten lock object, through which the program may still release the grant."""
    is_released: bool = False


class SharedLockObject(Generic[Owner]):
    """Gives each task or thread (an *owner*) its own *handle*, which is the lock object through which it acquires.

    The first owner uses the object itself. An owner that arrives while the object is in use gets another object with
    the same arguments, which waits for its turn in the service like any other lock.
    """

    __slots__ = (
        "_awaits_release",
        "_blocking_handle",
        "_is_release_counted",
        "_other_handles",
        "_owner",
        "_unreleased_losses",
        "in_block",
        "is_preacquired",
    )

    _owner: Owner | None
    """The task or thread that has acquired this object, or is about to."""
    _other_handles: dict[Owner | Self, Self] | None
    """The lock objects of the other tasks or threads, oldest first. One that has no owner is its own key."""
    _unreleased_losses: list[_LostGrant] | None
    _is_release_counted: bool | None
    """Whether this grant is already in ``_unreleased_losses``, or a release that was rejected may have been meant for
    it."""
    _blocking_handle: weakref.ref[Self] | None
    """The lock object with the grant that the latest block was not allowed to enter."""
    _awaits_release: bool
    """Whether the grant was ended from outside, but its task or thread has not yet called release or left its block."""
    is_preacquired: bool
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

    def _is_owned_by(self, owner: Owner | None) -> bool:
        """Return whether the task or thread ``owner`` acquires through this very object, rather than through a copy."""
        return owner is not None and self._owner is owner

    @property
    def _is_orphaned(self) -> bool:
        """Whether every task or thread that uses this object itself has ended."""
        return self._owner is None or self._has_ended(self._owner)

    def _inherited_handles(self) -> list[Self]:
        """Return the lock objects that the calling task has inherited from the tasks that created it, newest first."""
        return []

    def _may_enter(self, handle: Self, owner: Owner) -> bool:
        """Return whether a block of ``owner`` may use the grant in ``handle``, having acquired or been given it."""
        raise NotImplementedError

    def _not_held_error(self) -> LockLost | NotHeld:
        raise NotImplementedError

    def _acquirer_predicate(self) -> Callable[[Owner], bool] | None:
        """Return a test of whether a task has made the acquire of this object, or was started by it afterwards."""
        return None

    def _belongs_to_caller(self, owner: Owner) -> bool:
        """Return whether the running code, which ``owner`` runs, is known to work for the grant of this object."""
        return self._is_owned_by(owner) or (
            (is_acquirer_or_child := self._acquirer_predicate()) is not None and is_acquirer_or_child(owner)
        )

    def _expire_unless_released(self) -> None:
        raise NotImplementedError

    def _forget_owner(self) -> None:
        self._owner = None

    def _clone(self) -> Self:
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

    # The state of one handle.

    @property
    def _block_may_adopt_grant(self) -> bool:
        """Whether the grant belongs to the first ``with`` block on this object, as after ``try_lock``."""
        return self.is_preacquired

    @property
    def _is_used(self) -> bool:
        """Whether this lock object is reserved for its task or thread.

        A lost grant still counts, so that a late release cannot end the grant of another task or thread.
        """
        if self.in_block:
            return True
        if self.idle and not self._awaits_release:
            return False
        return not (self.is_preacquired or self._is_orphaned) or self._is_valid

    @property
    def _has_grant(self) -> bool:
        """Whether this object itself has a grant that its task or thread has not released. The grant may have ended."""
        return self._is_granted or (self._awaits_release and not self._is_orphaned)

    # Choosing a handle.

    @property
    def _handles(self) -> tuple[Self, ...]:
        """This lock object and its copies for other tasks or threads, oldest first."""
        return (self, *(self._other_handles or {}).values())

    def _find_handle(self, owner: Owner | None) -> Self:
        """Return the lock object that the task or thread ``owner`` uses. If it has none, prefer one that has a
        grant."""
        others = self._other_handles
        if not others:
            return self
        if owner is not None and owner in others:
            return others[owner]
        if owner is not None and self._owner is owner:
            return self
        handles = (self, *reversed(others.values()))
        own = [handle for handle in handles if handle._is_owned_by(owner)]
        granted = [handle for handle in handles if handle._has_grant]
        own = [handle for handle in own if handle in granted] or own
        candidates = own or [handle for handle in self._inherited_handles() if handle in granted] or granted
        if candidates:
            return candidates[0]
        return handles[1] if self.idle else self

    def _handle_for(self, owner: Owner | None) -> Self:
        """Return the lock object through which the task or thread ``owner`` acquires."""
        others = self._other_handles
        if others and owner is not None and owner in others:
            return others[owner]
        if owner is None or self._is_owned_by(owner) or not self._is_used:
            if not self._is_owned_by(owner):
                self._save_unreported_loss(self)
            self._owner = owner
            return self
        return self._new_handle(owner)

    def _new_handle(self, owner: Owner) -> Self:
        if self._other_handles is None:
            self._other_handles = {}
        handle = self._other_handles[owner] = self._clone()
        handle._owner = owner
        return handle

    def _handle_for_block(self, owner: Owner) -> Self:
        """Return the lock object to use for a ``with`` block of the task or thread ``owner``.

        That is one whose grant the block may enter, or else one through which it can acquire.
        """
        if self._block_may_adopt_grant and self._is_valid and not self.in_block:
            self._owner = owner
            return self
        handles, listed = self._handles, (self._other_handles or {}).get(owner)
        own = [handle for handle in handles if handle._is_owned_by(owner) or handle is listed]
        for handle in own:
            if handle.in_block:
                return handle
        grants = [handle for handle in own if handle._has_grant]
        others = [handle for handle in handles if handle._is_valid and not handle.in_block and handle not in own]
        enterable = next((handle for handle in grants + others if self._may_enter(handle, owner)), None)
        for handle in grants:
            self._set_owner(handle, None)
        if enterable is None:
            enterable = self._handle_for(owner)
            enterable._blocking_handle = next((weakref.ref(handle) for handle in grants + others), None)
        else:
            self._set_owner(enterable, owner)
        return enterable

    def _set_owner(self, handle: Self, owner: Owner | None) -> None:
        """Give a lock object to another task or thread. With None, it only waits to be released."""
        handle._forget_owner()
        handle._owner = owner
        if self._other_handles:
            handles = {
                other if key is owner else key: other
                for key, other in self._other_handles.items()
                if other is not handle
            }
            if handle is not self:
                handles[handle if owner is None else owner] = handle
            self._other_handles = handles

    def _prune_handles(self) -> None:
        """Forget the copies of this lock object that no task or thread uses any more."""
        if self._other_handles:
            self._keep_only(lambda handle: handle._is_used)
            self._other_handles = self._other_handles or None

    def _keep_only(self, is_needed: Callable[[Self], bool]) -> None:
        """Drop the copies of this lock object that are not needed, but remember their unreleased lost grants."""
        handles = {}
        for owner, other in (self._other_handles or {}).items():
            if is_needed(other):
                handles[owner] = other
            else:
                self._save_unreported_loss(other)
        self._other_handles = handles

    # Late releases.

    def _save_unreported_loss(self, handle: Self) -> None:
        """Remember a lost grant whose lock object is being reused or dropped, so that its late release raises."""
        if (handle._is_granted or handle._awaits_release) and not handle._is_release_counted:
            lost = _LostGrant(handle._not_held_error(), handle._acquirer_predicate())
            if handle is not self:
                lost.handle_ref, handle._unreleased_losses = weakref.ref(handle), [lost]
            self._unreleased_losses = [*(self._unreleased_losses or ()), lost][-LOSSES_MAX:]
            handle._is_release_counted = True

    def _check_late_release(self, owner: Owner | None) -> None:
        """Raise if ``owner`` may be releasing a lost grant that was left to it, and would end another one instead."""
        for lost in self._unreleased_losses or ():
            lost.is_released |= lost.handle_ref is not None and lost.handle_ref() is self
        handle = self._find_handle(owner)
        if owner is None or handle._belongs_to_caller(owner) or (handle._is_granted and not handle._is_valid):
            return
        if handle._is_valid:
            self._prune_handles()
        self._unreleased_losses = [each for each in self._unreleased_losses or () if not each.is_released]
        if not self._unreleased_losses:
            return
        inherited = [
            each
            for each in self._unreleased_losses
            if each.is_acquirer_or_child is not None and each.is_acquirer_or_child(owner)
        ]
        loss = inherited[-1] if inherited else self._unreleased_losses[0]
        self._unreleased_losses.remove(loss)
        if handle._is_valid and not (inherited or handle.in_block):
            # If the program never releases lost grants, no further release will come for this one.
            handle._is_release_counted = True
            handle._expire_unless_released()
        raise loss.error
