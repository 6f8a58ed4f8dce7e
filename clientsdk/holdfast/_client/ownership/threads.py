"""Decides which thread owns a grant. Each job of a pool thread counts as a separate owner."""

from __future__ import annotations

import threading
import weakref
from collections.abc import Hashable
from typing import Self

from holdfast._util.blocks import WithBlock
from holdfast._util.introspection import get_frame
from holdfast.core.grant import IDLE

from .handles import Key
from .probes import CallPath, call_path, continues_call, current_pool_job, is_context_manager
from .sharing import SharedLockObject


class ThreadOwnership(SharedLockObject[threading.Thread]):
    """Chooses the handle of the calling thread."""

    _handles_mutex: threading.RLock
    """The mutex for choosing each thread's lock object. It is reentrant because a signal handler may use the lock
    too."""
    _block: WithBlock | None = None
    """The ``with`` statement that has entered this lock object. It is cleared when ``__exit__`` begins."""
    _ends_when_dropped = False
    """Whether the lock was entered by an ``ExitStack`` or another context manager, which keeps it until its own
    exit."""
    _job: object = None
    """The job for which the owner uses this object, if the owner is a pool thread."""

    # The operations that the lock calls.

    def _identify_call(self) -> CallPath:
        """Describe the program's call of ``acquire()``."""
        frame = get_frame(1)
        return call_path(frame.f_back or frame)  # A raw thread may have no other frame.

    def _note_attempt(self) -> None:
        self._attempts[weakref.ref(threading.current_thread(), self._attempts.pop)] = current_pool_job()

    def _note_success(self) -> None:
        self._attempts.pop(weakref.ref(threading.current_thread()), None)

    def _is_denied(self, handle: Self, caller: threading.Thread | None) -> bool:
        if caller is None or not self._attempts or handle._belongs_to_caller(caller):
            return False
        return self._attempts.get(weakref.ref(caller), False) == current_pool_job()

    def _handle_to_acquire(self, path: CallPath | None) -> Self:
        """Return the lock object through which the call at ``path`` acquires. The caller holds the mutex."""
        handle, thread, job = self, threading.current_thread(), current_pool_job()
        if self._owner is None and self._other_handles is None and self._hold.state is IDLE and not self.in_block:
            self._owner = thread
        else:
            self._disown_earlier_jobs(thread, job)
            handle = self._handle_for(thread)
        if not handle._remaining_s():  # else the grant keeps its call, and AlreadyHeld is raised
            handle._call_path, handle._job = path, job
        return handle

    def _handle_to_enter(self, thread: threading.Thread) -> Self:
        """Return the lock object for a block of the calling ``thread``, which holds the mutex."""
        handle, job = self, current_pool_job()
        is_unused = self._hold.state is IDLE and not (self._is_acquiring or self.in_block or self._awaits_release)
        if is_unused and self._other_handles is None:
            self._owner = thread
        else:
            self._disown_earlier_jobs(thread, job)
            handle = self._handle_for_block(thread)
        if not handle.in_block:  # else the running block keeps it, and AlreadyHeld is raised
            handle._call_path, handle._job = None, job
        return handle

    def _note_block_start(self, block: WithBlock | None) -> None:
        """Record the statement that is entering this object, or None if the program has called ``__enter__``."""
        self._block = block
        self._ends_when_dropped = block is None and is_context_manager(get_frame(2))
        self.is_preacquired = False
        if self._table_ref is not None:
            self._note_change()

    def _exiting_handle(self) -> Self:
        """Return the lock object whose block the program is leaving. A generator may have entered the block in another
        thread."""
        frame_id, own_handle = id(get_frame(2)), self._caller_handle()
        if self._other_handles and (own_handle._block is None or own_handle._block.frame_id != frame_id):
            with self._handles_mutex:
                for handle in self._filed_under((Key.FRAME, frame_id)):
                    if (block := handle._block) is not None and block.frame_id == frame_id:
                        return handle
        return own_handle

    def _find_own_handle(self) -> Self:
        """Return the lock object that the calling thread or, in a thread pool, its current job uses."""
        with self._handles_mutex:
            handle = self._find_handle(threading.current_thread())
            is_stale = handle._job is not None and not handle._has_grant and handle._job != current_pool_job()
            return self._find_handle(None) if is_stale else handle

    @property
    def _relying_owner(self) -> threading.Thread | None:
        """The thread that may still rely on the grant after the program has dropped this object."""
        has_ended = self.in_block and self._ends_when_dropped  # its wrapper was interrupted, or has been dropped
        return None if has_ended else self._owner

    # For a change of the transport.

    @property
    def _has_users(self) -> bool:
        """Whether a thread still uses this object, or a block has yet to raise the loss of its grant."""
        if self._is_used or self._latest_handle._is_used:
            return True
        if self._block_may_adopt_grant and self._is_grant_unsettled(None):
            return True
        return any(handle._is_used for handle in self._handles)

    @property
    def _has_other_users(self) -> bool:
        """Whether a block runs under this object, or a thread other than the calling one still uses it."""
        thread = threading.current_thread()
        return any(
            handle.in_block or (handle._is_used and not handle._is_owned_by(thread) and not handle._is_orphaned)
            for handle in self._handles
        )

    def _replace_mutexes(self) -> None:
        """Replace the mutexes in a forked child, because a thread of the parent may have held them."""
        self._handles_mutex = threading.RLock()
        if self._other_handles is not None:
            self._other_handles.mutex = threading.RLock()

    # The rule for threads.

    def _caller(self) -> threading.Thread:
        return threading.current_thread()

    def _has_ended(self, owner: threading.Thread) -> bool:
        return not owner.is_alive()

    def _keys_of(self, handle: Self) -> list[Hashable]:
        keys, block = super()._keys_of(handle), handle._block
        return keys if block is None else [*keys, (Key.FRAME, block.frame_id)]

    def _may_enter(self, handle: Self, owner: threading.Thread) -> bool:
        """Return whether a block may use the grant in ``handle``, because it continues the call that acquired it."""
        if handle._owner is not owner:
            return False
        return handle.is_preacquired or handle._call_path is None or continues_call(handle._call_path, (self, handle))

    def _belongs_to_caller(self, owner: threading.Thread) -> bool:
        return self._owner is owner and self._job == current_pool_job()

    def _disown_earlier_jobs(self, thread: threading.Thread, job: object) -> None:
        """Take from a pool thread the lock objects that it has used for other jobs."""
        for handle in self._handles_of(thread):
            if handle._job != job:
                self._set_owner(handle, None)
