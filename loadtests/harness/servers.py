"""Start, stop and kill the server processes that a load test needs."""

from __future__ import annotations

import enum
import signal
import socket
import subprocess
import time
from collections.abc import Callable, Sequence
from pathlib import Path

from holdfast.cluster import Guardian

STOP_TIMEOUT_S = 10.0
LOG_TAIL_LINES = 8


class Fault(enum.StrEnum):
    KILL = "kill -9"
    STOP = "SIGSTOP"
    """The process keeps its connections open but does not respond."""


class PeerFailed(Exception):
    """A server did not start or misbehaved. If it did not start, the message ends with the last lines of its log."""


class Server:
    """A server process that writes its output to ``log``.

    ``user`` is the account to run it as, for servers that refuse to run as root. ``directory`` is its working
    directory, by default the directory of the log.
    """

    def __init__(
        self,
        command: Sequence[str],
        log: Path,
        guardian: Guardian,
        *,
        user: str | None = None,
        directory: Path | None = None,
    ) -> None:
        self._command = list(command)
        self.log = log
        self._guardian = guardian
        self._user = user
        self._directory = directory or log.parent
        self._process: subprocess.Popen[bytes] | None = None

    @property
    def pid(self) -> int:
        assert self._process is not None, "the server was never started"
        return self._process.pid

    def running(self) -> bool:
        return self._process is not None and self._process.poll() is None

    def start(self) -> None:
        with self.log.open("ab") as log:
            self._process = subprocess.Popen(
                self._command,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                cwd=self._directory,
                user=self._user,
                start_new_session=True,  # Like Holdfast's servers, because Linux may divide CPU time by session.
                preexec_fn=self._guardian.enlist,  # noqa: PLW1509 - the hook takes no locks
            )

    def inject(self, fault: Fault) -> None:
        """Kill or suspend the process. After a kill, the process has exited when this returns."""
        if fault is Fault.KILL:
            self.kill()
        elif self._process is not None:
            self._process.send_signal(signal.SIGSTOP)

    def resume(self) -> None:
        """Resume the process if it is suspended."""
        if self._process is not None:
            self._process.send_signal(signal.SIGCONT)

    def kill(self) -> None:
        """Kill the process with SIGKILL, and wait for it to exit."""
        if self._process is not None and self._process.poll() is None:
            self._process.kill()
            self._guardian.drop(self._process.pid)
            self._process.wait()

    def stop(self) -> None:
        """Send SIGINT, and kill the process if it does not exit in time.

        On SIGINT, all the compared servers shut down cleanly without waiting for their clients.
        """
        if self._process is None or self._process.poll() is not None:
            return
        self._process.send_signal(signal.SIGINT)
        self.resume()
        try:
            self._process.wait(STOP_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            self.kill()
        self._guardian.drop(self._process.pid)

    def wait_until(self, serves: Callable[[], bool], timeout_s: float = 30.0) -> None:
        """Wait until ``serves`` returns true. It may raise OSError while the server is not listening yet.

        Raises :class:`PeerFailed` if the server exits or the timeout passes.
        """
        deadline = time.monotonic() + timeout_s
        while True:
            try:
                if serves():
                    return
            except OSError:
                pass  # The server is not listening yet.
            if not self.running():
                raise PeerFailed(f"{self._command[0]} ended{self._tail()}")
            if time.monotonic() > deadline:
                raise PeerFailed(f"{self._command[0]} was not ready within {timeout_s:g} s{self._tail()}")
            time.sleep(0.05)

    def _tail(self) -> str:
        lines = self.log.read_text(errors="replace").splitlines()[-LOG_TAIL_LINES:]
        return "".join(f"\n  {line}" for line in lines)


def query(port: int, request: bytes, timeout_s: float = 2.0) -> bytes:
    """Send a command in a server's text protocol, and return up to 64 KiB of the response. Raises OSError."""
    with socket.create_connection(("127.0.0.1", port), timeout_s) as stream:
        stream.sendall(request)
        return stream.recv(1 << 16)
