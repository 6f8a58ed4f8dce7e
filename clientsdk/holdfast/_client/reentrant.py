"""The reentrant lock for asyncio."""

from __future__ import annotations

from types import TracebackType
from typing import Self

from holdfast._util.arguments import Seconds, wait_ms_of_call

from .lock import Lock
from .nesting import Nesting
from .ownership import AcquireCall, NestedAcquire, TaskNesting
from .task_owner import Task


class ReentrantLock(Nesting, Lock):
    """A :class:`holdfast.Lock` that the task which holds it may acquire again."""

    _nesting_class = TaskNesting
    _acquires: TaskNesting

    async def _acquire(self, call: AcquireCall | None, blocking: bool | None, wait: Seconds | None) -> Self | bool:
        returns_bool = blocking is not None or wait is not None
        if returns_bool:
            wait_ms_of_call(blocking, wait)  # A nested acquire validates its arguments too.
        acquire = NestedAcquire(self._callbacks)
        owner, may_nest = self._acquires.owner_of_call(call)
        if not (may_nest and self._nest(acquire, owner)):
            lock = self._new_lock()
            if not await lock._acquire(call, blocking, wait):
                return False
            self._record_grant(acquire, lock, owner)
        if call is not None:
            self._ownership.note_success(call.task, call.wait_for_callers)
        return True if returns_bool else self

    async def _release(self, failed_caller: Task | None) -> None:
        """End the latest acquire, and release the lock if that was the outermost one."""
        acquire, grant = self._acquires.acquire_to_release()
        self._ownership.check_may_end(grant.record, failed_caller)
        if self._remove_acquire(acquire, grant, is_release=True):
            await grant.lock._release(None)
        elif not grant.record.is_valid:
            raise grant.record.not_held_error()

    async def __aenter__(self) -> Self:
        acquire = NestedAcquire(self._callbacks, True)
        self._acquires.identify_block(acquire)
        task, callers = self._ownership.identify_block()
        self._follow_client()
        self._ownership.note_failure(task, callers)  # until the block has its grant
        if (grant := self._adopt(acquire, task)) is not None:
            with self._confirming(acquire, grant):
                await grant.record.confirm()
        grant = grant or self._nest(acquire, task)
        if grant is None:
            self._record_grant(acquire, await self._new_lock().__aenter__(), task)
        elif not grant.record.in_block:
            grant.record.holder.give_to(task)
            grant.record.in_block = True
            self._ownership.start_block(grant.record, task)
        self._ownership.note_success(task, callers)
        return self

    async def __aexit__(
        self, exc_type: type[BaseException] | None, exc: BaseException | None, traceback: TracebackType | None
    ) -> None:
        acquire, grant = self._acquires.acquire_to_exit(self._ownership)
        self._remove_acquire(acquire, grant)
        if not grant.acquires:
            await grant.lock.__aexit__(exc_type, exc, traceback)
        elif not grant.has_block:  # An acquire outside the blocks keeps the lock.
            record, holder = grant.record, grant.record.holder
            entering_task, holder.block_task, record.in_block = holder.block_task, None, False
            if not record.is_valid:
                holder.raise_loss(record.not_held_error(), exc, entering_task)
        elif exc is None and not grant.record.is_valid:
            raise grant.record.not_held_error()
