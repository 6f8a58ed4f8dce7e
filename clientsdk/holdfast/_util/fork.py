"""Hooks for forks, on the systems that can fork.

A server that forks in C, as uWSGI does, runs none of Python's hooks. Every entry into the SDK therefore calls
:func:`notice_fork`, which runs the child's hooks late.
"""

from __future__ import annotations

import contextlib
import logging
import os
import threading
import time
from collections.abc import Callable, Iterator
from typing import Final

from holdfast._util.process_id import FORK_MARKER, current_fork_marker

FORK_WAIT_S: Final = 3.0
"""The longest time that a fork waits for other threads. No connection attempt of the process begins meanwhile."""
_POLL_S: Final = 0.001

log = logging.getLogger("holdfast")

# All tables are lock-free, because a signal handler may fork. Each side writes its entry before it reads the other's.
_no_fork_sections: Final[dict[object, tuple[int, str, float]]] = {}
"""The thread, the subject and the start time of each running :func:`delaying_forks` block."""
_forking_threads: Final[set[int]] = set()
"""The threads that are about to fork."""

_child_hooks: Final[list[Callable[[], object]]] = []
_mutexes: Final[dict[int, threading.RLock]] = {}
_marker = current_fork_marker()
"""The marker of the latest process in which the hooks have finished."""
_pid = os.getpid()
"""The id of that process."""
_running_marker = 0
"""The marker of the process in which the hooks are running, or 0."""


def before_fork(callback: Callable[[], object]) -> None:
    """Call ``callback`` before each fork. Do nothing on a system without ``fork``, such as Windows."""
    if hasattr(os, "register_at_fork"):
        os.register_at_fork(before=callback)
        os.register_at_fork(before=notice_fork)  # This runs first.


def after_fork_in_child(callback: Callable[[], object]) -> None:
    """Call ``callback`` once in each forked child, before the child uses the SDK. Any thread may run it."""
    _child_hooks.append(callback)


def process_mutex(mutexes: dict[int, threading.RLock] = _mutexes) -> threading.RLock:
    """Return this process's own mutex from ``mutexes``, which no thread of a parent can hold.

    The default is the mutex under which a child replaces what it has inherited.
    """
    return mutexes.get(marker := current_fork_marker()) or mutexes.setdefault(marker, threading.RLock())


def notice_fork() -> None:
    """Run the child's hooks if this process is a new child, or wait for the thread that is running them."""
    if FORK_MARKER[0] != _marker:
        _run_child_hooks()


def _run_child_hooks() -> None:
    global _marker, _pid, _running_marker  # noqa: PLW0603 - they describe the process
    with process_mutex():
        marker, pid = current_fork_marker(), os.getpid()
        # Compare the id too, because some emulators do not clear the marker. A finalizer may interrupt a hook.
        if (marker, pid) == (_marker, _pid) or marker == _running_marker:
            return
        try:
            _running_marker = marker
            for hook in _child_hooks.copy():
                hook()
            _marker, _pid = marker, pid
        finally:
            _running_marker = 0


@contextlib.contextmanager
def delaying_forks(subject: str) -> Iterator[None]:
    """Keep other threads from forking during the block, for at most ``FORK_WAIT_S``.

    Imports, the resolver and OpenSSL take process-wide mutexes, which would stay locked forever in the child.
    ``subject`` names the work. While one block is overdue, forks do not wait for others with the same subject.
    """
    notice_fork()
    thread_id, section = threading.get_ident(), object()
    until_s = time.monotonic() + 2 * FORK_WAIT_S
    # A pending fork is already waiting for this thread's other sections, which could not end while it sleeps here.
    may_wait = thread_id not in _forking_threads and all(
        thread != thread_id for thread, _, _ in _no_fork_sections.copy().values()
    )
    try:
        while True:
            _no_fork_sections[section] = thread_id, subject, time.monotonic()
            if not (_forking_threads and may_wait and time.monotonic() < until_s):
                break
            _no_fork_sections.pop(section, None)
            time.sleep(_POLL_S)
        yield
    finally:
        _no_fork_sections.pop(section, None)


def _wait_for_sections() -> None:
    """Delay a fork until other threads have left their :func:`delaying_forks` blocks, or those have timed out."""
    notice_fork()
    thread_id, until_s = threading.get_ident(), time.monotonic() + FORK_WAIT_S
    _forking_threads.add(thread_id)
    while sections := [
        (subject, start_s) for thread, subject, start_s in _no_fork_sections.copy().values() if thread != thread_id
    ]:
        now_s = time.monotonic()
        overdue = {subject for subject, start_s in sections if now_s >= min(start_s + FORK_WAIT_S, until_s)}
        if all(subject in overdue for subject, _ in sections):
            log.warning("forking during %s, which has taken over %g s", " and ".join(sorted(overdue)), FORK_WAIT_S)
            return
        time.sleep(_POLL_S)


def _reset_child() -> None:
    _no_fork_sections.clear()
    _forking_threads.clear()


after_fork_in_child(_reset_child)
if hasattr(os, "register_at_fork"):
    # This hook runs after the SDK's others, which may need a connection, and before ``logging`` takes its mutex.
    os.register_at_fork(
        before=_wait_for_sections,
        after_in_parent=lambda: _forking_threads.discard(threading.get_ident()),
        after_in_child=_run_child_hooks,
    )
