"""Tells Ctrl-C and Ctrl-\\ from the same signals sent with kill(2), so that a command does not get them twice."""

from __future__ import annotations

import asyncio
import os
import signal
import sys
from collections.abc import Callable

KEYS = (signal.SIGINT, signal.SIGQUIT)
_SI_KERNEL = 0x80
_POLL_S = 0.05


def foreground_group() -> int | None:
    """Return the foreground process group of the controlling terminal, or None if there is no such terminal."""
    try:
        terminal = os.open("/dev/tty", os.O_RDONLY | os.O_NONBLOCK)
        try:
            return os.tcgetpgrp(terminal)
        finally:
            os.close(terminal)
    except OSError:
        return None


def probably_typed(number: int) -> bool:
    """Guess whether a signal that reached a handler came from the terminal. On Linux :class:`Keyboard` takes those."""
    return sys.platform != "linux" and number in KEYS and foreground_group() == os.getpgrp()


class Keyboard:
    """Takes INT and QUIT away from their handlers until it is closed, and calls ``action(number, typed)`` for them.

    Python shows the origin of a signal only on Linux, and only while the signal is blocked.
    """

    def __init__(self, action: Callable[[int, bool], None]) -> None:
        self._action = action
        wanted = {number for number in KEYS if signal.getsignal(number) is not signal.SIG_IGN}
        self._numbers = wanted - signal.pthread_sigmask(signal.SIG_BLOCK, wanted)
        self._polling = asyncio.ensure_future(self._keep_polling())

    def poll(self) -> None:
        """Act on the signals that have arrived."""
        if sys.platform == "linux":
            while (info := signal.sigtimedwait(self._numbers, 0)) is not None:
                self._action(info.si_signo, info.si_code == _SI_KERNEL)

    def close(self) -> None:
        self._polling.cancel()
        signal.pthread_sigmask(signal.SIG_UNBLOCK, self._numbers)

    async def _keep_polling(self) -> None:
        while True:
            await asyncio.sleep(_POLL_S)
            self.poll()
