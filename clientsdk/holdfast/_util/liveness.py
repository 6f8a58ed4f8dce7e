"""Checks whether a thread of the program has ended."""

from __future__ import annotations

import threading


def is_running(thread: threading.Thread) -> bool:
    """Return whether a thread that has started is still running.

    Before Python 3.13, an exception inside ``is_alive()`` marks a running thread as stopped. A signal handler can raise
    there, and so can a ``gevent.Timeout``, because that call yields. Only the list of threads then remains right.
    """
    if thread.is_alive():
        return True
    # The main thread stays in the list after its end.
    return thread in threading.enumerate() and not (thread is threading.main_thread() and has_shutdown_begun())


def has_shutdown_begun() -> bool:
    """Return whether the main thread has returned, and the interpreter has begun to wait for the other threads."""
    return getattr(threading, "_SHUTTING_DOWN", False)
