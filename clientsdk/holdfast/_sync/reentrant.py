"""The reentrant lock for threads."""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from types import TracebackType
from typing import Self

from holdfast._client.nesting import Nesting
from holdfast._client.ownership import NestedAcquire, ReentrantGrant, ThreadNesting
from holdfast._util.blocks import detect_skipped_exit, watch_block
from holdfast._util.fork import notice_fork
from holdfast._util.place import Place
from holdfast.errors import HoldfastError, NotHeld

from .lock import Lock


class ReentrantLock(Nesting, Lock):
    """A :class:`holdfast.sync.Lock` that the thread which holds it may acquire again."""

    _nesting_class = ThreadNesting

    def _set_up(self, template: Lock, client: object) -> None:
        super()._set_up(template, client)
        self._bind(template._process)

    def _acquire(self, wait_ms: int | None, place: Place | None) -> Self:
        self._acquire_or_nest(NestedAcquire(self._callbacks), wait_ms, place)
        return self

    def _acquire_or_nest(self, acquire: NestedAcquire, wait_ms: int | None, place: Place | None) -> None:
        """Add the acquire to the calling thread's grant, or request the lock if the thread does not hold it."""
        owner, lock = self._acquires.current_owner(), None
        try:
            grant = self._adopt(acquire, owner) if acquire.is_block else None
            # A block that is meant for a lost grant must raise the loss instead of acquiring again.
            if grant is not None and not grant.record.is_valid:
                with self._confirming(acquire, grant):
                    self._run(grant.record, grant.record.confirm())
            grant = grant or self._nest(acquire, owner)
            if grant is None:
                self._follow_client()
                with self._ownership.mutex:
                    lock = self._new_lock()
                lock._grant.in_block = acquire.is_block
                self._record_grant(acquire, lock._acquire(wait_ms, place), owner)
            else:
                self._ownership.give_to_caller(grant.record)
                grant.record.in_block = grant.has_block
                if self._callbacks:
                    self._watch_losses(grant.record)
            self._ownership.note_success()
        except BaseException:
            self._ownership.note_failure()
            self._end_statement(acquire)
            if lock is not None:
                lock._grant.holder.abandon_block(lock._grant)
            raise

    def _end_interrupted_acquire(self, acquire: NestedAcquire, grant: ReentrantGrant) -> None:
        """End an acquire without waiting, because its call or block was interrupted."""
        acquire.statement = None
        self._remove_acquire(acquire, grant)
        grant.record.in_block = grant.has_block
        if not grant.acquires:
            grant.record.holder.abandon_block(grant.record)

    def release(self) -> None:
        """End the latest acquire, and release the lock if that was the outermost one."""
        found = None
        try:
            acquire, grant = found = self._find_to_release()
            if self._remove_acquire(acquire, grant, is_release=True):
                grant.lock.release()
            elif not grant.record.is_valid:
                raise grant.record.not_held_error()
        except HoldfastError:
            raise
        except BaseException:  # Interrupting this call does not cancel the release.
            with suppress(HoldfastError):
                acquire, grant = found or self._find_to_release()
                # A signal handler may have released the lock itself, so that the search finds the next holder.
                if found or grant.owner in (None, self._acquires.current_owner()):
                    self._remove_acquire(acquire, grant, is_release=True)
                    if not (grant.acquires or grant.is_handed_over):
                        grant.record.holder.abandon(grant.record)
            raise

    def _find_to_release(self) -> tuple[NestedAcquire, ReentrantGrant]:
        notice_fork()
        # This must not take the object's mutex. A signal handler may have interrupted a call that has the table's, and
        # would take the two in the wrong order.
        acquire, grant = self._acquires.acquire_to_release()
        failed_caller = self._ownership.failed_caller()
        self._ownership.check_may_end(grant.record, failed_caller)
        # That check lets a grant pass that has no owner. The former owner must be able to end an interrupted hand-over.
        if failed_caller is not None and grant.is_handed_over and grant.owner != self._acquires.current_owner():
            raise NotHeld(f"lock {self.name!r} is not held")
        return acquire, grant

    def __enter__(self) -> Self:
        acquire = NestedAcquire(self._callbacks, True, statement=watch_block(self))
        self._acquires.identify_block(acquire)
        if acquire.statement is not None:
            acquire.statement.clean_up = partial(self._end_statement, acquire)
        # Only a wrapper such as an ExitStack can drop the lock inside its block.
        self._acquire_or_nest(acquire, None, self._ownership.identify_call() if acquire.statement is None else None)
        return self

    def _end_statement(self, acquire: NestedAcquire) -> None:
        """End the acquire of an interrupted call, or of a ``with`` statement whose ``__exit__`` was skipped."""
        if (grant := self._acquires.get(acquire)) is not None:
            self._end_interrupted_acquire(acquire, grant)

    @detect_skipped_exit
    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        acquire, grant = self._acquires.acquire_to_exit(self._ownership)
        try:
            acquire.statement = None
            if self._remove_acquire(acquire, grant):
                grant.lock.__exit__(kind, error, traceback)
                return
            grant.record.in_block = grant.has_block
        except BaseException:
            self._end_interrupted_acquire(acquire, grant)
            raise
        is_lost_in_inner_block = bool(grant.acquires) and not grant.record.is_valid
        if error is None and is_lost_in_inner_block:  # The loss must not replace the block's own exception.
            raise grant.record.not_held_error()
