"""The messages between the comparison and its load processes."""

from __future__ import annotations

import enum
from typing import Any

import msgspec

NAMES_EACH = 8


class Mode(enum.StrEnum):
    CYCLE = "cycle"
    """Each worker acquires and releases its own locks until the process receives the measurement window."""
    FORKED = "forked"
    """Like ``CYCLE``, but each worker is a forked process that calls from its main thread."""
    HAND_OFF = "hand-over"
    """Two clients take turns holding one lock."""
    PROOF = "proof"
    """Two clients check that a grant excludes the other client and that a release frees the lock."""


class Part(msgspec.Struct, frozen=True):
    """The work of one load process.

    Attributes:
        workers: The number of workers. They are numbered from ``first_worker``.
        clients: The number of clients that the workers share.
        names_each: The number of names that each worker reuses, or 0 to use each name once.
        hold_s: The time for which a lock is held, in hand-overs and by blocking workers.
        seconds: The duration of the hand-over test.
    """

    mode: Mode
    module: str
    threads: bool
    target: dict[str, Any]
    run: str
    first_worker: int = 0
    workers: int = 1
    clients: int = 1
    names_each: int = NAMES_EACH
    hold_s: float = 0.0
    seconds: float = 0.0

    @property
    def worker_numbers(self) -> range:
        return range(self.first_worker, self.first_worker + self.workers)


class Timings(msgspec.Struct):
    """The results of one load process, in seconds.

    Attributes:
        acquires, cycles: The sorted durations of the cycles that ended within the window.
        granted: For each worker that completed a cycle, the times of its grants on CLOCK_MONOTONIC.
        handoffs: The durations of the hand-overs.
        errors: The number of failed calls by exception type. A failed call does not count as a cycle.
        wake_ups: How often the threads of a forked worker went to sleep and woke up again, per cycle.
    """

    acquires: list[float] = []
    cycles: list[float] = []
    granted: list[list[float]] = []
    handoffs: list[float] = []
    errors: dict[str, int] = {}
    wake_ups: float | None = None
