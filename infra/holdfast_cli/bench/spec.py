"""The description of a workload, and the messages exchanged with load processes."""

from __future__ import annotations

import enum

import msgspec

from holdfast_common.protocol.redact import redacted_repr


class Mode(enum.StrEnum):
    CYCLE = "cycle"
    """Each worker acquires and releases its own locks, using a new name for every cycle."""
    CONTENDED = "contended"
    """All workers acquire and release the same lock."""
    BULK = "bulk"
    """Each worker acquires many locks in one call. The package `bulk` runs this mode, with its own spec."""


class Spec(msgspec.Struct, frozen=True):
    """A workload of ``concurrency`` workers, each with one lock at a time, in ``processes`` client processes."""

    mode: Mode = Mode.CYCLE
    seconds: float = 5.0
    concurrency: int = 256
    processes: int = 1

    def validate(self) -> None:
        """Raise ``ValueError`` if a field is out of range."""
        check_seconds(self.seconds)
        check_concurrency(self.concurrency, self.processes)


def check_seconds(seconds: float) -> None:
    if not 0.1 <= seconds <= 3600:
        raise ValueError(f"seconds must be between 0.1 and 3600, got {seconds:g}")


def check_concurrency(concurrency: int, processes: int) -> None:
    if not 1 <= concurrency <= 100_000:
        raise ValueError(f"concurrency must be between 1 and 100000, got {concurrency}")
    if not 1 <= processes <= concurrency:
        raise ValueError(f"processes must be between 1 and concurrency ({concurrency}), got {processes}")


class LoadShare(msgspec.Struct, frozen=True):
    """One load process's share of the workload. ``stamp`` is a shared file with the time of the last release."""

    url: str
    api_key: str
    mode: Mode
    run: str
    first_worker: int
    workers: int
    stamp: str

    def __repr__(self) -> str:
        return redacted_repr(self, "api_key")


class Window(msgspec.Struct, frozen=True):
    """The period in which cycles count, in seconds of CLOCK_MONOTONIC, which all processes on a machine share."""

    since: float
    until: float


class Measurements(msgspec.Struct):
    """The sorted durations, in seconds, of the cycles that finished within the window, and the error counts."""

    acquires: list[float]
    cycles: list[float]
    handoffs: list[float]
    errors: dict[str, int]
