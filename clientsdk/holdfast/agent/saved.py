"""What an agent writes down when it reloads, for its next run."""

from __future__ import annotations

from msgspec import Struct

from holdfast.core.saved import SavedClient, SavedHold
from holdfast.protocol.agent import ClaimedHold
from holdfast.protocol.messages import Welcome


class SavedReply(Struct, array_like=True):
    """Who waits for an answer."""

    outlet: int
    """Which of the process's connections."""
    number: int
    arrived_ms: float


class SavedOwnLock(Struct, array_like=True):
    id: int
    max_hold_ms: int
    renews: bool
    alive_ms: float
    told_ms: float
    hold: SavedHold
    reply: SavedReply | None
    """None when it is held."""
    key: int | None = None
    """The index of its API key, if that is not the present key of its process."""


class SavedAdoptedLock(Struct, array_like=True):
    claimed: ClaimedHold
    alive_ms: float
    told_ms: float
    until_ms: float
    asked_ms: float
    key: int | None = None
    """As in :class:`SavedOwnLock`."""


class SavedRelease(Struct, array_like=True, frozen=True):
    """Of an adopted lock whose process has ended. It is due when the lock delay is over."""

    name: str
    token: int
    due_ms: float


class SavedProcess(Struct, array_like=True):
    own: list[SavedOwnLock]
    adopted: list[SavedAdoptedLock]
    cancelled: list[int]
    deserted_ms: float
    listeners: list[tuple[int, int]]
    """Connection and request number of each LISTEN."""
    hands_over: bool = False
    reconnects: bool = False


class SavedConnection(Struct, array_like=True):
    descriptor: int
    unfinished: bytes
    """What has come of a message."""


class SavedCaller(Struct, array_like=True):
    """A process as the server knows it."""

    key: int
    """Which of the API keys."""
    identity: str
    pid: int
    uid: int
    pidfd: int | None
    connections: list[SavedConnection]
    process: SavedProcess
    uses_key_file: bool | None = None
    """None in the state of release 0.4.0, which did not record it."""
    memory: int | None = None
    """The descriptor from :func:`holdfast.agent.callers.memory_of`."""


class SavedKey(Struct, array_like=True):
    key: str
    welcome: Welcome | None
    client: SavedClient
    idle: list[SavedHold]
    """Locks that no process uses."""
    counts: dict[str, int]
    releases: tuple[SavedRelease, ...] = ()


class SavedAgent(Struct, array_like=True):
    instance: str
    keys: list[SavedKey]
    callers: list[SavedCaller]


class Passed(Struct, array_like=True):
    """All that the next run gets. Whatever release it is of, it reads the descriptors: what it cannot use it closes, or
    processes would wait for answers there for ever."""

    lock: int
    listening: int
    is_own: bool
    """Whether the agent made the socket."""
    others: list[int]
    agent: bytes
    """An encoded :class:`SavedAgent`."""
