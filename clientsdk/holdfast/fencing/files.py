"""Fencing for files and directories on Unix::

    from holdfast.fencing import files

    with client.lock("report") as lock:
        files.write("/srv/report.json", data, lock.token)

The newest token of ``report.json`` is stored next to it in ``.report.json.fence``, which must never be deleted.

Callers with the same token take turns, however long each needs, unless you pass ``wait``.

- **Permissions.** A write preserves the file's mode, group, ACL and extended attributes. The owner is preserved too if
  the writer is allowed to set it, for example as root. A writer that is not in the file's group cannot preserve the
  group, and gets a warning.
- **Several users.** A writer needs write permission on the directory. The guard file is writable by all users who may
  write or replace the file. If the guard file's permissions are too restrictive, they are corrected the next time its
  owner uses it.
"""

from __future__ import annotations

import asyncio
import os
import random
import secrets
import threading
import time
from ast import literal_eval
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import ExitStack, closing, suppress
from contextvars import ContextVar, copy_context
from dataclasses import dataclass
from hashlib import sha256
from pathlib import Path
from types import TracebackType
from typing import Final, TypeVar
from weakref import WeakValueDictionary

from holdfast._util.arguments import Seconds
from holdfast._util.blocks import WithBlock, detect_skipped_exit, watch_block
from holdfast.errors import InvalidArgument, Rejected
from holdfast.fencing import check_token
from holdfast.fencing._blocking import executor, fsync, in_thread, seconds_of, sleep
from holdfast.fencing._guard_file import Admission, Busy, BusyWithoutOlderToken, is_same_file, sync_directory
from holdfast.fencing._permissions import copy_permissions, make_directory
from holdfast_common.protocol.error_messages import QUOTED, accepts_message

__all__ = ["GuardTimeout", "guard", "guards_in", "remove", "write"]


class _DefaultWait(float):
    """A limit that the caller did not choose. Only the time behind an older token counts towards it."""


_WAIT_S: Final = _DefaultWait(30)
_REQUEST_WAIT_S: Final = _DefaultWait(10)
"""The default wait for web requests, which is below the usual timeouts of servers and proxies."""
_PAUSE_S_PER_WAITER: Final = 0.002
"""The pause added per waiter, so that a burst of waiters does not starve the holder of CPU time."""
_PAUSE_S_MAX: Final = 0.04

T = TypeVar("T")
_random: Final = random.SystemRandom()
_waiters: Final[WeakValueDictionary[tuple[Path, int], set[_GuardBackoff]]] = WeakValueDictionary()
_mutex: Final = threading.RLock()
"""The mutex of ``_waiters``, its sets, and each guard's ``_blocks``. It is never held during I/O."""
if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_mutex.acquire, after_in_parent=_mutex.release, after_in_child=_mutex.release)

_enclosing_blocks: ContextVar[tuple[_Block, ...]] = ContextVar("holdfast.fencing.files", default=())
"""The blocks around the caller. A nested block shares their admissions, because waiting for them would deadlock."""


@dataclass(frozen=True, eq=False)
class _Block:
    """One entry into a guard. It is never reused, so a late action cannot affect another caller's block."""

    guard: Guard
    admission: Admission


class GuardTimeout(Rejected, TimeoutError):
    """Another caller held the guard for the whole waiting time, so nothing was written.

    Attributes:
        resource: The name of the resource.
        wait_s: The time waited, in seconds.
    """

    @accepts_message(
        rf"the guard of (?P<resource>{QUOTED}) was still in use after (?P<wait_s>\S+) s",
        resource=literal_eval,
        wait_s=float,
    )
    def __init__(self, resource: str, wait_s: float) -> None:
        super().__init__(
            f"the guard of {resource!r} was still in use after {wait_s:g} s, so nothing was written. Try again, pass a "
            "longer wait, or end the process that is stuck inside the guard"
        )
        self.resource = resource
        self.wait_s = wait_s


class Guard:
    """A context manager that reserves one resource for one token. It supports ``with`` and ``async with``."""

    def __init__(
        self, file: Path, resource: str, token: int, *, wait: Seconds = _WAIT_S, target: Path | None = None
    ) -> None:
        check_token(token)
        self._file = file
        self._resource = resource
        self._token = token
        self._wait_s = seconds_of(wait, "wait")
        self._target = target
        self._is_synced = False
        self._blocks: dict[_Block, WithBlock | None] = {}

    def __repr__(self) -> str:
        return f"<Guard {self._resource!r} token={self._token}>"

    def __enter__(self) -> None:
        statement = watch_block(self, lambda: None)  # first, because other greenlets run during the wait
        self._begin_block(self._retry(self._acquire_and_sync), statement)

    @detect_skipped_exit
    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        self._end_block().leave()

    async def __aenter__(self) -> None:
        with closing(_GuardBackoff(self)) as backoff:
            while True:
                attempt = executor().submit(copy_context().run, self._acquire_and_sync)
                try:
                    self._begin_block(await asyncio.wrap_future(attempt))
                    break
                except Busy as busy:
                    await asyncio.sleep(backoff.pause_after(busy))
                except asyncio.CancelledError:
                    attempt.add_done_callback(_release_abandoned_attempt)
                    raise

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None
    ) -> None:
        await in_thread(self._end_block().leave)

    def share(self) -> None:
        """Admit other blocks with the same token from now on. Newer tokens still wait for the end of this block."""
        entered = [block for block in _enclosing_blocks.get() if block.guard is self]
        for block in self._own_blocks()[-1:]:
            if block in entered or not entered:  # Otherwise the caller's block has ended.
                block.admission.share(self._token)

    def check(self) -> None:
        """Raise :class:`~holdfast.fencing.TokenTooOld` if a newer token waits for the end of this shared block."""
        for block in self._own_blocks()[-1:]:
            block.admission.check_while_held(self._token)

    def _retry(self, attempt: Callable[[], T]) -> T:
        with closing(_GuardBackoff(self)) as backoff:
            while True:
                try:
                    return attempt()
                except Busy as busy:
                    pause_s = backoff.pause_after(busy)
                sleep(pause_s)

    def _join_enclosing(self) -> Admission | None:
        """Reuse the file lock of an enclosing ``with`` block on the same resource, or return None."""
        admissions = (block.admission for block in _enclosing_blocks.get())
        return next((each for each in admissions if each.file == self._file and each.join(self._token)), None)

    def _acquire(self) -> Admission:
        """Lock the guard file and record the token in it, without waiting. Return the held file lock."""
        admission = Admission(self._file, self._target, self._resource)
        admission.acquire(self._token)
        return admission

    def _acquire_and_sync(self) -> Admission:
        """Lock the guard file or reuse an enclosing block's lock, and make sure that the token is on disk."""
        admission = self._join_enclosing() or self._acquire()
        try:
            if not self._is_synced:
                admission.sync()
                self._is_synced = True
        except BaseException:
            admission.leave()
            raise
        return admission

    def _own_blocks(self) -> list[_Block]:
        """Return the caller's running blocks, or else all, because a block may end in another context."""
        with _mutex:
            return [block for block in _enclosing_blocks.get() if block in self._blocks] or list(self._blocks)

    def _begin_block(self, admission: Admission, statement: WithBlock | None = None) -> None:
        block = _Block(self, admission)
        if statement is not None:
            statement.clean_up = lambda: self._clean_up(block)
        with _mutex:
            self._blocks[block] = statement
        _enclosing_blocks.set((*(each for each in _enclosing_blocks.get() if each.admission.is_held), block))

    def _end_block(self, block: _Block | None = None) -> Admission:
        """Forget a block, by default the caller's innermost. Return its file lock for the caller to release."""
        with _mutex:
            block = block or self._own_blocks()[-1]
            del self._blocks[block]
        _enclosing_blocks.set(tuple(each for each in _enclosing_blocks.get() if each is not block))
        return block.admission

    def _clean_up(self, block: _Block) -> None:
        """End a block if an exception from a signal handler has left it without ``__exit__``."""
        with suppress(KeyError):
            self._end_block(block).leave()

    def _replace(self, target: Path, content: memoryview) -> None:
        """Make one attempt to write ``target``. Raise :class:`Busy` if the guard is in use or was taken over."""
        with ExitStack() as stack:
            outer_admission = self._join_enclosing()
            admission = outer_admission or self._acquire()
            stack.callback(admission.leave)
            temp_path = (
                target.with_name(f".{target.name}.{secrets.token_hex(4)}.new")
                if outer_admission
                else admission.temp_path
            )
            descriptor = os.open(temp_path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600 if target.exists() else 0o666)
            stack.callback(os.close, descriptor)
            stack.callback(_delete_temp_file, temp_path, descriptor)
            if not outer_admission:
                admission.allow_takeover()
                admission.check(self._token)  # flock does not promise to convert a lock in one step
            admission.sync()
            while content:
                content = content[os.write(descriptor, content) :]
            copy_permissions(target, descriptor)
            fsync(descriptor)
            try:
                if not is_same_file(temp_path, descriptor):
                    raise FileNotFoundError
                admission.commit(self._token, lambda: os.replace(temp_path, target))
            except FileNotFoundError:
                admission.check(self._token)
                raise Busy from None
            sync_directory(target.parent)

    def _unlink(self, target: Path) -> None:
        """Make one attempt to delete ``target``. A deletion cannot be undone, so the token is synced to disk first."""
        with ExitStack() as stack:
            outer_admission = self._join_enclosing()
            admission = outer_admission or self._acquire()
            stack.callback(admission.leave)
            if not outer_admission:
                admission.allow_takeover()
            admission.sync()
            if not outer_admission:
                stack.close()
                admission = self._acquire()
                stack.callback(admission.leave)
            admission.commit(self._token, lambda: target.unlink(missing_ok=True))


class _GuardBackoff:
    """Paces one caller's attempts to enter a guard, and ends them at its deadline."""

    def __init__(self, guard: Guard) -> None:
        self._guard = guard
        self._remaining_s = guard._wait_s
        self._counted_until_s = time.monotonic()
        self._pause_s = _PAUSE_S_PER_WAITER
        with _mutex:
            self._waiters = _waiters.setdefault((guard._file, guard._token), set())

    def pause_after(self, busy: Busy) -> float:
        """Return the seconds until the next attempt, or raise :class:`GuardTimeout`."""
        now_s = time.monotonic()
        with _mutex:
            self._waiters.add(self)
            pause_s = max(self._pause_s, len(self._waiters) * _PAUSE_S_PER_WAITER)
        pause_s *= _random.uniform(0.5, 1)
        self._pause_s = min(2 * self._pause_s, _PAUSE_S_MAX)
        elapsed_s, self._counted_until_s = now_s - self._counted_until_s, now_s
        if isinstance(self._guard._wait_s, _DefaultWait) and isinstance(busy, BusyWithoutOlderToken):
            return pause_s
        self._remaining_s -= elapsed_s
        if self._remaining_s <= 0:
            raise GuardTimeout(self._guard._resource, float(self._guard._wait_s)) from None
        return min(self._remaining_s, pause_s)

    def close(self) -> None:
        with _mutex:
            self._waiters.discard(self)


def _release_abandoned_attempt(attempt: Future[Admission]) -> None:
    """Release a file lock that a worker thread acquired for a task that has been cancelled."""
    if not attempt.cancelled() and attempt.exception() is None:
        attempt.result().leave()


def _delete_temp_file(temp_path: Path, descriptor: int) -> None:
    with suppress(OSError):
        if is_same_file(temp_path, descriptor):
            temp_path.unlink()


def guard(path: str | os.PathLike[str], token: int, *, wait: Seconds = _WAIT_S) -> Guard:
    """Reserve a file or a directory while you read and change it::

        with files.guard("/srv/total", lock.token):
            total = int(open("/srv/total").read())
            files.write("/srv/total", str(total + 1), lock.token)

    Entering the block records the token, so older tokens are rejected from then on, even after the block. A nested
    block for the same path does not wait. A child process does not inherit the guard and cannot release it, and
    waits for it like any other process. Waiting blocks neither gevent nor, with ``async with``, the event loop.

    Threads and tasks may share a guard object. One that inherits a block's context, as with ``asyncio.to_thread``,
    counts as nested in that block. Within one thread or task, end the blocks of a guard object in reverse order.

    Args:
        path: The file or directory to guard.
        token: The fencing token of the lock that you hold.
        wait: The seconds to wait for another block that guards ``path``. By default, only the wait behind an older
            token is limited, to 30 s.

    Returns:
        A context manager for ``with`` or ``async with``.

    Raises:
        holdfast.fencing.TokenTooOld: On entry, if ``path`` has seen a newer token.
        GuardTimeout: On entry, if the guard is still in use after ``wait``.
    """
    return _guard_of(_resolve_path(path), token, wait)


def guards_in(directory: str | os.PathLike[str], *, wait: Seconds = _REQUEST_WAIT_S) -> Callable[[str, int], Guard]:
    """Create guards that store the tokens of arbitrary resources in a directory, for :mod:`holdfast.fencing.web`::

        app = FencedWSGI(app, files.guards_in("/var/lib/shop/fences"), resource=order_of)

    Responses are not buffered. Background tasks run inside the guard, and delay neither the response nor other requests
    with the same token. A request with a newer token waits for them, but not for an endless stream or for a client that
    has stopped reading: the older response is aborted within about a second, or at its next chunk.

    WSGI ``close()`` callbacks count as background tasks. If a response is larger than 64 KiB, they run before it ends.
    If the server does not close a finished response, the middleware closes it from another thread when a newer token
    arrives or after 10 seconds.

    Args:
        directory: The directory for the token files, which is created if necessary.
        wait: The seconds that a request waits for an earlier request to the same resource. By default, only the wait
            behind an older token is limited, to 10 s.

    Returns:
        A function that takes a resource name and a token and returns a guard.
    """
    folder, wait_s = _resolve_path(directory), seconds_of(wait, "wait")
    make_directory(folder)

    def guard_of(resource: str, token: int) -> Guard:
        return Guard(folder / sha256(resource.encode()).hexdigest(), resource, token, wait=wait_s)

    return guard_of


def write(path: str | os.PathLike[str], data: bytes | str, token: int, *, wait: Seconds = _WAIT_S) -> None:
    """Replace the content of a file atomically and durably::

        files.write("/srv/report.json", json.dumps(report), lock.token)

    The file keeps its mode, group and extended attributes, and its owner if the caller may set that.

    Args:
        path: The file to write.
        data: The new content. A string is encoded as UTF-8.
        token: The fencing token of the lock that you hold.
        wait: The seconds to wait for another caller that guards ``path``. By default, only the wait behind an older
            token is limited, to 30 s.

    Raises:
        holdfast.fencing.TokenTooOld: The file has seen a newer token, possibly during this write.
        GuardTimeout: The guard was still in use after ``wait``.
    """
    target = _resolve_path(path)
    file_guard = _guard_of(target, token, wait)
    content = memoryview(data.encode() if isinstance(data, str) else data)
    content = content.cast("B") if content.nbytes else memoryview(b"")
    file_guard._retry(lambda: file_guard._replace(target, content))


def remove(path: str | os.PathLike[str], token: int, *, wait: Seconds = _WAIT_S) -> None:
    """Delete a file if it exists. Its newest token stays recorded::

        files.remove("/srv/report.json", lock.token)

    Args:
        path: The file to delete.
        token: The fencing token of the lock that you hold.
        wait: The seconds to wait for another caller that guards ``path``. By default, only the wait behind an older
            token is limited, to 30 s.

    Raises:
        holdfast.fencing.TokenTooOld: The file has seen a newer token.
        GuardTimeout: The guard was still in use after ``wait``.
    """
    target = _resolve_path(path)
    file_guard = _guard_of(target, token, wait)
    file_guard._retry(lambda: file_guard._unlink(target))
    sync_directory(target.parent)


def _guard_of(target: Path, token: int, wait: Seconds) -> Guard:
    return Guard(target.with_name(f".{target.name}.fence"), str(target), token, wait=wait, target=target)


def _resolve_path(path: str | os.PathLike[str]) -> Path:
    """Resolve symbolic links, so that every path to a file uses the same guard."""
    target = Path(os.path.realpath(path))
    if not target.name:
        raise InvalidArgument(
            f"{os.fspath(path)!r} has no parent directory for its guard file: name a file or directory below it"
        )
    return target
