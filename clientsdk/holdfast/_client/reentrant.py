"""The reentrant lock for asyncio."""

from __future__ import annotations

import asyncio
from types import TracebackType
from typing import Self

from holdfast._util.arguments import Seconds, wait_ms_of_call

from .lock import Lock
from .nesting import Nesting
from .ownership import AcquireCall, NestedAcquire, TaskNesting


class ReentrantLock(TaskNesting, Nesting, Lock):
    """A :class:`holdfast.Lock` that the task which holds it may acquire again."""

    async def _acquire(self, call: AcquireCall | None, blocking: bool | None, wait: Seconds | None) -> Self | bool:
        returns_bool = blocking is not None or wait is not None
        if returns_bool:
            wait_ms_of_call(blocking, wait)  # A nested acquire validates its arguments too.
        acquire = NestedAcquire(self._callbacks)
        owner, may_nest = self._owner_of_call(call)
        if not (may_nest and self._nest(acquire, owner)):
            lock = self._new_lock()
            if not await lock._acquire(call, blocking, wait):
                return False
            self._record_grant(acquire, lock, owner)
        self._note_success(None if call is None else call.task)
        return True if returns_bool else self

    async def release(self) -> None:
        """End the latest acquire, and release the lock if that was the outermost one."""
        acquire, grant = self._acquire_to_release()
        if self._remove_acquire(acquire, is_release=True):
            await grant.lock.release()
        elif not grant.lock._is_valid:
            raise grant.lock._not_held_error()

    async def __aenter__(self) -> Self:
        task, acquire = asyncio.current_task(), NestedAcquire(self._callbacks, True)
        self._identify_block(acquire)
        self._note_attempt(task)
        if (grant := self._adopt(acquire, task)) is not None:
            await self._confirm_adopted(acquire, grant)
        grant = grant or self._nest(acquire, task)
        if grant is None:
            self._record_grant(acquire, await self._new_lock().__aenter__(), task)
        elif not grant.lock.in_block:
            assert task is not None, "coroutines run in tasks"
            self._give_to_block(grant, task)
            grant.lock.in_block = True
            grant.lock._start_block(task, grant.lock._note_block_start(task))
        self._note_success(task)
        return self

    async def __aexit__(
        self, exc_type: type[BaseException] | None, exc: BaseException | None, traceback: TracebackType | None
    ) -> None:
        acquire, grant = self._acquire_to_exit()
        lock = grant.lock
        self._remove_acquire(acquire)
        if not grant.acquires:
            await lock.__aexit__(exc_type, exc, traceback)
            return
        entered, cancelled = lock._block_task, False
        if not grant.has_block:  # An acquire outside the blocks keeps the lock.
            cancelled, lock._cancelled_by_loss, lock._block_task, lock.in_block = (
                lock._cancelled_by_loss,
                False,
                None,
                False,
            )
        if not lock._is_valid:
            lock._raise_loss(lock._not_held_error(), exc, entered, cancelled=cancelled)
