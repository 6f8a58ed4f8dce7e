"""The abstract steps of a trace, which ``lockstep`` turns into operations."""

from __future__ import annotations

from dataclasses import dataclass

from holdfast_common.protocol.frames import Kind, Options, QuotaShare
from holdfast_common.protocol.levels import NEWEST
from holdfast_common.protocol.limits import METADATA_BYTES_MAX, TTL_MS_MAX, WAITERS_PER_LOCK_MAX

PATHS = ("{t}", "{t}/a", "{t}/a/x", "{t}/a/y:1", "{t}/ab", "q/1", "q/2424", "{t}/a/..")
PREFIXES = ("{t}/", "{t}/a/", "{t}/a/y:", "q/")
NAMES = ("a", "b5239", "{a}c", "\x07", "elsewhere", "", *PATHS, *PREFIXES)
"""The lock names in traces. The fourth is invalid, the fifth belongs to another group, and the sixth has no slot.
The first two share a slot, and so do the two under ``q/``."""
SESSIONS = (b"s" * 16, b"t" * 16, b"u" * 16, b"short")
TENANTS = (1, 1, 1, 2)
"""The tenants of the clients with which a trace starts."""
WIDE = (WAITERS_PER_LOCK_MAX, TTL_MS_MAX, METADATA_BYTES_MAX)
"""The highest values that the per-request limits of a quota share can have."""


@dataclass(frozen=True, slots=True)
class Do:
    """One operation. ``back`` selects an earlier token of the name, lease of the client or seq, counting backwards."""

    kind: Kind
    who: int = 0
    name: int = 0
    lease: int = 0
    """The client's session to use, or 0 for a plain lease. For MARK it is the kind of mark, and ``back`` is the
    value, except for a checkpoint. For UNMARK, ``CHECKPOINT`` selects that mark. For OPEN it is the limit on uncounted
    parts, or 0 for a part that counts."""
    back: int = 0
    ttl: int = 1000
    wait: int = 0
    options: Options | None = None
    unanswered: int = 0
    """The number of earlier operations for which the client has not received a response."""
    late: bool = False
    """Whether the operation stays in flight until an :class:`Again` step delivers it."""
    closes: bool = True
    """Whether this is the last operation of its entry."""


@dataclass(frozen=True, slots=True)
class Pass:
    """Advance the time. With ``noticed``, also apply an entry that carries the new time."""

    ms: int
    noticed: bool = True


@dataclass(frozen=True, slots=True)
class Again:
    """Deliver an earlier batch, either again or for the first time."""

    back: int


@dataclass(frozen=True, slots=True)
class Elect:
    """Elect a new leader. With ``straggler``, an entry built by the old leader is logged in the new term."""

    straggler: bool = False


@dataclass(frozen=True, slots=True)
class Rise:
    """Upgrade the group to a higher level."""

    level: int = NEWEST


@dataclass(frozen=True, slots=True)
class Allot:
    tenant: int
    held: int
    waiters: int
    sessions: int
    newer: bool = True
    limits: tuple[int, int, int] = WIDE
    """The limits on waiters per lock, TTL and metadata bytes."""
    hands_over: bool = False


@dataclass(frozen=True, slots=True)
class Delete:
    """Notify the group that a tenant has been deleted."""

    tenant: int


@dataclass(frozen=True, slots=True)
class Pause:
    """Begin each entry from now on with a PAUSE for these tenants."""

    tenants: tuple[int, ...] = ()
    restricted: tuple[int, ...] = ()


@dataclass(frozen=True, slots=True)
class Join:
    tenant: int


@dataclass(frozen=True, slots=True)
class Look:
    kind: Kind
    who: int = 0
    name: int = 0
    back: int = 0
    limit: int = 0


@dataclass(frozen=True, slots=True)
class Swap:
    """Replace the machine with one restored from its snapshot."""


@dataclass(frozen=True, slots=True)
class Export:
    """Start a snapshot, and take ``pace`` chunks of it after each later entry."""

    pace: int = 1


@dataclass(frozen=True, slots=True)
class Stray:
    """A batch with one operation for ``tenant`` that its client did not send. It uses another client's number or
    none."""

    kind: Kind
    tenant: int
    who: int | None = None
    quota_share: QuotaShare | None = None


@dataclass(frozen=True, slots=True)
class Move:
    """A step of a move: ``pause``, ``export``, ``import`` or ``end``.

    The import of whole slots brings back the oldest export. A splitting one brings back all that has left.
    """

    action: str
    names: tuple[int, ...] = ()
    """The names whose slots the step has, for each tenant. For a splitting import, those that stay in the other
    group."""
    amount: int = 0
    """The length of a pause. For an import, the number of tokens and milliseconds by which the other group is ahead."""
    end_old_claims: bool = False
    closes: bool = True
    splits: bool = False
    """Whether busy names stay behind, if the group has the level for that."""


Step = Do | Pass | Again | Elect | Rise | Allot | Delete | Join | Look | Swap | Export | Stray | Move | Pause
