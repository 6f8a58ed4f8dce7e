"""Start load processes, send them the measurement window, and collect their results."""

from __future__ import annotations

import io
import os
import signal
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from types import TracebackType
from typing import IO, Self

import msgspec

from holdfast.cluster import Guardian

from . import lean_client
from .messages import Part, Timings

RESPONSE_TIMEOUT_S = 60.0
LOAD_S_MAX = 600.0
"""The time after which a hanging load process is killed, so that the rest of the comparison can continue."""
CHECKOUT = Path(__file__).parents[2]


class LoadFailed(Exception):
    """A load process failed or completed no cycles. Its own error message is on standard error."""


@dataclass(frozen=True, slots=True)
class Loader:
    """The command for one load process, and the first line of its input.

    ``program`` is true for the lean client, which returns its results as binary arrays.
    """

    command: Sequence[str]
    first_line: bytes
    program: bool
    environment: Mapping[str, str] | None = None

    @classmethod
    def of(cls, part: Part) -> Loader:
        return cls([sys.executable, "-m", "loadtests.compare.load"], msgspec.json.encode(part) + b"\n", program=False)

    @classmethod
    def of_program(cls, command: Sequence[str], api_key: str) -> Loader:
        return cls(command, lean_client.START, program=True, environment={"HOLDFAST_API_KEY": api_key})

    def decode(self, output: bytes) -> Timings:
        if self.program:
            return lean_client.read_turn(io.BytesIO(output))
        return msgspec.msgpack.decode(output, type=Timings)


class Loaders:
    """A context manager for load processes. On entry they are connected and running, and on exit they are killed."""

    def __init__(self, loaders: Sequence[Loader]) -> None:
        self._loaders = loaders
        self._processes: list[subprocess.Popen[bytes]] = []
        self._guardian = Guardian()

    def pids(self) -> list[int]:
        return [process.pid for process in self._processes]

    def __enter__(self) -> Self:
        self._guardian.deadline(time.clock_gettime(time.CLOCK_BOOTTIME) + LOAD_S_MAX)
        try:
            for loader in self._loaders:
                process = subprocess.Popen(
                    list(loader.command),
                    stdin=subprocess.PIPE,
                    stdout=subprocess.PIPE,
                    bufsize=0,  # A write to a dead process fails at once, and not again on close.
                    cwd=CHECKOUT,
                    env=loader.environment,
                    process_group=0,
                    preexec_fn=self._guardian.enlist,  # noqa: PLW1509 - the hook takes no locks
                )
                self._processes.append(process)
                _send(process, loader.first_line)
            for process in self._processes:
                if _pipe(process.stdout).readline() != b"ready\n":
                    raise LoadFailed(f"a load process exited with code {process.wait(RESPONSE_TIMEOUT_S)}")
        except BaseException:
            self._end()
            raise
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        self._end()

    def collect(self, since: float, until: float) -> list[Timings]:
        """Send the window, in seconds of CLOCK_MONOTONIC, and return the results. Raises :class:`LoadFailed`."""
        for process in self._processes:
            _send(process, b"%r %r\n" % (since, until))
            _pipe(process.stdin).close()
        return [self._result(number) for number in range(len(self._processes))]

    def collect_single(self) -> Timings:
        """Return the result of a single process that finishes without a window. Raises :class:`LoadFailed`."""
        return self._result(0)

    def _result(self, number: int) -> Timings:
        process = self._processes[number]
        output = _pipe(process.stdout).read()
        if process.wait(RESPONSE_TIMEOUT_S) != 0:
            raise LoadFailed(f"a load process exited with code {process.returncode}")
        return self._loaders[number].decode(output)

    def _end(self) -> None:
        for process in self._processes:
            if process.poll() is None:
                os.killpg(process.pid, signal.SIGKILL)  # This also kills its forked children.
            self._guardian.drop(process.pid)
            process.wait()
            _pipe(process.stdin).close()
            _pipe(process.stdout).close()
        self._guardian.close()


def _send(process: subprocess.Popen[bytes], line: bytes) -> None:
    try:
        _pipe(process.stdin).write(line)
    except BrokenPipeError:
        raise LoadFailed(f"a load process exited with code {process.wait(RESPONSE_TIMEOUT_S)}") from None


def _pipe(stream: IO[bytes] | None) -> IO[bytes]:
    assert stream is not None, "the process must be started with pipes"
    return stream
