"""Starts load processes, and makes sure that none outlives the benchmark."""

from __future__ import annotations

import contextlib
import subprocess
import sys
from collections.abc import Iterator, Sequence
from typing import IO

import msgspec

from holdfast.cluster import Guardian

EXIT_TIMEOUT_S = 60.0


class BenchFailed(Exception):
    """The benchmark has no result. If a load process failed, its own error message is on standard error."""


@contextlib.contextmanager
def load_processes(
    module: str, shares: Sequence[msgspec.Struct], stdout: int = subprocess.PIPE
) -> Iterator[list[subprocess.Popen[bytes]]]:
    """Run ``module`` once for each share, which it reads from standard input. Kill the processes on exit."""
    guardian = Guardian()
    processes: list[subprocess.Popen[bytes]] = []
    try:
        for share in shares:
            process = subprocess.Popen(
                [sys.executable, "-m", module],
                stdin=subprocess.PIPE,
                stdout=stdout,
                process_group=0,
                preexec_fn=guardian.enlist,  # noqa: PLW1509 - one system call, no lock is taken
            )
            processes.append(process)
            send(process, share)
        yield processes
    finally:
        for process in processes:
            process.kill()
            guardian.drop(process.pid)
            process.communicate()
        guardian.close()


def send(process: subprocess.Popen[bytes], message: msgspec.Struct) -> None:
    require_pipe(process.stdin).write(msgspec.json.encode(message) + b"\n")
    require_pipe(process.stdin).flush()


def require_success(process: subprocess.Popen[bytes]) -> None:
    """Wait for the process to exit, and raise :class:`BenchFailed` unless it has succeeded."""
    if process.wait(EXIT_TIMEOUT_S) != 0:
        raise BenchFailed(f"a load process exited with code {process.returncode}")


def require_pipe(stream: IO[bytes] | None) -> IO[bytes]:
    assert stream is not None, "started with pipes"
    return stream


def divide(total: int, parts: int) -> list[range]:
    """Divide the numbers below ``total`` into consecutive ranges of nearly equal length."""
    return [range(total * part // parts, total * (part + 1) // parts) for part in range(parts)]
