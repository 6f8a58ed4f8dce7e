"""What administrators ask of a router, and what they are answered: maps with names, which read as JSON too.

``tenant`` is a tenant's id; empty means that of the caller's own key. Times are Unix milliseconds.
Requests that the meta group's log keeps as they are stand in ``changes``.
"""

from __future__ import annotations

from typing import Annotated, Any

import msgspec
from msgspec import Meta, Struct

from .changes import DeleteTenant, ResumeTenant, RevokeKey, SuspendTenant
from .frames import decoder
from .limits import TOKEN_MAX
from .tenants import DEFAULT_PLAN, ApiKey, KeyRole, Tenant

Whole = Annotated[int, Meta(ge=0, le=TOKEN_MAX)]
"""What may travel; what it may be is decided where it is used."""


class CreateTenant(Struct, frozen=True, tag="tenant.create", forbid_unknown_fields=True):
    """Answered with :class:`TenantMade`. Quotas that are not named are the plan's."""

    id: str
    display: str = ""
    plan: str = DEFAULT_PLAN
    weight: Whole | None = None
    quotas: dict[str, Whole] = {}


class ListTenants(Struct, frozen=True, tag="tenant.list", forbid_unknown_fields=True):
    """Answered with :class:`TenantPage`, by id; ``cursor`` is that of the page before."""

    cursor: str = ""
    limit: Whole = 100


class ShowTenant(Struct, frozen=True, tag="tenant.show", forbid_unknown_fields=True):
    """Answered with :class:`TenantInfo`."""

    tenant: str = ""


class SetTenant(Struct, frozen=True, tag="tenant.set", forbid_unknown_fields=True):
    """What is not named stays; another plan brings its weight and quotas, but for those named here. Answered with
    :class:`TenantInfo`.

    ``version`` is that of the tenant as it was looked at: should it have changed since, nothing is done (CONFLICT).
    """

    tenant: str
    display: str | None = None
    plan: str | None = None
    weight: Whole | None = None
    quotas: dict[str, Whole] = {}
    version: Whole = 0


class CreateKey(Struct, frozen=True, tag="key.create", forbid_unknown_fields=True):
    """Answered with :class:`KeyMade`: the only time that the key is shown."""

    tenant: str = ""
    name: str = ""
    role: KeyRole = KeyRole.LOCKS
    prefix: str = ""


class RotateKey(Struct, frozen=True, tag="key.rotate", forbid_unknown_fields=True):
    """Another key in the place of this one, which ends at once. Answered with :class:`KeyMade`."""

    key: str


class ListLocks(Struct, frozen=True, tag="lock.list", forbid_unknown_fields=True):
    """Answered with :class:`LockList`."""

    tenant: str = ""
    prefix: str = ""
    cursor: str = ""
    limit: Whole = 100


class ShowLock(Struct, frozen=True, tag="lock.show", forbid_unknown_fields=True):
    """Answered with :class:`LockDetail`."""

    name: str
    tenant: str = ""


class BreakLock(Struct, frozen=True, tag="lock.break", forbid_unknown_fields=True):
    """Take it from its holder; ``token`` 0 means whoever holds it. Answered with :class:`Done`."""

    name: str
    tenant: str = ""
    token: Whole = 0
    reason: str = ""
    now: bool = False
    """Do not wait until the holder has let go: only tokens protect then."""


class ListSessions(Struct, frozen=True, tag="session.list", forbid_unknown_fields=True):
    """Answered with :class:`SessionList`."""

    tenant: str = ""
    cursor: str = ""
    limit: Whole = 100


class UpgradeCluster(Struct, frozen=True, tag="cluster.upgrade", forbid_unknown_fields=True):
    """Raise the cluster to the newest level that all its servers know; no older release takes part from then on. The
    operator's to ask. Answered with :class:`ClusterLevel`."""


class EndSession(Struct, frozen=True, tag="session.end", forbid_unknown_fields=True):
    """All its locks are released as they would be at its end. Answered with :class:`Done`."""

    session: str
    """32 hexadecimal digits."""
    tenant: str = ""
    reason: str = ""


class ListAudit(Struct, frozen=True, tag="audit.list", forbid_unknown_fields=True):
    """Newest first. Answered with :class:`AuditList`; the next page is asked with its ``cursor``. What is empty or 0
    does not matter; a text has at most 1,024 characters."""

    cursor: Whole = 0
    limit: Whole = 100
    tenant: Annotated[
        str,
        Meta(
            description="Whom it is about, or with whose keys it was done; also one that was deleted. Empty means all "
            "for the operator.",
            examples=["shop"],
        ),
    ] = ""
    action: Annotated[
        str, Meta(description="As it stands there, or what is before its dot.", examples=["key.revoke", "lock"])
    ] = ""
    target: Annotated[
        str, Meta(description="A lock, a session, the id of a tenant or key.", examples=["orders/7", "shop"])
    ] = ""
    key: Annotated[str, Meta(description="Id of the key with which it was done.", examples=["abcdefghijkl"])] = ""
    since_ms: Annotated[Whole, Meta(description="From then on.", examples=[1_790_000_000_000])] = 0
    until_ms: Annotated[Whole, Meta(description="Before then.", examples=[1_790_086_400_000])] = 0


class ListUsage(Struct, frozen=True, tag="usage.list", forbid_unknown_fields=True):
    """Answered with :class:`UsageList`, by id. For the operator, an empty ``tenant`` means all."""

    tenant: str = ""
    cursor: str = ""
    limit: Whole = 100


class ListKeyUsage(Struct, frozen=True, tag="key.usage", forbid_unknown_fields=True):
    """Of the caller's own key and of those that it manages. Answered with :class:`KeyUsageList`."""

    tenant: str = ""


class ShowHistory(Struct, frozen=True, tag="lock.history", forbid_unknown_fields=True):
    """Answered with :class:`LockHistory`; ``limit`` counts the holds that have ended."""

    name: str
    tenant: str = ""
    limit: Whole = 20


class ListContended(Struct, frozen=True, tag="lock.contended", forbid_unknown_fields=True):
    """The names that callers waited for most in the last minute. Answered with :class:`ContendedList`."""

    tenant: str = ""
    prefix: str = ""
    limit: Whole = 20


class UnmarkLock(Struct, frozen=True, tag="lock.unmark", forbid_unknown_fields=True):
    """Remove the gate, window and offer marks of a name. Answered with :class:`Done`."""

    name: str
    tenant: str = ""
    reason: str = ""


AdminRequest = (
    CreateTenant
    | ListTenants
    | ShowTenant
    | SetTenant
    | SuspendTenant
    | ResumeTenant
    | DeleteTenant
    | CreateKey
    | RotateKey
    | RevokeKey
    | ListLocks
    | ShowLock
    | BreakLock
    | ListSessions
    | EndSession
    | UpgradeCluster
    | ListAudit
    | ListUsage
    | ListKeyUsage
    | ShowHistory
    | ListContended
    | UnmarkLock
)

LOOKS = (
    ListTenants,
    ShowTenant,
    ListLocks,
    ShowLock,
    ListSessions,
    ListAudit,
    ListUsage,
    ListKeyUsage,
    ShowHistory,
    ListContended,
)
"""Those that change nothing."""


class KeyInfo(Struct, frozen=True):
    id: str
    name: str
    role: str
    prefix: str
    created_ms: int


class TenantInfo(Struct, frozen=True):
    id: str
    number: int
    display: str
    state: str
    plan: str
    weight: int
    quotas: dict[str, int]
    keys: list[KeyInfo]
    created_ms: int
    changed_ms: int
    version: int


class TenantPage(Struct, frozen=True):
    tenants: list[TenantInfo]
    cursor: str
    """Empty on the last page, as everywhere."""


class TenantMade(Struct, frozen=True):
    tenant: TenantInfo
    api_key: str
    """Its first, with role admin; shown only here."""


class KeyMade(Struct, frozen=True):
    key: KeyInfo
    api_key: str


class Done(Struct, frozen=True):
    target: str


class HolderDetail(Struct, frozen=True):
    token: int
    mode: str
    permits: int
    session: str
    metadata: str
    held_ms: int
    remaining_ms: int
    leaving: str
    why: str = ""
    """How it was acquired: free, queued or stolen."""
    count: int = 1
    """How many times its session holds it."""
    delegated: bool = False
    """An agent has it that has not said who uses it, or whether anybody does."""
    tree: bool = False
    client: int = 0
    """Its number in the lock's group."""
    key: str = ""
    """Id of the API key that acquired it. Empty below level 4, like the address."""
    key_name: str = ""
    """Empty once the key is revoked."""
    address: str = ""


class MarkDetail(Struct, frozen=True):
    kind: str
    """gate, window or offer."""
    value: int
    remaining_ms: int
    """0: it is kept for ever."""


class LockDetail(Struct, frozen=True):
    name: str
    capacity: int
    waiters: int
    holder_count: int
    holders: list[HolderDetail]
    closed_ms: int
    marks: list[MarkDetail] = []


class WaiterDetail(Struct, frozen=True):
    mode: str
    permits: int
    session: str
    metadata: str
    waited_ms: int
    tree: bool
    client: int
    key: str
    key_name: str
    address: str


class PastHoldDetail(Struct, frozen=True):
    token: int
    mode: str
    waited_ms: int
    held_ms: int
    ago_ms: int
    """Since its end."""
    reason: str
    """Why it ended: released, expired, stolen, forced, session_ended, ..."""
    text: str
    """What whoever ended it said."""
    delegated: bool
    """An agent had it, and may have granted it to many processes."""
    client: int
    key: str
    key_name: str
    address: str


class LockHistory(Struct, frozen=True):
    tenant: str
    at_ms: int
    """When it was read, by the router's clock."""
    lock: LockDetail
    waiters: list[WaiterDetail]
    """The first 256, in the order of the queue."""
    past: list[PastHoldDetail]
    """Newest first."""


class ContendedLock(Struct, frozen=True):
    lock: LockDetail
    """With its first few holders."""
    waits: int
    """Acquires that have waited, or still do."""
    waited_ms: int
    """Of all of them together."""
    busy: int
    """Tries that failed."""


class ContendedList(Struct, frozen=True):
    tenant: str
    locks: list[ContendedLock]
    missing_groups: list[int]
    """They did not answer: their names are missing."""


class LockList(Struct, frozen=True):
    locks: list[LockDetail]
    cursor: str


class SessionDetail(Struct, frozen=True):
    """Of one group: a session has a part in each group in which it was used."""

    session: str
    group: int
    ttl_ms: int
    remaining_ms: int
    held: int
    waiting: int
    metadata: str


class SessionList(Struct, frozen=True):
    sessions: list[SessionDetail]
    cursor: str


class AuditList(Struct, frozen=True):
    records: list[dict[str, Any]]
    cursor: int
    """0 on the last page; a page before may have fewer records than its limit, or none."""


class ClusterLevel(Struct, frozen=True):
    level: int
    """At which every group is now."""
    before: int
    """At which the last of them was."""


class QuotaUse(Struct, frozen=True):
    used: int
    limit: int


class Percentiles(Struct, frozen=True):
    """Upper bounds of a histogram's buckets; 0 without a sample."""

    count: int
    p50_ms: float
    p99_ms: float


class TenantUsage(Struct, frozen=True):
    """Since the tenant's creation or the upgrade to level 4. Counts never fall: bill the difference of two."""

    tenant: str
    number: int
    """Differs when an id is used again after a deletion."""
    lock_ms: int
    """The time of all holds together, those that still last included."""
    grants: int
    writes: int
    reads: int
    quotas: dict[str, QuotaUse]
    """Now: held, waiters, sessions and rate."""
    refusals: dict[str, int]
    """By quota, and ``overloaded`` and ``forbidden``."""
    ended: dict[str, int]
    """Holds, by the reason."""
    wait: Percentiles
    hold: Percentiles
    handover: Percentiles
    """Of the nodes that answer, since their start."""


class UsageList(Struct, frozen=True):
    tenants: list[TenantUsage]
    cursor: str


class AddressUse(Struct, frozen=True):
    address: str
    last_used_ms: int


class KeyUsage(Struct, frozen=True):
    key: str
    revoked: bool
    last_used_ms: int
    """0: never."""
    reads: int
    writes: int
    """Operations that routers admitted, like ``reads``."""
    administration: int
    refused: int
    """Requests that routers refused by a quota, for load or for lack of rights."""
    addresses: list[AddressUse]
    """The last ones, newest first."""


class KeyUsageList(Struct, frozen=True):
    keys: list[KeyUsage]


AdminResult = (
    TenantInfo
    | TenantPage
    | TenantMade
    | KeyMade
    | Done
    | LockDetail
    | LockList
    | SessionList
    | AuditList
    | ClusterLevel
    | UsageList
    | KeyUsageList
    | LockHistory
    | ContendedList
)


class AdminCall(Struct, frozen=True):
    """Body of ADMIN from its asker. ``id``: 16 bytes, its own for each thing to be done; the same when asked again."""

    id: bytes
    request: AdminRequest


decode_call = decoder(AdminCall)


def decode_result(body: bytes, kind: type[Any]) -> Any:
    """The answer to a request. Raises as decoders do."""
    return msgspec.msgpack.decode(body, type=kind)


def info_of(tenant: Tenant) -> TenantInfo:
    return TenantInfo(
        tenant.id, tenant.number, tenant.display, str(tenant.state), tenant.plan, tenant.weight,
        msgspec.structs.asdict(tenant.quotas), [key_info(key) for key in tenant.keys], tenant.created_ms,
        tenant.changed_ms, tenant.version,
    )  # fmt: skip


def key_info(key: ApiKey) -> KeyInfo:
    return KeyInfo(key.id, key.name, str(key.role), key.prefix, key.created_ms)
