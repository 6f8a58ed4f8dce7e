"""Starts a node's watchdog, and reports the progress of the event loop and the disk threads to it."""

from __future__ import annotations

import asyncio
import faulthandler
import importlib
import itertools
import json
import logging
import os
import subprocess
import sys
import threading
from functools import partial
from typing import Final

from holdfast_common.servers.logs import LogThrottle
from holdfast_common.servers.processes.child import this_child
from holdfast_shard.node.disk_threads import OnEnd, RealThread, Work
from holdfast_shard.raft.append_file import slow_sync_observers

from . import program

TICK_S: Final = 1.0

log = logging.getLogger("holdfast.node")


class Watchdog:
    """The node's side of its watchdog process, which watches from :meth:`start` until the node's exit."""

    def __init__(self) -> None:
        self._steps: dict[int, str] = {}
        """The current step of each thread that has work, by the thread's id."""
        self._numbers = itertools.count()
        self._log_throttle = LogThrottle()
        self._pipe = os.open(os.devnull, os.O_RDONLY)
        """The descriptor of the pipe to the watchdog. It keeps its number, and rejects writes while there is none."""
        self._spawn()
        # Both handlers are C functions, so they run even if a thread keeps the GIL.
        faulthandler.register(program.DUMP_SIGNAL, self._pipe)
        if os.getpid() == 1:
            libc = importlib.import_module("ctypes").CDLL(None)
            libc.signal(program.EXIT_SIGNAL, libc["_exit"])

    def _spawn(self) -> None:
        child, pid = this_child(), os.getpid()
        # Nothing would restart a node whose parent is stopped, or one that was started and stopped by hand.
        owner_pid = os.getppid() if child else 0 if pid == 1 or "NOTIFY_SOCKET" in os.environ else pid
        arguments = json.dumps([pid, owner_pid, TICK_S, {"process": child.number} if child else {}])
        try:
            reading, writing = os.pipe()
            with open(reading, "rb"), open(writing, "wb"):
                os.set_blocking(reading, False)
                os.set_blocking(writing, False)
                os.dup2(writing, self._pipe, inheritable=False)
                command = [sys.executable, "-PS", program.__file__, arguments]
                subprocess.run(command, stdin=reading, stdout=subprocess.DEVNULL, check=True, timeout=10)
        except (OSError, subprocess.SubprocessError) as error:
            if self._log_throttle.allow(None):
                log.warning("cannot start the watchdog; retrying", extra={"why": str(error)})

    def start(self) -> None:
        slow_sync_observers.append(self._on_slow_sync)
        self._beat()

    def _beat(self) -> None:
        """Report that the event loop runs, now and at every tick. Replace a watchdog that has died."""
        asyncio.get_running_loop().call_later(TICK_S, self._beat)
        self._begin_step("the event loop")
        if not self._report():
            self._spawn()
            self._report()

    def run_disk_work(self, work: Work) -> None:
        self._begin_step("a disk operation")
        try:
            work()
        finally:
            del self._steps[threading.get_ident()]

    def _on_slow_sync(self) -> None:
        """Count the sync as progress, because several in a row may take over a minute."""
        if step := self._steps.get(threading.get_ident()):
            self._begin_step(step.partition("#")[0])
            self._report()

    def _begin_step(self, name: str) -> None:
        self._steps[threading.get_ident()] = f"{name}#{next(self._numbers)}"

    def _report(self) -> bool:
        """Send the current steps, and return whether the watchdog still reads them."""
        try:
            os.write(self._pipe, f"{','.join(self._steps.copy().values())}\n".encode())
        except OSError:
            return False
        return True


class WatchedThread(RealThread):
    """A disk thread whose work must end, although the event loop runs meanwhile."""

    def __init__(self, watchdog: Watchdog) -> None:
        super().__init__()
        self._watchdog = watchdog

    def submit(self, work: Work, on_end: OnEnd) -> None:
        super().submit(partial(self._watchdog.run_disk_work, work), on_end)
