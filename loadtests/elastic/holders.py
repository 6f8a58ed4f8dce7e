"""Start a process that holds many locks in sessions, and count those that it has kept."""

from __future__ import annotations

import subprocess
import sys

import msgspec

from holdfast.cluster import LocalCluster

from .holder_process import Holding


class HoldersFailed(Exception):
    """The holder process exited early. Its own error message is on standard error."""


class Holders:
    """A client process that holds ``count`` locks, numbered from ``first``. The constructor waits until it has them."""

    def __init__(self, cluster: LocalCluster, count: int, ttl_s: float, *, first: int = 0) -> None:
        self._guardian = cluster.guardian
        self._process = subprocess.Popen(
            [sys.executable, "-m", "loadtests.elastic.holder_process"],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            bufsize=0,
            process_group=0,
            preexec_fn=cluster.guardian.enlist,  # noqa: PLW1509 - the hook takes no locks
        )
        try:
            assert self._process.stdin is not None
            holding = Holding(cluster.url, cluster.api_key, count, ttl_s, first)
            self._process.stdin.write(msgspec.json.encode(holding) + b"\n")
            self._read_count()
        except BaseException:
            self._kill()
            raise

    def release(self) -> int:
        """Release the locks and end the process. Return the number of locks that were still held."""
        try:
            assert self._process.stdin is not None
            self._process.stdin.close()
            held = self._read_count()
            self._process.wait()
            return held
        finally:
            self._kill()

    def _read_count(self) -> int:
        assert self._process.stdout is not None
        if not (line := self._process.stdout.readline()):
            raise HoldersFailed(f"the holder process exited with code {self._process.wait()}")
        return int(line)

    def _kill(self) -> None:
        with self._process:
            self._process.kill()
            self._guardian.drop(self._process.pid)
