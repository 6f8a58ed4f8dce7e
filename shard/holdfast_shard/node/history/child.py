"""Runs the recorder as a child process, and passes requests to it without ever waiting for it."""

from __future__ import annotations

import asyncio
import logging
import os
import socket
import subprocess
import sys
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

from holdfast_common.protocol.history import Failure, failure
from holdfast_common.protocol.limits import HISTORY_QUEUE_BYTES
from holdfast_common.servers.logs import LogThrottle
from holdfast_common.servers.streams import until_stream_ends
from holdfast_shard.recorder import channel

TICK_S: Final = 2.0
HUNG_TICKS: Final = 15
"""The number of ticks without a response after which a recorder is killed. It has a low priority, so a busy
machine delays it for long."""
RESTART_S: Final = 1.0
RESTART_S_MAX: Final = 60.0
"""The pause before a restart doubles up to this time, unless the recorder has run for as long."""
STOP_S: Final = 1.0
"""The time that a stopping node gives its recorder."""
EXIT_POLL_S: Final = 0.01
REQUEST_OVERHEAD_BYTES: Final = 1024
"""The memory for which a waiting request counts, beside its body."""

STARTING: Final = "the recorder is not running"
"""The text with which requests are rejected unless the recorder has failed."""

Respond = Callable[[bytes], None]

log = logging.getLogger("holdfast.node")


class RecorderProcess:
    """One node's recorder, which is restarted if it exits or hangs.

    ``context`` returns the time and the number of replicas for ``channel.REQUEST_HEADER``.
    """

    def __init__(self, directory: Path, size_bytes: int, context: Callable[[], tuple[int, int]]) -> None:
        self._arguments = [str(os.getpid()), str(directory.absolute()), str(size_bytes)]
        self._context = context
        self._loop = asyncio.get_running_loop()
        self._task: asyncio.Task[None] | None = None
        self._writer: asyncio.StreamWriter | None = None
        self._pending: deque[tuple[Respond, int]] = deque()
        """The callback and the size of each request without a response, in order."""
        self._pending_bytes = 0
        self._silent_ticks = 0
        self._is_closing = False
        self._last_warning = ""
        """The last line of the recorder's last frame, if that was a warning."""
        self._why_stopped = STARTING
        self._throttle = LogThrottle()

    def start(self) -> None:
        """Start the recorder, unless it is running."""
        if not self._is_closing and (self._task is None or self._task.done()):
            self._why_stopped = STARTING
            self._task = asyncio.create_task(self._supervise(), name="recorder")

    def send(self, body: bytes, respond: Respond) -> None:
        """Pass on a request, and call ``respond`` once with the encoded reply."""
        size = REQUEST_OVERHEAD_BYTES + len(body)
        if self._writer is None or self._writer.is_closing():
            respond(failure(Failure.REJECTED, self._why_stopped))
        elif self._pending and self._pending_bytes + size > HISTORY_QUEUE_BYTES:
            respond(failure(Failure.REJECTED, "the recorder is too slow"))
        else:
            self._pending.append((respond, size))
            self._pending_bytes += size
            self._writer.write(channel.REQUEST_HEADER.pack(len(body), time.monotonic(), *self._context()) + body)

    async def close(self) -> None:
        """Let the recorder finish its requests and close its file, but kill it after ``STOP_S``."""
        writer, self._writer, self._is_closing = self._writer, None, True
        if self._task is None:
            return
        if writer is not None and not writer.is_closing():
            with suppress(OSError):
                writer.write_eof()
            await asyncio.wait([self._task], timeout=STOP_S)
        self._task.cancel()
        await asyncio.wait([self._task])

    async def _supervise(self) -> None:
        pause_s = RESTART_S
        while True:
            started_s = self._loop.time()
            try:
                code = await self._run()
                why = f"it did not respond for {HUNG_TICKS * TICK_S:g} s" if self._is_hung else f"exit code {code}"
            except OSError as error:
                code, why = None, str(error)
            if self._is_closing or (code == channel.EXIT_ERASED and not self._context()[1]):
                return
            self._why_stopped = self._last_warning or why
            log.warning("the recorder has stopped and will be restarted", extra={"why": self._why_stopped})
            pause_s = RESTART_S if self._loop.time() - started_s > RESTART_S_MAX else pause_s
            await asyncio.sleep(pause_s)
            pause_s = min(2 * pause_s, RESTART_S_MAX)

    @property
    def _is_hung(self) -> bool:
        return self._silent_ticks > HUNG_TICKS

    async def _run(self) -> int | None:
        """Run one process, and return its exit code, or None if it is stuck in the kernel."""
        ours, theirs = socket.socketpair()
        with theirs:
            reader, writer = await asyncio.open_unix_connection(sock=ours)
            try:
                process = self._spawn(theirs)
            except OSError:
                writer.close()
                raise
        try:
            await self._exchange(reader, writer)
            if not self._is_hung:
                await _await_exit(process)
        finally:
            process.kill()
            await _await_exit(process)
        return process.returncode

    def _spawn(self, to_node: socket.socket) -> subprocess.Popen[bytes]:
        # Popen uses vfork. The event loop's own functions would copy the page tables of all locks.
        return subprocess.Popen(
            [sys.executable, "-P", "-m", "holdfast_shard.recorder.launch", *self._arguments],
            stdin=to_node.fileno(),
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            env={name: value for name, value in os.environ.items() if not name.startswith(("HOLDFAST_", "OTEL_"))},
        )

    async def _exchange(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Pass on responses until the recorder exits or hangs, and then fail the remaining requests."""
        self._writer, self._silent_ticks, self._last_warning = writer, 0, ""
        ticker = asyncio.create_task(self._tick(writer), name="recorder's ticks")
        try:
            with until_stream_ends():
                while True:
                    header = await reader.readexactly(channel.RESPONSE_HEADER.size)
                    length, is_warning = channel.RESPONSE_HEADER.unpack(header)
                    self._on_frame(await reader.readexactly(length), is_warning)
        finally:
            ticker.cancel()
            writer.transport.abort()
            pending, self._pending, self._pending_bytes, self._writer = self._pending, deque(), 0, None
            for respond, _ in pending:
                respond(failure(Failure.UNKNOWN, self._last_warning or "the recorder has stopped"))

    def _on_frame(self, body: bytes, is_warning: bool) -> None:
        self._silent_ticks = 0
        self._last_warning = body.decode().rstrip().rpartition("\n")[2] if is_warning else ""
        if not is_warning:
            respond, size = self._pending.popleft()
            self._pending_bytes -= size
            respond(body)
        elif self._throttle.allow(body):
            log.warning("the recorder has a problem", extra={"why": body.decode()})

    async def _tick(self, writer: asyncio.StreamWriter) -> None:
        while not self._is_hung:
            self.send(b"", lambda _: None)
            await asyncio.sleep(TICK_S)
            self._silent_ticks += 1
        writer.transport.abort()


async def _await_exit(process: subprocess.Popen[bytes]) -> None:
    for _ in range(round(STOP_S / EXIT_POLL_S)):
        if process.poll() is not None:
            return
        await asyncio.sleep(EXIT_POLL_S)
