"""Turns SIGTERM into ``SystemExit``, so that a leader resigns, and makes sure that the process still ends.

Python runs a signal handler only when the main thread executes Python code. So ``faulthandler``, whose handler is
written in C, also reports the signal to a pipe. Unlike the wakeup file descriptor, that takes nothing away from an
event loop. A thread reads the pipe and ends the process in time. A C call that holds the GIL stops that thread too, so
a shell process reads the pipe as well and sends SIGKILL a little later. It ends when the program exits or
replaces itself.
"""

from __future__ import annotations

import _thread
import asyncio
import contextlib
import faulthandler
import os
import signal
import subprocess
import sys
import threading
import time
from functools import cache, partial
from math import ceil
from types import FrameType
from typing import Final

from holdfast._transport import exit_handlers
from holdfast._transport.threads import CALLBACKS_THREAD, start_thread
from holdfast._util.greenlets import gevent_thread, raise_in_main_greenlet
from holdfast._util.working_threads import is_sdk_thread

from .resigning import POLL_S, ms_until_succession, note_sigterm

EXIT_CODE: Final = 128 + signal.SIGTERM
REPEAT_S: Final = 0.5
"""The interval at which the signal is sent to the main thread again, until the handler has run."""
LEASE_MARGIN_MS: Final = 200.0
"""How long before a leader's lease expires the process must have ended."""

_KILLER_SCRIPT: Final = """
trap '' HUP INT TERM
exec 3<&0
{
    read -r line || exit
    left=$2
    while [ "$left" -gt 0 ]; do sleep 1 && echo && kill -0 "$1" || exit; left=$((left - 1)); done
    kill -KILL "$1"
} <&3 &
"""
"""A shell script that kills the process if it is still running some seconds after SIGTERM.

The arguments are the process id and the seconds. The script runs in the background, so that the program's ``os.wait``
never sees it. ``echo`` fails once the program has closed the shell's output. So the script kills neither a program that
``exec`` has started, nor a later process with the same id.
"""

_REQUIRED_FUNCTIONS: Final = (
    (faulthandler, "register"), (os, "register_at_fork"), (signal, "pthread_kill"), (signal, "pthread_sigmask"),
)  # fmt: skip

_forking: Final = threading.local()


class _Handler:
    """The SIGTERM handler of one process."""

    current: _Handler | None = None

    def __init__(self) -> None:
        self._pid = os.getpid()
        self._has_run = False
        self._mutex = threading.RLock()
        """A mutex that keeps the signal from being repeated once the handler has restored the default action."""
        self._reader, self._writer = os.pipe()
        self._descriptors = [self._reader, self._writer]
        os.set_blocking(self._writer, False)
        start_thread("holdfast sigterm", partial(self._wait_for_signal, threading.get_native_id()))
        self._start_killer()

    def install(self) -> None:
        if not self._has_run:
            faulthandler.unregister(signal.SIGTERM)  # otherwise faulthandler assumes that it is still installed
            signal.signal(signal.SIGTERM, self)
            faulthandler.register(signal.SIGTERM, self._writer, all_threads=False, chain=True)

    def remove_from_child(self) -> None:
        if signal.getsignal(signal.SIGTERM) is self:
            faulthandler.unregister(signal.SIGTERM)
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
        for descriptor in self._descriptors:
            with contextlib.suppress(OSError):
                os.close(descriptor)

    def __call__(self, signum: int, frame: FrameType | None) -> None:
        if os.getpid() != self._pid:  # a forked child has restored the handler that its parent had saved
            signal.signal(signum, signal.SIG_DFL)
            signal.raise_signal(signum)
        with self._mutex:
            if self._has_run:
                return
            self._has_run = True
        signal.signal(signum, signal.SIG_DFL)  # a second signal ends the process at once
        note_sigterm()
        # Start a fallback in case no thread reads the pipe. ``Thread.start`` would block, which gevent does not allow
        # in a handler.
        with contextlib.suppress(RuntimeError):
            _thread.start_new_thread(self._exit_by_deadline, ())
        try:
            # Exit between two callbacks of the event loop, so that none of the client's callbacks is interrupted.
            asyncio.get_running_loop().call_soon_threadsafe(sys.exit, EXIT_CODE)
        except RuntimeError:
            _raise_exit()

    def _start_killer(self) -> None:
        """Start a shell that sends SIGKILL if this process outlives the grace period after SIGTERM."""
        if self._pid == 1:
            return  # the first process of a container cannot be killed from within
        seconds = ceil(exit_handlers.SIGTERM_GRACE_S) + 1
        read_fd, write_fd = os.pipe()
        self._descriptors.append(read_fd)
        # If the shell cannot be started, only the thread enforces the deadline.
        with open(write_fd, "wb") as output, contextlib.suppress(OSError, subprocess.SubprocessError):
            subprocess.run(
                ["/bin/sh", "-c", _KILLER_SCRIPT, "holdfast-sigterm", str(self._pid), str(seconds)],
                stdin=self._reader, stdout=output, stderr=subprocess.DEVNULL,
                cwd="/", env={"PATH": os.defpath}, start_new_session=True, check=False,
            )  # fmt: skip

    def _wait_for_signal(self, main_native_id: int) -> None:
        if threading.get_native_id() == main_native_id:
            return  # this is one of gevent's threads, whose read would block all others
        with contextlib.suppress(OSError):
            # The report has several lines. The shell takes one of them, and this thread one byte.
            if os.read(self._reader, 1):
                note_sigterm()
                self._exit_by_deadline()

    def _exit_by_deadline(self) -> None:
        """End the process after the grace period, or earlier if a leader's lease is about to end."""
        started_s = repeated_s = time.monotonic()
        while time.monotonic() < started_s + exit_handlers.SIGTERM_GRACE_S and ms_until_succession() > LEASE_MARGIN_MS:
            time.sleep(POLL_S)
            if time.monotonic() >= repeated_s + REPEAT_S:
                repeated_s = time.monotonic()
                self._repeat_signal()
        if os.getpid() == self._pid:  # gevent's threads survive a fork
            # Exit directly instead of raising the signal: only the main thread can restore its default action, and
            # process 1 ignores that action.
            os._exit(EXIT_CODE)

    def _repeat_signal(self) -> None:
        """Wake the main thread, which misses a signal that arrives just as it begins a blocking call."""
        with self._mutex:
            if not self._has_run and signal.getsignal(signal.SIGTERM) is self:
                signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGTERM)


def _raise_exit() -> None:
    """Interrupt the program's running code, and under gevent also the main thread. The SDK's own work goes on."""
    if (thread := gevent_thread()) is not None:
        raise_in_main_greenlet(SystemExit(EXIT_CODE))
    if thread is None or not is_sdk_thread(thread) or thread.name == CALLBACKS_THREAD:
        raise SystemExit(EXIT_CODE) from None


def exit_on_sigterm() -> None:
    """Make SIGTERM raise ``SystemExit``, so that blocks end and locks are released. By default Python dies at once.

    It does nothing if the program handles or ignores the signal, outside the main thread, or without Unix signals.
    """
    if threading.current_thread() is not threading.main_thread() or not all(
        hasattr(*need) for need in _REQUIRED_FUNCTIONS
    ):
        return
    handler = signal.getsignal(signal.SIGTERM)
    if handler == signal.SIG_DFL or isinstance(handler, _Handler):
        _watch_forks()
        if _Handler.current is not None and _Handler.current._pid != os.getpid():  # A fork in C runs no hooks.
            _remove_inherited_handler()
        _Handler.current = _Handler.current or _Handler()
        _Handler.current.install()


@cache
def _watch_forks() -> None:
    os.register_at_fork(before=_block_signal, after_in_parent=_restore_mask, after_in_child=_reset_child)


def _block_signal() -> None:
    """Block SIGTERM around a fork.

    Otherwise the handler that the child inherits would swallow the child's SIGTERM and report it as the parent's.
    """
    _forking.was_blocked = signal.SIGTERM in signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])


def _restore_mask() -> None:
    if not getattr(_forking, "was_blocked", False):
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTERM])


def _reset_child() -> None:
    try:
        _remove_inherited_handler()
    finally:
        _restore_mask()


def _remove_inherited_handler() -> None:
    handler, _Handler.current = _Handler.current, None
    if handler is not None:
        handler.remove_from_child()
