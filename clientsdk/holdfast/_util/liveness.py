"""Finds out whether a thread or greenlet that owns a grant has ended, from a thread-local value that ends with it.

``Thread.is_alive()`` alone cannot do that. Before Python 3.13, an exception inside it marks a running thread as
stopped, and under gevent it yields to timeouts and signals. Since 3.13, it raises for a greenlet that has ended.
"""

from __future__ import annotations

import threading
import weakref
from typing import Final

from .process_id import current_fork_marker

_ATTRIBUTE: Final = "_holdfast_lifetime"


class _Lifetime:
    """A reference to a value that only the creating thread keeps."""

    __slots__ = ("_local", "fork_marker", "is_greenlet", "value_ref")

    def __init__(self) -> None:
        self._local = threading.local()  # A shared one could be from before gevent's patches, and ignore greenlets.
        self._local.value = value = set[None]()
        self.value_ref = weakref.ref(value)
        self.is_greenlet = type(self._local).__module__.startswith("gevent")
        self.fork_marker = current_fork_marker()


def watch_current_thread() -> threading.Thread:
    """Return the calling thread, and let :func:`is_running` notice its end."""
    thread = threading.current_thread()
    lifetime = getattr(thread, _ATTRIBUTE, None)
    # Python can reuse the object for a thread with the same id, and the thread that forks continues in the child.
    if lifetime is None or lifetime.value_ref() is None or lifetime.fork_marker != current_fork_marker():
        setattr(thread, _ATTRIBUTE, _Lifetime())
    return thread


def is_running(thread: threading.Thread) -> bool:
    """Return whether a result of :func:`watch_current_thread` is still running."""
    if has_shutdown_begun() and thread is threading.main_thread():  # Its locals outlast it.
        return thread.is_alive()
    lifetime: _Lifetime = getattr(thread, _ATTRIBUTE)
    if lifetime.value_ref() is not None:
        return True
    # The thread of a C library outlasts its locals, which may end with each of its callbacks. It does not exist in a
    # forked child, where is_alive() would raise.
    return not lifetime.is_greenlet and lifetime.fork_marker == current_fork_marker() and thread.is_alive()


def has_shutdown_begun() -> bool:
    """Return whether the main thread has returned, and the interpreter has begun to wait for the other threads."""
    return getattr(threading, "_SHUTTING_DOWN", False)
