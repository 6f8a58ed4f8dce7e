"""The messages of the stream protocol. Each has a header (see ``stream``) and a msgpack body of a type defined here.

The structs are sent by position, also between releases. Only append fields, each with a default. Those with a comment
that says so are also stored.
"""

from __future__ import annotations

import enum
import struct
from collections import Counter
from collections.abc import Callable, Iterable
from functools import lru_cache
from typing import Annotated, Final

import msgspec

from holdfast_common.protocol.errors import Code, HoldfastError, Throttled, error_from_code
from holdfast_common.protocol.frames import LockView, decoder, encode
from holdfast_common.protocol.key_expiry import KeyExpiry
from holdfast_common.protocol.limits import GROUP_POOLS_MAX
from holdfast_common.protocol.redact import redacted_repr, safe_message
from holdfast_common.protocol.tenants import DEFAULT_POOL, DEFAULT_POOL_NAME, Tenant

Struct = msgspec.Struct


# The numbers are sent between releases. Never change or reuse one; a new member gets a new number.
class Msg(enum.IntEnum):
    """The kinds of messages, with the direction and body of each."""

    HELLO = 1
    """The first message of a client: :class:`Hello`."""
    WELCOME = 2
    """The response to an accepted HELLO: :class:`Welcome`."""
    REFUSED = 3
    """The rejection of a request (with its id) or of the connection (id 0): :class:`Refusal`."""
    OPS = 4
    """SDK to router: :class:`Request` with a batch. Router to node: :class:`GroupRequestBody`."""
    READ = 5
    """A batch of reads only, with the same bodies as OPS."""
    ANSWERS = 6
    """Router to SDK: ``Answers``. Node to router: ``list[Answers | None]``, with one item per batch of the group
    request. None means that the batch was skipped because its deadline had passed."""
    EVENTS = 7
    """A ``list[Event]`` from the group in the header."""
    TABLE = 8
    """Router to SDK, pushed for every new version: :class:`SlotTable`."""
    ROLES = 9
    """Node to router and router to SDK, at every change: ``list[GroupRole]``."""
    META = 10
    """Node to router, once after WELCOME: :class:`MetaRecord`."""
    STATUS = 11
    """A request (empty body) or response (a msgpack map) for the status of a process. A router may send a node a list
    of tenant numbers, and each shard group in the response then includes those tenants' ``usage``."""
    PING = 12
    PONG = 13
    """The response to PING. A router sends an SDK the ``list[int]`` of the groups that it cannot serve.
    A node sends another node its clocks' times, which this package does not interpret."""
    PEER = 14
    """Node to node: a bundle of Raft messages, which this package does not interpret."""
    TENANTS = 15
    """Node to router: a :class:`MetaDelta` from the version last sent on this connection."""
    BEAT = 16
    """The meta group's leader to routers, every second: :class:`MetaHeartbeat`."""
    ADMIN = 17
    """SDK to router: ``protocol.admin.requests.AdminCall``. The response has the request's result."""
    USE = 20
    """Node to balancer: a group's use of its quota shares, which this package does not interpret."""
    WATCH = 18
    """SDK to router and router to a group's leader: :class:`WatchRequest`; the request id names the watch."""
    WATCHED = 19
    """The updates of a watch, sent with the watch's request id whenever something changes: :class:`WatchUpdate`."""
    REQUIRE = 21
    """Router to node: the level that every server in the cluster must support from now on.

    The response is also a REQUIRE. Its body is None once the node has stored the level on disk, or a :class:`Refusal`.
    """
    RISE = 22
    """Router to a group's leader: the level to raise the group to.

    The response has the same form as for REQUIRE, and is sent once the new level has been applied.
    """
    TIMES = 23
    """Leader to router, before ANSWERS to a traced group request: ``protocol.tracing.LeaderTimes``."""
    TENANT_IDS = 24
    """Balancer to node: ``dict[int, str]``, the ids of all tenants by number, for metrics."""
    ROUTERS = 25
    """Router to node: its own ``protocol.relay.RouterRecord``. Node to router: a list of all of them."""
    RELAY = 26
    """Router to node, and that node to other routers: :class:`holdfast_common.protocol.relay.Relayed`."""
    REJECTED = 27
    """SDK to router, if its WELCOME has ``counts_refusals``: the number of operations that the client has rejected
    itself, by cause. There is no response."""
    SURVEY = 28
    """Controller to node, with an empty body. The response is a SURVEY with the node's report,
    which this package does not interpret."""
    STEPS = 29
    """Controller to node: the steps that it has chosen, which this package does not interpret."""
    WAITS = 30
    """SDK to router, if its WELCOME has ``finds_deadlocks``: :class:`holdfast_common.protocol.deadlocks.WaitReport`."""
    DEADLOCK = 31
    """Router to an SDK that has sent WAITS: :class:`holdfast_common.protocol.deadlocks.DeadlockNotice`."""
    BACKUP = 32
    """Router to node: a request for a snapshot. The response is also a BACKUP
    (``holdfast_common.protocol.admin.backup``)."""
    JOIN = 33
    """Newcomer to any node, and that node to the meta group's leader, instead of HELLO. The response is also a JOIN.
    This package interprets neither."""
    MOVE = 39
    """Controller to a shard group's leader: a step of a move of slots, or a request for its status. The response is
    also a MOVE. This package interprets neither."""
    MEMBERS = 40
    """Node to node and node to router, at every change: :class:`holdfast_common.servers.address_book.Addresses`."""
    WRITES = 41
    """Node to node: ``dict[str, int]``, the last synced write number of each identity."""
    TO_NODE = 42
    """Router to node, and that node to another: a segment of a tunnel."""
    TO_ROUTER = 43
    """A segment of a tunnel in the opposite direction."""
    ELIGIBILITY = 44
    """Node to node: the routers that reach the sender, and the groups that it may lead."""
    ASK = 45
    """``holdfast init`` to a node, instead of HELLO. The response is also an ASK. This package interprets neither."""
    FOUND = 46
    """``holdfast init`` to an empty node, after ASK: a formation or a piece of a snapshot. The response is an empty
    FOUND."""
    CREDENTIALS = 47
    """Router to any node, instead of HELLO: a join token. The response is also a CREDENTIALS, with the cluster's id and
    secret (``holdfast_common.servers.credentials``)."""
    FALLBACK = 48
    """Agent to SDK, before a tunnel's WELCOME, if the agent prefers other routers. The header's group counts them."""
    HISTORY = 49
    """Router to node: a request of ``protocol.history``. The response
    is also a HISTORY. With id 0, a stopping node sends a report to the router that last took its reports."""
    PAUSED = 50
    """Node to node: ``list[int]``, the tenants for whose growth the sender has no memory."""
    REBALANCE = 51
    """Router to an SDK whose HELLO has ``rebalances``, with an empty body: another router has started or returned."""
    BUSY = 52
    """Node to router, with an empty body: the node is short of CPU time."""


# The values are sent between releases. Never change one.
class Role(enum.StrEnum):
    CLIENT = "client"
    PROCESS = "process"
    """A local process that connects to an agent (``holdfast_common.protocol.agent``)."""
    ROUTER = "router"
    NODE = "node"
    BALANCER = "allotter"
    """The meta group's leader, on the connection that it uses to move quota shares and to run the controller."""
    ADMIN = "admin"


class Hello(Struct, array_like=True):
    """The first message on a connection.

    ``key`` is a tenant's API key or the cluster secret. Only servers set ``cluster``, ``node`` and ``identity``.
    """

    version: int
    role: str
    key: str = ""
    cluster: str = ""
    node: int = 0
    identity: str = ""
    agent: str = ""
    """The client's software, such as ``holdfast-python/0.12.0``."""
    levels: tuple[int, int] = (1, 1)
    """The oldest and newest level that the sending server supports (``holdfast_common.protocol.levels``)."""
    wall_ms: int = 0
    """The sending node's wall clock in Unix milliseconds, or 0 if not reported."""
    process: bytes = b""
    """A client's packed :class:`holdfast_common.protocol.process_info.ProcessInfo`."""
    to: int = 0
    """The node that the sending server wants to reach, or 0 for any. Another node sends WELCOME and disconnects."""
    address: str = ""
    """The sending node's own address."""
    address_version: int = 0
    writes: bytes = b""
    """The body of a WRITES message, with the numbers of the two nodes only."""
    meta_version: int = -1
    """The version of the meta record that the sending router has. The node sends META only if its own is newer."""
    turn: int = 0
    """The number of connections that the client has just tried. An agent leads each turn to another router."""
    key_file_tenant: int | None = None
    """The tenant that a process with a key file requires of its agent, 0 for any, or None without a key file."""
    rebalances: bool = False
    """Whether the client accepts REBALANCE messages."""
    admin_version: str = ""
    """The version of an administration client. Its ``agent`` is exactly "admin"."""
    reports_failures: bool = False
    """Whether the client reports its failed calls in REJECTED, so that the router need not count their attempts."""
    follows_redirects: bool = False
    """Whether the client finds a name that has stayed behind when its slot moved (``SlotTable.splits``)."""

    def __repr__(self) -> str:
        return redacted_repr(self, "key")


class Welcome(Struct, array_like=True):
    version: int
    cluster: str
    tenant: int = 0
    node: int = 0
    identity: str = ""
    signing_key: bytes = b""
    """The tenant's key for signing LockIDs (``holdfast_common.protocol.security.signing``). Only SDKs receive it."""
    role: str = ""
    """The role of the client's key. With ``prefix``, it determines the client's permissions."""
    prefix: str = ""
    levels: tuple[int, int] = (1, 1)
    """The levels that the server supports. This field and ``wall_ms`` have the same meaning as in :class:`Hello`."""
    wall_ms: int = 0
    finds_deadlocks: bool = False
    """Whether the router accepts WAITS messages."""
    counts_refusals: bool = False
    """Whether the router accepts REJECTED messages."""
    members: bytes = b""
    """The body of a MEMBERS message. Only nodes set it."""
    writes: bytes = b""
    """As in :class:`Hello`."""
    history_round_ms: int = 0
    """The interval between the node's reports to the history."""
    keeps_history: bool = False
    """Whether the node runs a recorder while it has a replica of the meta group."""
    restored_ms: int = 0
    """The time of the restore that formed the cluster, or 0. Only nodes set it."""
    tenant_id: str = ""
    """The tenant's id, which an agent adds to its spans."""
    requests_max: int = 128
    """The number of a client's requests in flight from which the router rejects batches for slow groups."""

    def __repr__(self) -> str:
        return redacted_repr(self, "signing_key")


class Refusal(Struct, array_like=True):
    code: int
    message: str
    retry_after_ms: int = 0
    leader: int = 0
    """The current leader, if the code is NOT_LEADER, or 0 if it is unknown."""
    quota: str = ""
    """The name of the exhausted quota, if the code is THROTTLED."""
    limit: int = 0
    """The limit of that quota."""

    @property
    def text(self) -> str:
        """The message for users. That of ``NO_NEW_WORK`` is meant for the SDK, which tries the other routers itself."""
        return NO_META_TEXT if self == NO_NEW_WORK else self.message

    def error(self) -> HoldfastError:
        return error_from_code(self.code, self.text, self.retry_after_ms, self.quota, self.limit)


OUTAGE_CAUSES: Final = "the cluster has no majority, or the router is cut off from it"
NO_META_TEXT: Final = f"this router cannot reach the meta group: {OUTAGE_CAUSES}"

# SDKs compare the message too. Never change it.
NO_NEW_WORK = Refusal(
    Code.UNAVAILABLE, "this router has lost the meta group and accepts no new work: try another router"
)
"""The rejection of new work by a router that has not heard from the meta group. It makes an SDK probe others."""


class Request(Struct, array_like=True, gc=False):
    """A batch that an SDK sends to a router, with the time left until the caller's deadline."""

    deadline_ms: int
    batch: msgspec.Raw


class GroupRequestBody(Struct, array_like=True, gc=False):
    """A group request (``list[StampedRaw]``) that a router sends to a node, with the callers' remaining time."""

    time_left_ms: list[int]
    """The time left for each batch, counted from arrival. 0, or an empty list, means that there is no deadline."""
    batches: msgspec.Raw


# Stored by position. Any change to the fields needs a new level.
class SlotTable(Struct, array_like=True, frozen=True):
    """The group of each of the 4,096 slots, as two little-endian bytes per slot."""

    version: int
    groups: bytes
    splits: bool = False
    """Whether names may stay behind when their slot moves (level 11 and later). It never becomes false again. Only
    clients that follow redirects get such a table."""


def slot_owners(table: SlotTable) -> list[int]:
    """Return the group of each slot."""
    return list(struct.unpack(f"<{len(table.groups) // 2}H", table.groups))


META_GROUP: Final = 0
"""The number of the meta group. Shard groups are numbered from 1."""


class GroupRole(Struct, array_like=True, frozen=True):
    """The leader of a group as the sender knows it. ``node`` is 0 without a leader, and ``ready`` means it is
    serving."""

    group: int
    term: int
    node: int
    ready: bool
    level: int = 0
    """The level of the group's state (``holdfast_common.protocol.levels``), or 0 if not reported."""


# Stored by position. Any change to the fields needs a new level.
class NodeRecord(Struct, array_like=True, frozen=True):
    node: int
    address: str
    identity: str


# Stored by position. Any change to the fields needs a new level.
class GroupRecord(Struct, array_like=True, frozen=True):
    group: int
    members: tuple[int, ...]


# Stored by position. Any change to the fields needs a new level.
class PoolRecord(Struct, array_like=True, frozen=True):
    """A set of shard groups with its own slot table."""

    number: int
    name: str
    groups: tuple[int, ...]
    """The groups in ascending order, including drained ones. New groups are appended, and none is ever removed."""
    table: SlotTable
    """The slot table, which is ``NO_TABLE`` until all first groups of the pool have been added."""


NO_TABLE: Final = SlotTable(0, b"")


def slot_counts(pools: Iterable[PoolRecord]) -> dict[int, int]:
    """Return the number of slots of each group that has any."""
    return {group: count for pool in pools for group, count in _count_slots(pool.table).items()}


@lru_cache(maxsize=2 * GROUP_POOLS_MAX)
def _count_slots(table: SlotTable) -> Counter[int]:
    return Counter(slot_owners(table))


# Stored by position. Any change to the fields needs a new level.
class MetaRecord(Struct, array_like=True, frozen=True):
    """The cluster state that the meta group stores and routers watch. ``version`` only increases."""

    version: int
    cluster: str
    nodes: tuple[NodeRecord, ...]
    groups: tuple[GroupRecord, ...]
    table: SlotTable
    """The slot table of the default pool."""
    tenants: tuple[Tenant, ...]
    key_expiries: dict[str, KeyExpiry] = msgspec.field(default_factory=dict)
    """The expiries of the tenants' keys, by key id."""
    added_pools: tuple[PoolRecord, ...] = ()
    """The pools other than the default pool, in order of number."""

    @property
    def pools(self) -> tuple[PoolRecord, ...]:
        """All pools, each at the index of its number. Each access builds the default pool's record."""
        others = {META_GROUP, *(group for pool in self.added_pools for group in pool.groups)}
        groups = tuple(sorted(each.group for each in self.groups if each.group not in others))
        return PoolRecord(DEFAULT_POOL, DEFAULT_POOL_NAME, groups, self.table), *self.added_pools


class MetaDelta(Struct, array_like=True, frozen=True):
    """The changes that bring a meta record up to ``version``. They apply to a record of version ``base`` or later."""

    base: int
    version: int
    changed: tuple[Tenant, ...] = ()
    deleted: tuple[int, ...] = ()
    nodes: tuple[NodeRecord, ...] | None = None
    groups: tuple[GroupRecord, ...] | None = None
    table: SlotTable | None = None
    confirmed: bool = False
    """Whether the sender has followed a leader of the meta group since it started. Until then it has only its last
    snapshot, in which revoked keys may still be valid. A follower repeats this every second in a delta without
    changes."""
    key_expiries: dict[str, KeyExpiry] = msgspec.field(default_factory=dict)
    """The expiries of all keys of the changed tenants, by key id."""
    added_pools: tuple[PoolRecord, ...] = ()
    """The new and changed items of ``MetaRecord.added_pools``."""


class MetaHeartbeat(Struct, array_like=True, frozen=True):
    """A heartbeat of the meta group's leader. A router that receives it has all changes up to ``version``."""

    version: int
    routers: int
    """The number of distinct router processes that are connected to that leader."""
    wall_ms: int
    """The leader's Unix time, unless other machines have outvoted its clock."""
    median_wall_ms: int
    """The median of the nodes' Unix times."""


def delta_between(old: MetaRecord, new: MetaRecord) -> MetaDelta:
    """Return the changes to tenants, nodes, groups and slot tables between two states of the meta group."""
    before = {tenant.number: tenant.version for tenant in old.tenants}
    after = {tenant.number for tenant in new.tenants}
    changed = tuple(tenant for tenant in new.tenants if before.get(tenant.number) != tenant.version)
    expiries = new.key_expiries
    return MetaDelta(
        old.version,
        new.version,
        changed,
        tuple(number for number in before if number not in after),
        new.nodes if new.nodes != old.nodes else None,
        new.groups if new.groups != old.groups else None,
        new.table if new.table != old.table else None,
        key_expiries={key.id: expiries[key.id] for tenant in changed for key in tenant.keys if key.id in expiries},
        added_pools=tuple(pool for pool in new.added_pools if pool not in old.added_pools),
    )


class WatchRequest(Struct, array_like=True):
    """A request to watch one lock name or, with ``prefix``, every name in the group that starts with it."""

    name: str
    prefix: bool = False
    on: bool = True
    """Whether to start the watch. False cancels the watch that has this request id."""
    tenant: int = 0
    """The tenant number, which the router sets for the node. A value from an SDK is ignored."""


class WatchUpdate(Struct, array_like=True):
    """The current state of the watched locks that have changed. Intermediate states are not reported."""

    fresh: bool
    """Whether the watch has just been established. Changes may have been missed, so the client must read everything."""
    views: list[LockView]
    refusal: Refusal | None = None
    """The reason that the watch failed, if it did. Routers forward only errors that a retry would not fix."""
    left: list[str] = msgspec.field(default_factory=list)
    """The locks that have moved to another group, which alone knows their state from now on."""


decode_hello = decoder(Hello)
decode_unserved_groups = decoder(list[int])
decode_welcome = decoder(Welcome)
decode_refusal = decoder(Refusal)
LOCAL_REFUSALS_GAP_MS: Final = 1000.0
"""The shortest time between two REJECTED messages, apart from the last one of a client that closes."""
LOCAL_REFUSALS_MAX: Final = 1_000_000
"""The highest count in one REJECTED message."""
_LocalRefusals = dict[str, Annotated[int, msgspec.Meta(ge=0, le=LOCAL_REFUSALS_MAX)]]
decode_local_refusals = decoder(_LocalRefusals)
decode_level = decoder(int)
decode_tenants = decoder(list[int])
decode_tenant_ids = decoder(dict[int, str])
decode_optional_refusal: Callable[[bytes], Refusal | None] = decoder(Refusal | None)  # type: ignore[arg-type]  # msgspec accepts unions
decode_request = decoder(Request)
decode_table = decoder(SlotTable)
decode_roles = decoder(list[GroupRole])
decode_meta = decoder(MetaRecord)
decode_delta = decoder(MetaDelta)
decode_beat = decoder(MetaHeartbeat)
decode_watch = decoder(WatchRequest)
decode_watched = decoder(WatchUpdate)


def hello_with_process(hello: bytes, process: bytes) -> bytes:
    """Return an encoded :class:`Hello` with this description of the client's process."""
    return encode(msgspec.structs.replace(decode_hello(hello), process=process))


def refusal_of(error: HoldfastError) -> Refusal:
    """Convert an exception to the body of a REFUSED message, with secrets redacted."""
    code = error.code if error.code is not None else Code.REJECTED
    message = safe_message(str(error))
    if isinstance(error, Throttled):
        return Refusal(int(code), message, error.retry_after_ms, quota=error.quota, limit=error.limit)
    return Refusal(int(code), message, getattr(error, "retry_after_ms", 0))
