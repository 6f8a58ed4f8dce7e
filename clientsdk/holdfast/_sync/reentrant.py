"""The reentrant lock for threads."""

from __future__ import annotations

import threading
from collections.abc import Hashable
from functools import partial
from types import TracebackType
from typing import Self

from holdfast._client.nesting import Grant, Level, Nesting
from holdfast._util.blocks import watch_block, watched
from holdfast._util.introspection import CallPath, current_job, generator_id, get_frame
from holdfast._util.process_id import this_process

from .lock import Lock


class ReentrantLock(Nesting, Lock):
    """A :class:`holdfast.sync.Lock` that the thread which holds it may acquire again."""

    def _set_up(self, template: Lock, client: object) -> None:
        super()._set_up(template, client)
        self._bind(template._process)

    def _current_owner(self) -> Hashable:
        return this_process(), threading.current_thread(), current_job()

    def _acquire(self, wait_ms: int | None, path: CallPath | None) -> Self:
        self._acquire_level(Level(self._callbacks), wait_ms, path)
        return self

    def _acquire_level(self, level: Level, wait_ms: int | None, path: CallPath | None) -> None:
        owner, lock = self._current_owner(), None
        try:
            grant = (self._adopt(level, owner) if level.is_block else None) or self._nest(level, owner)
            if grant is None:
                lock = self._new_lock()
                lock._owner, lock._job, lock.in_block = threading.current_thread(), current_job(), level.is_block
                self._record_grant(level, lock._acquire(wait_ms, path), owner)
                return
            grant.lock._owner, grant.lock._job = threading.current_thread(), current_job()
            grant.lock.in_block = grant.has_block
            if self._callbacks:
                grant.lock._transport.watch()
        except BaseException:
            if level in self._levels:
                self._end_interrupted_level(level, self._levels[level])
            elif lock is not None:
                lock._end_interrupted_block()
            raise

    def _end_interrupted_level(self, level: Level, grant: Grant) -> None:
        """End a level without waiting, because its call or block was interrupted."""
        level.statement = None
        self._levels[level] = grant  # The interruption may have come in the middle of its removal.
        self._remove_level(level)
        grant.lock.in_block = grant.has_block
        if not grant.levels:
            grant.lock._end_interrupted_block()

    def release(self) -> None:
        """End the latest acquire, and release the lock if that was the outermost one."""
        level, grant = self._level_to_release()
        if self._remove_level(level, is_release=True):
            grant.lock.release()
        elif not (grant.lock._remaining() or grant.lock._is_valid):
            raise grant.lock._not_held_error()

    def __enter__(self) -> Self:
        level = Level(self._callbacks, True, statement=watch_block(self))
        level.generator = generator_id(get_frame().f_back or get_frame())
        if level.statement is not None:
            level.statement.clean_up = partial(self._end_statement, level)
        self._acquire_level(level, None, None)
        return self

    def _end_statement(self, level: Level) -> None:
        if level in self._levels:
            self._end_interrupted_level(level, self._levels[level])

    @watched
    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        level, grant = self._level_to_exit(generator_id(get_frame(1)))
        lock = grant.lock
        try:
            level.statement = None
            if self._remove_level(level):
                lock.__exit__(kind, error, traceback)
                return
            lock.in_block = grant.has_block
        except BaseException:
            self._end_interrupted_level(level, grant)
            raise
        if error is None and grant.levels and not (lock._remaining() or lock._is_valid):
            raise lock._not_held_error()
