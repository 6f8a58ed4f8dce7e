"""Runs a bash script on its own pseudo-terminal."""

from __future__ import annotations

import codecs
import contextlib
import fcntl
import os
import select
import signal
import subprocess
import termios
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Self

PATIENCE_S = 40.0


def _take_terminal() -> None:
    fcntl.ioctl(0, termios.TIOCSCTTY, 0)
    for number in (signal.SIGINT, signal.SIGQUIT, signal.SIGTSTP, signal.SIGHUP):
        signal.signal(number, signal.SIG_DFL)


class Terminal:
    def __init__(self, script: str, environment: Mapping[str, str] | None = None, folder: Path | None = None) -> None:
        self._master, slave = os.openpty()
        self.process = subprocess.Popen(
            ["bash", "-c", script], env=environment, cwd=folder, stdin=slave, stdout=slave, stderr=slave,
            start_new_session=True, preexec_fn=_take_terminal,  # noqa: PLW1509
        )  # fmt: skip
        os.close(slave)
        self._decoder = codecs.getincrementaldecoder("utf-8")(errors="replace")
        self.shown = ""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        os.close(self._master)
        if self.process.poll() is None:
            os.killpg(self.process.pid, signal.SIGKILL)
        self.process.wait()

    def press(self, keys: bytes) -> None:
        os.write(self._master, keys)

    def expect(self, text: str) -> None:
        deadline = time.monotonic() + PATIENCE_S
        while text not in self.shown:
            assert self._read(deadline), f"the terminal closed before {text!r}; it showed {self.shown!r}"

    def poll(self) -> str:
        """Read without waiting, and return all output so far."""
        while select.select([self._master], [], [], 0)[0]:
            assert self._read(0), f"the terminal closed; it showed {self.shown!r}"
        return self.shown

    def finish(self) -> int:
        """Read until all processes have closed the terminal, and return the script's return code."""
        deadline = time.monotonic() + PATIENCE_S
        while self._read(deadline):
            pass
        return self.process.wait(PATIENCE_S)

    def _read(self, deadline: float) -> bool:
        ready = select.select([self._master], [], [], max(0.0, deadline - time.monotonic()))[0]
        assert ready, f"timed out waiting for output; the terminal showed {self.shown!r}"
        data = b""
        with contextlib.suppress(OSError):
            data = os.read(self._master, 4096)
        self.shown += self._decoder.decode(data)
        return bool(data)
