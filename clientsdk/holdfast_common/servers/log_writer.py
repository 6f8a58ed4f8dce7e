"""Writes a server's log from a thread, so that a reader that stalls cannot stop the event loop."""

from __future__ import annotations

import fcntl
import io
import logging
import os
import select
import signal
import stat
import sys
import threading
from collections import deque
from contextlib import suppress
from typing import Final

BACKLOG_BYTES_MAX: Final = 4 << 20
"""The size of the unwritten lines above which the oldest are dropped."""
WRITE_WAIT_S: Final = 0.025
FLUSH_WAIT_S: Final = 3.0
_BATCH_BYTES: Final = 16 << 10


class LogWriter(logging.Handler):
    """A handler that queues its lines for standard error, and reports how many it has dropped."""

    def __init__(self) -> None:
        super().__init__()
        self.descriptor = os.dup(2) if sys.stderr else os.open(os.devnull, os.O_WRONLY)
        self._lines: deque[bytes] = deque()
        self._backlog_bytes = self._dropped = 0
        # A second lock could deadlock, because the garbage collector can log in any thread.
        self._changed = threading.Condition(self.lock)
        # The thread inherits the mask. An agent that reloads needs its signals to stay pending.
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
        threading.Thread(target=self._run, name="log", daemon=True).start()
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)

    def emit(self, record: logging.LogRecord) -> None:
        try:
            self.put(self.format(record))
        except Exception:  # noqa: BLE001 - a faulty message must not fail its caller
            self.handleError(record)

    def put(self, line: str) -> None:
        """Queue a line. Unless the reader is behind, wait until it is written, so that a crash cannot lose it."""
        data = f"{line}\n".encode(errors="backslashreplace")
        with self._changed:
            wait_s = 0 if self._backlog_bytes else WRITE_WAIT_S
            self._backlog_bytes += len(data)
            while self._lines and self._backlog_bytes > BACKLOG_BYTES_MAX:
                self._backlog_bytes -= len(self._lines.popleft())
                self._dropped += 1
            self._lines.append(data)
            self._changed.notify_all()
            self._changed.wait_for(lambda: not self._backlog_bytes, wait_s)

    def flush(self) -> None:
        """Give a slow reader time to take the last lines. The logging module calls this at exit."""
        with self._changed:
            self._changed.wait_for(lambda: not self._backlog_bytes, FLUSH_WAIT_S)

    def _run(self) -> None:
        is_torn = False
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._lines)
                batch, dropped, self._dropped = bytearray(), self._dropped, 0
                while self._lines and len(batch) < _BATCH_BYTES:
                    batch += self._lines.popleft()
            report = {"msg": "log lines were dropped", "levelname": "WARNING", "dropped_lines": dropped}
            notice = f"{self.format(logging.makeLogRecord(report))}\n".encode() if dropped else b""
            data = b"\n" * is_torn + notice + batch
            if written := _write(self.descriptor, data):  # A full disk can take a part of a line.
                is_torn = not data.endswith(b"\n", 0, written)
            with self._changed:
                lost = min(len(data) - written, len(batch))
                self._dropped += batch.count(b"\n", len(batch) - lost) + dropped * (len(data) - written > lost)
                self._backlog_bytes -= len(batch)
                self._changed.notify_all()


class LogStream(io.TextIOBase):
    """A replacement for ``sys.stderr`` that passes whole lines to the writer, such as warnings and tracebacks."""

    def __init__(self, writer: LogWriter) -> None:
        self._writer, self._unfinished = writer, ""

    def write(self, text: str) -> int:
        *lines, self._unfinished = (self._unfinished[:BACKLOG_BYTES_MAX] + text).split("\n")
        for line in lines:
            self._writer.put(line)
        return len(text)

    def fileno(self) -> int:
        return self._writer.descriptor


def _write(descriptor: int, data: bytes) -> int:
    """Write the data, however long that takes. Return the number of bytes written, which is lower after an error."""
    written = 0
    with suppress(OSError):
        mode = os.fstat(descriptor).st_mode
        if stat.S_ISFIFO(mode) or stat.S_ISSOCK(mode):
            with suppress(OSError):  # These would mix the long lines of several processes. macOS cannot lock them.
                fcntl.lockf(descriptor, fcntl.LOCK_EX)
        poll = select.poll()
        poll.register(descriptor, select.POLLOUT)
        while written < len(data):
            # A pipe takes PIPE_BUF bytes whole or not at all, so a killed process can cut only a longer line.
            end = data.rfind(b"\n", written, written + select.PIPE_BUF) + 1 or data.index(b"\n", written) + 1
            try:
                written += os.write(descriptor, data[written:end])
            except BlockingIOError:  # Another process may have made the descriptor non-blocking.
                poll.poll()
    with suppress(OSError):
        fcntl.lockf(descriptor, fcntl.LOCK_UN)
    return written
