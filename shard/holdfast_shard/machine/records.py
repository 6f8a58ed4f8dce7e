"""The records and errors of the state machines. They are separate from the machines, which are compiled (ADR 7).

Log entries or snapshots store the structs of this module by position. Any change to their fields needs a new level.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, Final

import msgspec

from holdfast_common.protocol.frames import Event, QuotaShare
from holdfast_common.protocol.levels import NEWEST
from holdfast_common.protocol.recipes import RunOutcome

LogPosition = Annotated[int, msgspec.Meta(ge=0, lt=1 << 62)]
"""A Raft index or term in a snapshot. A value outside this range means that the snapshot is damaged."""


class NewerRelease(Exception):
    """An entry or snapshot was written by a newer release. The replica must stop, because skipping the data would make
    it diverge from the others."""


@dataclass(frozen=True, slots=True)
class Control:
    """A leader's instructions to its group: a level to upgrade to, and a timestamp that sets a lower bound for the
    group's token and client counters.

    A field that is 0 has no effect.
    """

    level: int = 0
    stamp: int = 0


class EntryResult(msgspec.Struct):
    """The result of applying a log entry. ``answers`` has one encoded ``list[Answers]`` per group request, in order."""

    answers: list[bytes] = []
    events: list[Event] = []
    refused: bool = False
    """Whether the log entry was ignored because it was malformed, was already applied, or was built in another term."""


class Restored(msgspec.Struct, array_like=True, frozen=True):
    """The limits that protect a restored group from the old cluster's later activity (level 5 and later).

    A restore sets these values, and the floors move on with every slot (``docs/internals/locks.md``, Restored groups).
    A field that is 0 has no effect.
    """

    closed_until: int = 0
    """The time on the group clock until which the group grants no lock and accepts no mark."""
    gate_floor: int = 0
    """A fencing token above those of the old cluster and below those of this one."""
    window_floor: int = 0
    """The Unix time in milliseconds of the last window start that counts as used."""


NEVER_RESTORED: Final = Restored()

LAPSED: Final = 3
"""The kind of mark that replaces an expired window to keep its job listed. It uses no quota, and no client sees it."""

_Count = Annotated[int, msgspec.Meta(ge=0, lt=1 << 62)]


class Job(msgspec.Struct, array_like=True, frozen=True, gc=False, forbid_unknown_fields=True):
    """The record of a job's runs, which is stored with its mark (level 6 and later).

    The times are those of ``LockTable.wall_ms``, so they stay valid in another group and after a restore.
    """

    period_ms: _Count
    """The longest expected time between the starts of two runs, or 0 if there is no limit."""
    started_ms: int
    """The start of the last run that has ended or, before that, the creation of this record."""
    ended_ms: int = 0
    outcome: Annotated[int, msgspec.Meta(ge=0, le=int(RunOutcome.LOST))] = 0
    token: _Count = 0
    """The fencing token of the current run, or 0."""
    implied_outcome: Annotated[int, msgspec.Meta(ge=0, le=int(RunOutcome.SKIPPED))] = 0
    """The outcome of the current run if its lock is released without a report."""


class RunTimes(msgspec.Struct, array_like=True, frozen=True, gc=False, forbid_unknown_fields=True):
    """The times that complete a :class:`Job` (level 11 and later). A window is a Unix time, or 0 if it is unknown."""

    last_window_ms: _Count
    """The window of the last run that has ended."""
    started_ms: int
    """The start of the run that has ``Job.token``. The age of its hold would omit the group's downtime."""
    window_ms: _Count
    """The window of that run."""


@dataclass(frozen=True, slots=True)
class Genesis:
    """The initial state of a group, which is the same on every replica. ``slots`` lists the slots that the group
    owns."""

    cluster: str
    group: int
    slots: tuple[int, ...]
    quota_shares: tuple[QuotaShare, ...] = ()
    level: int = NEWEST
    """The level at which the group's log starts."""
    stamp: int = 0
    """The timestamp with which a group starts that is added later. Its client numbers are then above those of a cluster
    from which this one was restored, whatever the clock of its first leader says."""
    restore_guards: Restored = NEVER_RESTORED


class MetaHead(msgspec.Struct, array_like=True):
    """The header of a meta snapshot. The version must always remain the first field."""

    version: int
    index: LogPosition
    term: LogPosition
    base_ms: int
    clock_ms: int
    digest: bytes
    digest_index: int
    # From level 2 on:
    level: int = 1
    stamp: int = 0
    # From level 4 on:
    key_use_rows: int = 0
    """The number of rows with API key usage. These rows are at the end of the snapshot."""
    # From level 5 on:
    layout_rows: int = 0
    """The number of rows with the layout, which precede those with API key usage. It is 0 until the layout changes."""
