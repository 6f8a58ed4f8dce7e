"""The description of a bulk workload, and the events that its load processes report.

All processes write their events to one pipe, which puts them in order. A process reports a grant after it has arrived,
and a release before it is sent. So if the pipe shows two holders of a name, both really held it.
"""

from __future__ import annotations

from typing import Final

import msgspec

from holdfast._client.recipes.lock_set import LOCK_SET_NAMES_MAX
from holdfast_cli.bench.spec import check_concurrency, check_seconds
from holdfast_cli.bench.work import OPERATIONS_PER_CYCLE
from holdfast_common.protocol.redact import redacted_repr

NAMES_AT_ONCE_MAX: Final = 262_144
"""The most names in the calls of one process, which bounds its memory."""
TEXT_MAX: Final = 300
"""The longest text of an event. A pipe keeps a write in one piece only up to 512 bytes on some systems."""


class BulkSpec(msgspec.Struct, frozen=True):
    """A workload of ``concurrency`` callers with up to ``names`` names in each call.

    It ends after ``seconds`` or after ``operations``, of which the other is ``None``.
    """

    seconds: float | None
    operations: int | None = None
    names: int = LOCK_SET_NAMES_MAX
    concurrency: int = 8
    processes: int = 1

    def validate(self) -> None:
        """Raise ``ValueError`` if a field is out of range."""
        check_concurrency(self.concurrency, self.processes)
        if (self.seconds is None) == (self.operations is None):
            raise ValueError("the run must end either after --seconds or after --operations: pass only one of them")
        if self.seconds is not None:
            check_seconds(self.seconds)
        if self.operations is not None and (self.operations <= 0 or self.operations % OPERATIONS_PER_CYCLE):
            raise ValueError(
                f"operations must be even and above 0, because every grant is released, got {self.operations}"
            )
        if not 1 <= self.names <= LOCK_SET_NAMES_MAX:
            raise ValueError(f"names must be between 1 and {LOCK_SET_NAMES_MAX}, got {self.names}")
        if self.concurrency * self.names > self.processes * NAMES_AT_ONCE_MAX:
            raise ValueError(
                f"concurrency times names must be at most {NAMES_AT_ONCE_MAX} for each process, "
                f"got {self.concurrency * self.names // self.processes}: lower one of them, or raise --processes"
            )


class BulkShare(msgspec.Struct, frozen=True):
    """One load process's share of the workload. It ends after ``seconds``, or after ``cycles`` grants and releases."""

    url: str
    api_key: str
    prefix: str
    callers: list[int]
    names: int
    seconds: float | None
    cycles: int | None

    def __repr__(self) -> str:
        return redacted_repr(self, "api_key")


class Event(msgspec.Struct, frozen=True, array_like=True, tag=True):
    pass


class Connected(Event, frozen=True):
    pass


class Acquired(Event, frozen=True):
    """A finished acquire. ``contended`` has the tokens of its contended names, which are valid until ``until_s``."""

    granted: int
    skipped: int
    took_s: float
    contended: dict[str, int] = {}
    until_s: float = 0.0


class Releasing(Event, frozen=True):
    contended: dict[str, int]


class Released(Event, frozen=True):
    count: int
    took_s: float


class Violated(Event, frozen=True):
    text: str


class Failed(Event, frozen=True):
    """A call that has raised the error ``kind``. ``exit_code`` is set if no later call can succeed."""

    kind: str
    text: str
    exit_code: int | None


AnyEvent = Connected | Acquired | Releasing | Released | Violated | Failed
