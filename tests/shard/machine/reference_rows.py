"""The rows of the reference model: the terms of ``docs/reference/glossary.md``, without any indexes."""

from __future__ import annotations

from dataclasses import dataclass, field

from holdfast_common.protocol.limits import METADATA_BYTES_MAX, TTL_MS_MAX, WAITERS_PER_LOCK_MAX

Name = tuple[int, str]
"""The (tenant, name) that identifies a lock."""


@dataclass(slots=True, eq=False)
class Client:
    number: int
    tenant: int
    seen: int
    watermark: int = 1
    answers: dict[int, tuple[int, int, int, object]] = field(default_factory=dict)
    ended: list[tuple[int, int, int, str]] = field(default_factory=list)
    """The (time, lease or ticket number, reason, text) of each ended lease or ticket."""
    chosen: tuple[int, bytes] = (0, b"")
    """The time and nonce of a client that chose its number."""
    is_restricted: bool = False

    @property
    def known_as(self) -> tuple[int, int]:
        return (self.tenant, self.number)


@dataclass(slots=True, eq=False)
class Lease:
    client: Client
    number: int
    deadline: float
    """The end of the lease, which is infinite for a key without a TTL."""
    session: bytes = b""
    ttl: int = 0
    metadata: bytes = b""
    change: int = 0
    dead: int = 0
    revoked: int = 0
    text: str = ""
    lost: list[tuple[int, str, int, int]] = field(default_factory=list)
    """The (change number, name, token, reason) of each lost hold. At level 1 the first field is a time."""
    forgotten: int = 0
    incarnation: bytes = b""
    counted: bool = True


@dataclass(slots=True, eq=False)
class Hold:
    name: Name
    lease: Lease
    seq: int
    token: int
    mode: int
    permits: int
    capacity: int
    since: int
    asked: int
    metadata: bytes
    lock_delay: int
    why: str
    request: bytes = b""
    believed: bool = False
    told: bool = False
    attempts: frozenset[tuple[int, int]] = frozenset()
    origin: tuple[int, int] | None = None
    count: int = 1
    revocation: tuple[int, int] | None = None
    """The reason and end time of a revocation."""
    revocation_text: str = ""
    last_token: int = 0
    """The last token of a delegated hold's range, otherwise 0."""
    kept: tuple[int, int] | None = None
    """The client that renews the hold by token, and the time until which other clients may rely on it."""
    answer_until: int = 0
    """The time until which other requests wait for the response to a recall."""
    caller: str = ""
    tree: int = 0
    """The arrival number of a tree lock."""
    waited_ms: int = 0
    offer: Mark | None = None
    """The offer that the name had when it was claimed."""
    key_type: int = 0
    last_save: int = 0
    """The sequence number of its latest save of a checkpoint."""

    def has(self, token: int) -> bool:
        return token == self.token or self.token <= token <= self.last_token


@dataclass(slots=True, eq=False)
class Waiter:
    name: Name
    lease: Lease
    seq: int
    asked: int
    until: int
    mode: int
    permits: int
    capacity: int
    metadata: bytes
    lock_delay: int
    steals: bool
    patient: bool
    request: bytes = b""
    believed: bool = False
    caller: str = ""
    tree: int = 0
    wants: str | frozenset[str] | None = None
    """The offer prefix or names that a claim waits for. A claim's ``name`` is not a valid lock name."""

    @property
    def awaited_names(self) -> list[str]:
        """The lock names that the request lists. A claim by prefix has none."""
        return [self.name[1]] if self.wants is None else [] if isinstance(self.wants, str) else sorted(self.wants)


@dataclass(slots=True, eq=False)
class Mark:
    name: Name
    kind: int
    value: int
    until: float
    """The expiry time, which is infinite for a permanent mark."""
    data: bytes = b""


@dataclass(slots=True)
class Ended:
    hold: Hold
    held_ms: int
    wall_ms: int
    reason: int
    text: str
    metadata: bytes


@dataclass(slots=True)
class Diary:
    """A tenant's activity since the group reached level 4."""

    writes: int = 0
    lock_ms: int = 0
    waits: list[int] = field(default_factory=list)
    """The wait time of each grant."""
    ended: list[Ended] = field(default_factory=list)
    erased: int = 0
    """The number of ended holds that only the totals still count, because the tenant was deleted."""
    refusals: list[int] = field(default_factory=list)
    """The status of each rejection."""
    contention: list[tuple[int, str, int | None]] = field(default_factory=list)
    """The (time, name, wait time) of each contended acquire. The wait time is None for a non-blocking acquire."""


@dataclass(slots=True)
class Allotted:
    version: int = 0
    held: int = 0
    waiters: int = 0
    sessions: int = 0
    waiters_per_lock: int = WAITERS_PER_LOCK_MAX
    ttl_ms: int = TTL_MS_MAX
    metadata_bytes: int = METADATA_BYTES_MAX
    hands_over: bool = False


def kibibytes(metadata: bytes) -> int:
    """Return the quota that a hold with this metadata uses."""
    return max(len(range(0, len(metadata), 1024)), 1)
