"""Measures when the machine fails to run a test's processes, because guarantee 8 assumes CPU to spare."""

from __future__ import annotations

import os
import tempfile
import threading
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final, Self

import psutil

from holdfast.cluster import ServerProcess

from .events import now

SAMPLE_S: Final = 0.5
WAITING_SHARE: Final = 0.75
"""The share of a sample that a starved process spends waiting for a core. Time on a core never counts."""


class Starvation:
    """Watches all child processes except ``ignored``, and the pids in ``further``, inside a ``with`` block.

    Each sample also syncs a file in ``directory``. If it takes twice its time, the machine or its disk has stalled,
    which stops all nodes at once.
    """

    def __init__(
        self,
        directory: Path,
        ignored: Callable[[], Iterable[ServerProcess]] = tuple,
        further: Callable[[], Iterable[int]] = tuple,
    ) -> None:
        self.periods: list[tuple[float, float]] = []
        self._directory = directory
        self._ignored = ignored
        self._further = further
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._watch, name="starvation", daemon=True)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *error: object) -> None:
        self._stopping.set()
        self._thread.join()

    def _watch(self) -> None:
        began, before = now(), self._waited_s()
        with tempfile.TemporaryFile(dir=self._directory, buffering=0) as probe:
            while not self._stopping.wait(SAMPLE_S):
                probe.write(b".")
                os.fsync(probe)
                after, ended = self._waited_s(), now()
                longest_s = max((after[pid] - before[pid] for pid in after.keys() & before.keys()), default=0.0)
                if ended - began > 2 * SAMPLE_S or longest_s > WAITING_SHARE * (ended - began):
                    self.periods.append((began, ended))
                began, before = ended, after

    def _waited_s(self) -> dict[int, float]:
        """Return the total time that each process's main thread has spent in the kernel's run queue."""
        waited_s = {}
        pids = {child.pid for child in psutil.Process().children()} - {each.pid for each in self._ignored()}
        for pid in pids.union(self._further()):
            with suppress(OSError):
                waited_s[pid] = int(Path(f"/proc/{pid}/schedstat").read_text().split()[1]) / 1e9
        return waited_s
