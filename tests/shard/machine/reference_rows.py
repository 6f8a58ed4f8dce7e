"""Rows of the naive reference: what the contract speaks of, and nothing to find it by
(``docs/reference/glossary.md``)."""

from __future__ import annotations

from dataclasses import dataclass, field

from holdfast.protocol.limits import METADATA_BYTES_MAX, TTL_MS_MAX, WAITERS_PER_LOCK_MAX

Name = tuple[int, str]
"""(tenant, name): what a lock is known by."""


@dataclass(slots=True, eq=False)
class Client:
    number: int
    tenant: int
    seen: int
    watermark: int = 1
    answers: dict[int, tuple[int, int, int, object]] = field(default_factory=dict)
    ended: list[tuple[int, int, int, str]] = field(default_factory=list)
    """(when, lease or ticket, reason, text)."""

    @property
    def known_as(self) -> tuple[int, int]:
        return (self.tenant, self.number)


@dataclass(slots=True, eq=False)
class Lease:
    client: Client
    number: int
    deadline: int
    session: bytes = b""
    ttl: int = 0
    metadata: bytes = b""
    change: int = 0
    dead: int = 0
    revoked: int = 0
    text: str = ""
    lost: list[tuple[int, str, int, int]] = field(default_factory=list)
    """(change number, at level 1 when; name, token, reason)."""
    forgotten: int = 0
    incarnation: bytes = b""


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
    origin: tuple[int, int] | None = None
    count: int = 1
    revocation: tuple[int, int] | None = None
    """(reason, until)."""
    revocation_text: str = ""
    last_token: int = 0
    """Of a delegated hold, else 0."""
    kept: tuple[int, int] | None = None
    """(client that keeps it alive by its token, until when others may rely on it)."""
    answer_until: int = 0
    """Once it is recalled: until when others wait for what its client says."""
    caller: str = ""
    tree: int = 0
    """Of a tree lock: its turn."""
    waited_ms: int = 0
    offer: Mark | None = None
    """The offer that its name had when it was claimed."""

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
    """Of a claim: a prefix of offers, or names. Its ``name`` is one that no lock can have."""


@dataclass(slots=True, eq=False)
class Mark:
    name: Name
    kind: int
    value: int
    until: float
    """Infinite if it is kept for ever."""


@dataclass(slots=True)
class Ended:
    hold: Hold
    held_ms: int
    wall_ms: int
    reason: int
    text: str


@dataclass(slots=True)
class Diary:
    """All that a tenant has done since level 4."""

    writes: int = 0
    lock_ms: int = 0
    waits: list[int] = field(default_factory=list)
    """Of each grant."""
    ended: list[Ended] = field(default_factory=list)
    refusals: list[int] = field(default_factory=list)
    """Their statuses."""
    contention: list[tuple[int, str, int | None]] = field(default_factory=list)
    """(when, name, wait); None for a try."""


@dataclass(slots=True)
class Allotted:
    version: int = 0
    held: int = 0
    waiters: int = 0
    sessions: int = 0
    waiters_per_lock: int = WAITERS_PER_LOCK_MAX
    ttl_ms: int = TTL_MS_MAX
    metadata_bytes: int = METADATA_BYTES_MAX
