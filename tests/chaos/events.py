"""The events that a client process records, one JSON line at a time, so that they survive if it is killed.

Times are seconds of CLOCK_BOOTTIME, which all processes on a machine share. The histories of several clients can
therefore be merged without using any clock of the service.
"""

from __future__ import annotations

import os
import time
from collections.abc import Iterable, Iterator
from enum import StrEnum
from pathlib import Path

import msgspec

REDIS_PY = "redis-py"
"""The way of the acquires that set a Redis key."""
LONG = "long TTL"
"""The way of the acquires whose lease outlasts the run."""
LENT = "renewed by LockID"
"""The way of the acquires to which another client gives such a lease."""
LISTENING_S = 0.1
"""The pause between two ``Silent`` events of a holder."""


def now() -> float:
    return time.clock_gettime(time.CLOCK_BOOTTIME)


class Op(StrEnum):
    ACQUIRE = "acquire"
    """An acquire, including a non-blocking attempt or a steal."""
    RELEASE = "release"
    """A release, including a release by LockID and the release of each lock when a session is ended."""
    RENEW = "renew"
    CHECK = "check"
    GET = "get"
    FORCE = "force"
    OFFER = "offer"


class Mode(StrEnum):
    EXCLUSIVE = "exclusive"
    SHARED = "shared"
    PERMITS = "permits"


class Outcome(StrEnum):
    OK = "ok"
    FAILED = "failed"
    """The call definitely had no effect and never will."""
    UNKNOWN = "unknown"
    """The call may take effect at any time after it started, even after it returned."""


class Shown(msgspec.Struct, frozen=True):
    """A holder as reported by ``get``. ``call`` is the id of its acquire, which is stored in the lock's metadata."""

    token: int
    call: str
    mode: Mode
    permits: int = 1
    delegated: bool = False
    """Whether an agent holds the lock and has not reported which token of its range, if any, is in use."""
    is_key: bool = False
    """Whether the holder is a Redis key. Its metadata is then its value."""


class Called(msgspec.Struct, frozen=True, tag="called", omit_defaults=True):
    """The start of a call, recorded before the SDK is called. ``hold`` is the id of the acquire that it refers to."""

    id: str
    op: Op
    name: str
    at: float
    mode: Mode = Mode.EXCLUSIVE
    permits: int = 1
    capacity: int = 0
    hold: str = ""
    token: int = 0
    tries: bool = False
    """Whether the call is an acquire that does not wait."""
    takes: bool = False
    """Whether the call is a steal or a break, which takes the lock from its holders."""
    now: bool = False
    """Whether the steal or break takes effect without waiting for the holders to stop relying on the lock."""
    agent: int = 0
    """The number of the agent that an acquire goes through, or 0 for none."""
    renews: bool = True
    way: str = ""
    """The way in which an acquire holds its lock, or an empty string for a plain lock object of the SDK."""
    ends_with_process: bool = False
    """Whether the router releases this lock as soon as its connection ends."""
    window: float = 0.0
    """The window of a job that this acquire runs."""
    finishes: bool = False
    """Whether this release also records that the work is done."""
    by_id: bool = False
    """Whether this release uses the LockID instead of the lock object."""


class Returned(msgspec.Struct, frozen=True, tag="returned", omit_defaults=True):
    id: str
    at: float
    outcome: Outcome
    error: str = ""
    token: int = 0
    holds: bool = False
    """The result of ``check``."""
    shown: tuple[Shown, ...] = ()
    """The holders that ``get`` returned."""
    loss: int = 0
    """The ``Reason`` of a ``LockLost`` error."""


class Believed(msgspec.Struct, frozen=True, tag="believed"):
    """A holder checked its lock at or just after ``at`` and may rely on it until ``until_s``, which is 0 if it is
    lost."""

    id: str
    at: float
    until_s: float


class Silent(msgspec.Struct, frozen=True, tag="silent"):
    """A holder that only listens was running at ``at``, and ``lost`` or ``on_lost`` had not reported a loss."""

    id: str
    at: float


class Added(msgspec.Struct, frozen=True, tag="added"):
    """A store has acknowledged that the element is in its set."""

    set: str
    element: str


class Killed(msgspec.Struct, frozen=True, tag="killed"):
    """A process was killed at or just after ``at``. The ids of its calls start with its number."""

    process: str
    at: float


class Absent(msgspec.Struct, frozen=True, tag="absent"):
    """A period in which a fault may have made an agent unresponsive.

    If the agent was replaced, ``exited_at`` is the time by which it had exited, and ``killed`` is true after SIGKILL.
    """

    agent: int
    began: float
    ended: float
    killed: bool = False
    exited_at: float = 0.0


Event = Called | Returned | Believed | Silent | Added | Killed | Absent
_encode = msgspec.json.Encoder().encode
_decode = msgspec.json.Decoder(Event).decode


class EventFile:
    """An event log that survives a SIGKILL of its writer, because each line is appended with a single write."""

    def __init__(self, path: Path) -> None:
        self._file = os.open(path, os.O_CREAT | os.O_APPEND | os.O_WRONLY, 0o600)

    def __call__(self, event: Event) -> None:
        os.write(self._file, _encode(event) + b"\n")


def read_events(paths: Iterable[Path]) -> Iterator[Event]:
    """Yield the events in the files. Skip a line that a kill truncated, because the process never acted on it."""
    for path in paths:
        for line in path.read_bytes().splitlines(keepends=True):
            if line.endswith(b"\n"):
                yield _decode(line)
