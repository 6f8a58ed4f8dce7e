"""Batches, group requests, answers and events: the columns that operations travel in (``docs/internals/protocol.md``,
Batches).

A batch is encoded once, by the SDK. Routers wrap it (:class:`Stamped`) and leaders write it to the log as received;
answers travel back as the bytes that apply produced.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Mapping
from typing import Any, Final, TypeVar

import msgspec

from holdfast.protocol.limits import METADATA_BYTES_MAX, TTL_MS_MAX, WAITERS_PER_LOCK_MAX

Struct = msgspec.Struct
DecodeError = msgspec.DecodeError


class Kind(enum.IntEnum):
    """Kinds of operations. Those from ``GET`` up are reads and are never written to the log."""

    REGISTER = 1
    OPEN = 2
    ACQUIRE = 3
    RELEASE = 4
    KEEPALIVE = 5
    CANCEL = 6
    FORCE = 7
    END = 8
    ALLOT = 9
    ANNOUNCE = 10
    RENEW = 11
    CHANGE = 12
    """Meta group: an administrator's change."""
    REPORT = 13
    """Meta group: what another group uses of its quota shares, and what was refused there."""
    SETTLE = 14
    """From level 3 on: a delegated hold is an ordinary one from here on, under this token of its range."""
    RECALL = 15
    """Servers only, from level 3 on: somebody needs to know of a delegated hold."""
    MARK = 16
    """From level 4 on, like the next four: set or raise a mark of a name."""
    WITHDRAW = 17
    """End the offer of a name."""
    UNMARK = 18
    """Remove all marks of a name, whatever relies on them."""
    CLAIM = 19
    """Acquire any one of several names."""
    PROCLAIM = 20
    """Change the metadata of a hold."""
    METER = 21
    """Meta group, from level 4 on: a router's report of what keys did (``holdfast.protocol.usage``)."""
    FINISH = 22
    """From level 5 on: record that the work under a hold is done, and release the hold, in one step."""
    SEAL = 23
    """From level 5 on: give a session's part the incarnation that later operations name."""
    GET = 32
    CHECK = 33
    LIST = 34
    HOLDS = 35
    TICKETS = 36
    SESSIONS = 37
    AUDIT = 38
    """Meta group: a page of the audit log."""
    WAITERS = 39
    """The queue of a name: ``list[WaiterView]``."""
    HISTORY = 40
    """The last holds of a name, newest first: ``list[PastHold]``."""
    CONTENDED = 41
    """The names under a prefix that callers waited for most: ``list[Contention]``."""
    USAGE = 42
    """Servers only, from level 4 on: what the tenant named in ``tokens`` has used."""


FIRST_READ = int(Kind.GET)


class Status(enum.IntEnum):
    """Answer to one operation. From ``UNREGISTERED`` up it is a refusal that changed nothing."""

    OK = 0
    QUEUED = 1
    BUSY = 2
    CHANGED = 3
    NOT_HELD = 4
    LEASE_ENDED = 5
    CANCELLED = 6
    TIMED_OUT = 7
    UNREGISTERED = 16
    STALE = 17
    TOO_FAR = 18
    MOVED = 19
    ALREADY_HELD = 20
    CAPACITY_MISMATCH = 21
    TOO_MANY_WAITERS = 22
    TOO_MANY_HOLDERS = 23
    TOO_MANY_LOCKS = 24
    TOO_MANY_LEASES = 25
    QUOTA_HELD = 26
    QUOTA_WAITERS = 27
    QUOTA_SESSIONS = 28
    INVALID = 29
    AGAIN = 30
    """A read that the group request it came in had no room left for: ask again."""
    QUOTA_TTL = 31
    QUOTA_METADATA = 32


class Mode(enum.IntEnum):
    EXCLUSIVE = 0
    SHARED = 1
    PERMITS = 2
    CACHE = 3
    TREE = 4
    """From level 4 on: exclusive, and it excludes the tree locks above and below. Views show it as ``EXCLUSIVE``."""
    TREE_SHARED = 5


class MarkKind(enum.IntEnum):
    """A mark is a number that a group keeps with a name. It belongs to no client and needs no keepalive."""

    GATE = 0
    """The highest token that has passed. The same token passes again."""
    WINDOW = 1
    """The start of the last window in which a job ran. Only a later one passes."""
    OFFER = 2
    """Claims by prefix may get the name."""


class Reason(enum.IntEnum):
    """Why a hold, a ticket or a lease ended."""

    NONE = 0
    RELEASED = 1
    EXPIRED = 2
    STOLEN = 3
    FORCED = 4
    SESSION_ENDED = 5
    CANCELLED = 6
    TIMED_OUT = 7
    REFUSED = 8

    @classmethod
    def _missing_(cls, value: object) -> Reason | None:
        """A reason that only a newer release knows is no error here."""
        return cls.NONE if isinstance(value, int) else None


class EventKind(enum.IntEnum):
    GRANTED = 1
    """A ticket became a hold: ``seq``, ``lease``, ``name``, ``token``, ``deadline_ms``, ``change``."""
    ENDED = 2
    """A ticket ended without a grant: ``seq``, ``reason``."""
    LOST = 3
    """A hold was or is being taken: ``lease``, ``name``, ``token``, ``reason``, ``change``."""
    RECALL = 4
    """Somebody queues for a cached name: let go of ``token``. Somebody needs to know of a delegated hold: RELEASE it if
    nobody uses it, else SETTLE it."""


SDK_HELD: Final = 1
"""As the token of an ACQUIRE: an object of the client will believe in what it gets, and has to be told before another
ends it. Without effect at level 1. ``SDK_HELD + n``, from level 3 on: likewise, and the hold may be delegated, with
``n`` tokens."""
BELIEVED: Final = SDK_HELD
"""The name of ``SDK_HELD`` in earlier releases."""

LEFT: Final = 2
"""As the lease of a SETTLE: the client lets go of a hold on which somebody relies who takes it over through another
client. That says SETTLE with ``SDK_HELD``."""

BY_HOLDER: Final = 1
"""As the lease of a RELEASE, from level 5 on: the sender has proof that the holder has stopped. The lock is freed at
once, even if it is ``SDK_HELD`` and belongs to another client."""

FOR_OTHER: Final = 2
"""As the lease of a RELEASE, from level 5 on: the sender acts for a third party. A ``SDK_HELD`` hold is revoked, even
if it belongs to the sender."""

GONE: Final = 2**53 - 1
"""Version of the last quota share of a tenant, which was deleted."""


class QuotaShare(Struct, array_like=True, frozen=True, gc=False, forbid_unknown_fields=True):
    """What a tenant may use in one group; only a higher ``version`` counts. A tenant without one may hold nothing.

    ``held``, ``waiters`` and ``sessions`` are the group's share of a total. The rest are limits that every group is
    told alike; beyond the service's own they say nothing.
    """

    tenant: int
    version: int
    held: int
    waiters: int
    sessions: int
    waiters_per_lock: int = WAITERS_PER_LOCK_MAX
    ttl_ms: int = TTL_MS_MAX
    metadata_bytes: int = METADATA_BYTES_MAX


class Options(Struct, array_like=True, gc=False, forbid_unknown_fields=True):
    """What few operations need; kept out of the columns."""

    mode: int = 0
    permits: int = 1
    capacity: int = 1
    metadata: bytes = b""
    lock_delay_ms: int = 0
    reentrant: bool = False
    steal: bool = False
    now: bool = False
    reason: str = ""
    session: bytes = b""
    cursor: str = ""
    limit: int = 0
    quota_share: QuotaShare | None = None
    change: bytes = b""
    """With CHANGE: an encoded :class:`holdfast.protocol.changes.Change`; with REPORT, the encoded report; with
    AUDIT, an encoded :class:`holdfast.protocol.changes.AuditFilter`, or nothing; with an ACQUIRE in a batch of
    ``EACH_CALLER``, its caller."""
    request: bytes = b""
    """With ACQUIRE: 16 bytes, the same for every copy of one request through whatever client; empty for none."""


class OperationBatch(Struct, array_like=True, gc=False, forbid_unknown_fields=True):
    """Operations of one client for one group. All columns have one length, at most ``OPERATIONS_PER_BATCH_MAX``."""

    client: int
    watermark: int
    """The acknowledged watermark: the lowest number that has no answer yet."""
    kinds: bytes
    seqs: list[int]
    names: list[str]
    leases: list[int]
    tokens: list[int]
    ttls: list[int]
    waits: list[int]
    options: dict[int, Options]


class Stamped(Struct, array_like=True, gc=False, forbid_unknown_fields=True):
    """A batch as it leaves a router: whose it is, and the slot of each operation (two bytes each, little endian)."""

    tenant: int
    slots: bytes
    batch: OperationBatch


class Attributed(Stamped, array_like=True, gc=False, forbid_unknown_fields=True):
    """From level 4 on a router adds who sent the batch: the id of the API key, a space and the address."""

    caller: str = ""


EACH_CALLER: Final = "*"
"""As the caller of a router's own batch: each acquire names its caller in ``Options.change``."""


class StampedRaw(Struct, array_like=True, gc=False):
    """:class:`Stamped` with the batch's bytes as received."""

    tenant: int
    slots: bytes
    batch: msgspec.Raw


class Answers(Struct, array_like=True, gc=False):
    """Answers to one batch, position by position.

    ``tokens`` holds the token of a grant (0 otherwise); ``deadlines`` the lease's deadline in milliseconds after the
    reading of the entry that carried the operation (0 when there is none); ``details`` what few answers need.
    """

    statuses: bytes
    tokens: list[int]
    deadlines: list[int]
    details: dict[int, Any]


class Event(Struct, array_like=True, gc=False):
    """Something that happened to a client otherwise than in answer to its operation. May be lost.

    The tenant is there for whoever passes it on: nobody hears of another tenant's clients by claiming their numbers.
    """

    tenant: int
    client: int
    kind: int
    seq: int
    lease: int
    name: str
    token: int
    deadline_ms: int
    change: int
    reason: int
    text: str = ""


class HolderView(Struct, array_like=True, gc=False):
    """One hold as an inspector sees it. Ages and remaining times are milliseconds of the group clock."""

    token: int
    mode: int
    permits: int
    client: int
    lease: int
    session: bytes
    metadata: bytes
    held_ms: int
    remaining_ms: int
    why: str
    """How it was acquired: ``free``, ``queued``, ``stolen``, ``reentrant``."""
    leaving: int = 0
    """:class:`Reason` when it is being taken away, else 0."""
    count: int = 1
    delegated: bool = False
    """The group does not know who uses it, or whether anybody does: it may be under any token from this one on."""
    caller: str = ""
    """As in :class:`Attributed`; empty when it is not known."""
    tree: bool = False


class WaiterView(Struct, array_like=True, gc=False):
    mode: int
    permits: int
    client: int
    session: bytes
    metadata: bytes
    waited_ms: int
    caller: str
    tree: bool


class MarkView(Struct, array_like=True, gc=False):
    kind: int
    value: int
    remaining_ms: int
    """0: it is kept for ever."""


class PastHold(Struct, array_like=True, gc=False):
    """A hold that has ended."""

    token: int
    mode: int
    client: int
    caller: str
    waited_ms: int
    held_ms: int
    ago_ms: int
    """Since its end."""
    reason: int
    text: str
    delegated: bool
    """An agent had it, and may have granted it to many processes."""


class LockView(Struct, array_like=True, gc=False):
    """Detail of GET; also of each row of LIST."""

    name: str
    capacity: int
    waiters: int
    holders: list[HolderView]
    closed_ms: int = 0
    """Remaining lock delay."""
    held: int = 0
    """Number of holders, of whom ``holders`` are the first ``HOLDERS_SHOWN_MAX``."""
    marks: tuple[MarkView, ...] = ()


class Contention(Struct, array_like=True, gc=False):
    """A name as it is now, and what the sample of the last minute has of it."""

    lock: LockView
    waits: int
    """Acquires that have waited, or still do."""
    waited_ms: int
    """Of all of them together."""
    busy: int
    """Tries that failed."""


DURATION_BUCKETS: Final = 28


class Totals(Struct, array_like=True, gc=False):
    """What a tenant has done in a group since level 4. The figures are replicated and never fall."""

    writes: int
    """Operations that were applied, each counted once."""
    grants: int
    lock_ms: int
    """The time of all holds together, those that still last included."""
    waits: list[int]
    """Grants by their wait. Bucket ``n`` counts whole milliseconds below ``2**n``; the last one has all the rest."""
    waited_ms: int
    holds: list[int]
    """Ended holds by their length, likewise."""
    held_ms: int
    ends: list[int]
    """Ended holds by :class:`Reason`."""
    refusals: list[int]
    """By the quotas ``held``, ``waiters``, ``sessions``, ``waiters_per_lock``, ``ttl_ms`` and ``metadata_bytes``."""


class LockPage(Struct, array_like=True, gc=False):
    """Detail of LIST: the group's rows under the prefix, by name; ``cursor`` is empty on the last page."""

    locks: list[LockView]
    cursor: str


class HeldRow(Struct, array_like=True, gc=False):
    name: str
    token: int
    seq: int
    """The acquire that got it."""
    deadline_ms: int
    """Milliseconds after the reading of that acquire's entry."""
    leaving: int
    last_token: int = 0
    """Of a delegated hold: the last of its tokens, of which ``token`` is the first; else 0."""
    recalled: bool = False
    """Whether the group waits for the RELEASE or SETTLE of a delegated hold, and does not extend it until then."""


class TicketRow(Struct, array_like=True, gc=False):
    """State of one acquire: waiting (``status`` QUEUED), granted (OK, token, deadline) or ended (its reason)."""

    seq: int
    status: int
    token: int
    deadline_ms: int
    reason: int
    name: str
    lease: int
    recalled: bool = False
    """As in :class:`HeldRow`."""


class HoldsView(Struct, array_like=True, gc=False):
    """Detail of HOLDS: everything of one lease, with its change number. ``ended`` is a :class:`Reason` or 0."""

    change: int
    ended: int
    held: list[HeldRow]
    waiting: list[int]
    lost: list[tuple[str, int, int]]
    """(name, token, reason) of what the lease lost within the last 60 s."""
    text: str = ""
    opened_by: tuple[int, int] | None = None
    """(client, lease): a session's id can be used again after its end, these cannot. Older nodes do not say them."""
    forgotten: int | None = None
    """The change number of the latest loss that ``lost`` no longer lists, or 0. Groups below level 5 do not know it."""


WITHOUT_ROWS: Final = 1
"""As the token of HOLDS by a session's id: leave ``held``, ``waiting`` and ``lost`` empty."""


class SessionView(Struct, array_like=True, gc=False):
    session: bytes
    client: int
    lease: int
    ttl_ms: int
    remaining_ms: int
    held: int
    waiting: int
    metadata: bytes


class SessionPage(Struct, array_like=True, gc=False):
    sessions: list[SessionView]
    cursor: str


encoder = msgspec.msgpack.Encoder()
encode = encoder.encode

DROPPED = encode(None)
"""In the place of answers to a batch that was not carried out: nobody waited for them any more when its turn came."""

T = TypeVar("T")


UNREADABLE: Final = (DecodeError, UnicodeDecodeError, RecursionError)
"""What decoders raise on bytes that do not fit. The last two are for text that is no UTF-8, and for what is skipped
unread but nested deeper than the stack. Batches forbid unknown fields, so that nothing of theirs is skipped: whether a
nesting fits the stack may differ from replica to replica."""


def decoder(kind: type[T]) -> Callable[[bytes], T]:
    """Callers catch :data:`UNREADABLE`; a function around each decoder that made one error of them would cost every
    message several calls."""
    return msgspec.msgpack.Decoder(kind).decode


decode_batch = decoder(OperationBatch)
decode_group_request = decoder(list[Stamped])
decode_attributed = decoder(list[Attributed])
decode_answers = decoder(Answers)
decode_answer_list = decoder(list[Answers])
decode_raw_list = decoder(list[msgspec.Raw])
decode_events = decoder(list[Event])


# What is never refused for load: what holders need to keep, learn of, or let go of what they have. One rule for all who
# ask it: SDKs, which send such operations apart from what was refused, and in routers the rate limiter and the queues.

PRIORITY: Final = bytes(
    [
        Kind.RELEASE, Kind.SETTLE, Kind.RENEW, Kind.KEEPALIVE, Kind.CANCEL, Kind.END, Kind.WITHDRAW, Kind.FINISH,
        Kind.HOLDS, Kind.TICKETS,
    ]
)  # fmt: skip
"""Kinds of operations that have priority: all but an END that says a session's id, for that is another's; from a router
that has seen by what stands for the session that it is its caller's own (``vouched``), all."""


REFUSABLE: Final = 1
"""As the lease of a WITHDRAW without a token: its client treats it as an ordinary operation, so a router may refuse the
batch. SDK 0.4.0 does not set it, and would not send the keepalives of a refused batch apart. Groups ignore it."""


def is_priority(kind: int, options: Options | None, *, token: int | None = None, vouched: bool = False) -> bool:
    """Return whether one operation has priority. A withdrawal with the token 0 has none: no holder needs it."""
    if token == 0 and kind == Kind.WITHDRAW:
        return False
    return kind in PRIORITY and (vouched or not (kind == Kind.END and options is not None and options.session))


def all_priority(kinds: bytes, options: Mapping[int, Options], *, vouched: bool = False) -> bool:
    """Whether a batch has nothing but priority operations. ``options`` by position, as they came: unchecked."""
    if kinds.translate(None, PRIORITY):
        return False
    return (
        vouched
        or not options
        or not any(0 <= at < len(kinds) and not is_priority(kinds[at], given) for at, given in options.items())
    )
