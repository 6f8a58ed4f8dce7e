"""The bookkeeping of reentrant locks without a session, for both asyncio and threads.

The outermost acquire takes an ordinary lock, so the service and the agent see nothing special. Each acquire or block
counts as one acquire of that grant, and the end of the last one releases it.
"""

from __future__ import annotations

from collections.abc import Hashable
from typing import Any, Self

from holdfast._util.fork import notice_fork
from holdfast._util.index import Index
from holdfast.errors import AlreadyHeld, InvalidArgument, LockLost, NotHeld
from holdfast_common.protocol.frames import Mode

from .base_lock import BaseLock, LostCallback
from .ownership import NestedAcquire, NestedOwnership, ReentrantGrant


class Nesting(NestedOwnership, BaseLock[Any]):
    """A lock object that its owner may acquire again. It holds nothing itself, and describes the caller's grant."""

    _callbacks: list[LostCallback]

    @classmethod
    def wrap(cls, template: BaseLock[Any], client: object) -> Self:
        """Create a reentrant lock of ``client``. Each outermost acquire takes a copy of the lock ``template``."""
        hold = template._hold
        lock = cls(template._transport, hold.name, hold.ttl_ms, template._wait_ms, hold.options, None, hold.renews)
        lock._set_up(template, client)
        return lock

    def _set_up(self, template: Any, client: object) -> None:
        self._template: Any = template
        self._latest_lock: Any = template
        """The ordinary lock that the properties describe while this object has no grant."""
        self._client_key = client
        self._acquires, self._index, self._block_loss = {}, Index(), None
        self._callbacks = []

    def _caller_handle(self) -> Any:
        notice_fork()
        grant = self._find_own_grant()
        return self._latest_lock._caller_handle() if grant is None else grant.lock

    def __repr__(self) -> str:
        return repr(self._caller_handle())

    # Adding acquires.

    def _nest(self, acquire: NestedAcquire, owner: Hashable) -> ReentrantGrant | None:
        """Add the acquire to the owner's grant and return that. Return None if the owner must acquire the lock."""
        notice_fork()
        grant = self._grant_of(owner)
        if grant is None or grant.owner != owner:
            return None
        if not grant.lock._remaining_s() and not grant.lock._is_valid:
            # The test kit may have restarted the client since an acquire that was never released.
            is_stale = grant.lock._hold.core.closed and not grant.lock._is_grant_unsettled(self._caller())
            if not grant.acquires or (is_stale and not grant.has_block):
                return None
            raise grant.lock._error_for_caller()
        with grant.mutex:
            if not grant.acquires:
                return None
            if _is_shared(grant.lock) and not _is_shared(self):
                raise AlreadyHeld(f"the caller holds {self.name!r} as a shared lock: acquire it exclusively first")
            self._add_acquire(acquire, grant)
        return grant

    def _new_lock(self) -> Any:
        """Return an ordinary lock for an outermost acquire."""
        latest, lock = self._latest_lock, self._template._caller_handle()._clone()
        lock._callbacks = self._callbacks
        if latest.idle and latest._lost_signal is not None:  # The program has obtained ``lost`` before this acquire.
            lock._lost_signal, latest._lost_signal, lock._is_first_acquire, self._latest_lock = (
                latest._lost_signal,
                None,
                False,
                lock,
            )
        return lock

    def _record_grant(self, acquire: NestedAcquire, lock: BaseLock[Any], owner: Hashable) -> ReentrantGrant:
        """Record the grant of an outermost acquire."""
        grant = ReentrantGrant(lock, owner)
        self._add_acquire(acquire, grant)
        self._register_outermost(grant, owner)
        return grant

    def _add_acquire(self, acquire: NestedAcquire, grant: ReentrantGrant) -> None:
        self._acquires[acquire], self._block_loss = grant, None
        self._file(acquire, grant)
        grant.acquires.append(acquire)
        grant.collect_callbacks()

    def _adopt(self, acquire: NestedAcquire, owner: Hashable) -> ReentrantGrant | None:
        """Let the first block on the result of ``try_lock`` or ``hand_over`` replace the acquire of that call.

        The grant that is returned may be lost. The block must then raise the loss.
        """
        for first, grant in self._acquires.copy().items() if self.is_preacquired else ():
            with grant.mutex:
                lock, is_only = grant.lock, grant.acquires == [first]
                if not (self.is_preacquired and (is_only or (grant.owner == owner and lock._is_valid))):
                    continue
                if not (lock._is_valid or lock._is_grant_unsettled(self._caller())):
                    self._remove_acquire(first)
                    lock._transport.call_soon(lock._forget_if_lost)
                    continue
                self.is_preacquired, grant.owner = False, owner
                self._register(grant, owner)
                self._add_acquire(acquire, grant)
                self._remove_acquire(first)
                return grant
        return None

    async def _confirm_adopted(self, acquire: NestedAcquire, grant: ReentrantGrant) -> None:
        """End the block's acquire and raise the loss, if the grant that the block has adopted is lost."""
        try:
            await grant.lock._confirm_grant()
        except (LockLost, NotHeld):
            self._remove_acquire(acquire)
            self._block_loss = grant.lock._not_held_error()
            raise

    def _hand_over(self, handle: Self) -> Self:
        """Move the caller's grant to a new reentrant lock object, which another task or thread can enter."""
        acquire, grant = self._acquire_to_release()
        if len(grant.acquires) > 1:
            raise InvalidArgument(f"lock {self.name!r} is nested: release the inner levels before handing it over")
        lock = grant.lock._hand_over(grant.lock)
        self._remove_acquire(acquire)
        self._latest_lock = self._template
        other = self.wrap(self._template._clone(), self._client_key)
        other._callbacks, other.is_preacquired = self._callbacks, True
        other._add_acquire(acquire, ReentrantGrant(lock, None))
        return other

    # Removing acquires.

    def _remove_acquire(self, acquire: NestedAcquire, *, is_release: bool = False) -> bool:
        """End an acquire, and return whether it was the last. A block that is released early stays until its exit."""
        if is_release and acquire.is_block:
            grant = self._acquires.get(acquire)
        else:
            self._index.remove(acquire)
            grant = self._acquires.pop(acquire, None)
        if grant is None:
            return False
        with grant.mutex:
            if not self._acquires:
                self.is_preacquired = False
            if acquire not in grant.acquires:
                return False
            grant.acquires.remove(acquire)
            if grant.acquires:
                grant.collect_callbacks()
            else:
                self._latest_lock = grant.lock
            return not grant.acquires


def _is_shared(lock: BaseLock[Any]) -> bool:
    return lock._hold.options is not None and lock._hold.options.mode == Mode.SHARED
