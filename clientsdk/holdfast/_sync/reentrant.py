"""The reentrant lock for threads."""

from __future__ import annotations

from functools import partial
from types import TracebackType
from typing import Self

from holdfast._client.nesting import Nesting
from holdfast._client.ownership import CallPath, NestedAcquire, ReentrantGrant, ThreadNesting
from holdfast._util.blocks import detect_skipped_exit, watch_block

from .lock import Lock


class ReentrantLock(ThreadNesting, Nesting, Lock):
    """A :class:`holdfast.sync.Lock` that the thread which holds it may acquire again."""

    def _set_up(self, template: Lock, client: object) -> None:
        super()._set_up(template, client)
        self._bind(template._process)

    def _acquire(self, wait_ms: int | None, path: CallPath | None) -> Self:
        self._acquire_or_nest(NestedAcquire(self._callbacks), wait_ms, path)
        return self

    def _acquire_or_nest(self, acquire: NestedAcquire, wait_ms: int | None, path: CallPath | None) -> None:
        """Add the acquire to the calling thread's grant, or request the lock if the thread does not hold it."""
        owner, lock = self._current_owner(), None
        try:
            grant = self._adopt(acquire, owner) if acquire.is_block else None
            if grant is not None and not grant.lock._is_valid:
                grant.lock._run(self._confirm_adopted(acquire, grant))
            grant = grant or self._nest(acquire, owner)
            if grant is None:
                lock = self._new_lock()
                self._give_to_caller(lock)
                lock.in_block = acquire.is_block
                self._record_grant(acquire, lock._acquire(wait_ms, path), owner)
            else:
                self._give_to_caller(grant.lock)
                grant.lock.in_block = grant.has_block
                if self._callbacks:
                    grant.lock._transport.watch_losses()
            self._note_success()
        except BaseException:
            if acquire in self._acquires:
                self._end_interrupted_acquire(acquire, self._acquires[acquire])
            elif lock is not None:
                lock._end_interrupted_block()
            raise

    def _end_interrupted_acquire(self, acquire: NestedAcquire, grant: ReentrantGrant) -> None:
        """End an acquire without waiting, because its call or block was interrupted."""
        acquire.statement = None
        self._acquires[acquire] = grant  # The interruption may have come in the middle of its removal.
        self._remove_acquire(acquire)
        grant.lock.in_block = grant.has_block
        if not grant.acquires:
            grant.lock._end_interrupted_block()

    def release(self) -> None:
        """End the latest acquire, and release the lock if that was the outermost one."""
        acquire, grant = self._acquire_to_release()
        if self._remove_acquire(acquire, is_release=True):
            grant.lock.release()
        elif not (grant.lock._remaining_s() or grant.lock._is_valid):
            raise grant.lock._not_held_error()

    def __enter__(self) -> Self:
        acquire = NestedAcquire(self._callbacks, True, statement=watch_block(self))
        self._identify_block(acquire)
        self._note_attempt()
        if acquire.statement is not None:
            acquire.statement.clean_up = partial(self._end_statement, acquire)
        self._acquire_or_nest(acquire, None, None)
        return self

    def _end_statement(self, acquire: NestedAcquire) -> None:
        """End the acquire of a ``with`` statement whose ``__exit__`` was skipped by an interruption."""
        if acquire in self._acquires:
            self._end_interrupted_acquire(acquire, self._acquires[acquire])

    @detect_skipped_exit
    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        acquire, grant = self._acquire_to_exit()
        lock = grant.lock
        try:
            acquire.statement = None
            if self._remove_acquire(acquire):
                lock.__exit__(kind, error, traceback)
                return
            lock.in_block = grant.has_block
        except BaseException:
            self._end_interrupted_acquire(acquire, grant)
            raise
        if error is None and grant.acquires and not (lock._remaining_s() or lock._is_valid):
            raise lock._not_held_error()
