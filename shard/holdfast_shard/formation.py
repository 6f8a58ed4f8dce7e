"""Cluster formation: the initial description of a cluster, which is written once into every data directory.

The formation defines the initial state (genesis) of every group, which is never merged or edited afterwards. It is also
the only source of a node's identity. A directory is rejected if it belongs to another cluster or its identity is not in
the formation.
"""

from __future__ import annotations

import errno
import os
import secrets
import struct
from bisect import bisect
from collections.abc import Callable, Iterable, Sequence
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple

import msgspec
from uhashring import HashRing

from holdfast_common.protocol.changes import CreateJoinToken
from holdfast_common.protocol.frames import DECODE_ERRORS
from holdfast_common.protocol.layout import REPLICA_COUNTS, meta_replicas
from holdfast_common.protocol.levels import NEWEST, OLDEST
from holdfast_common.protocol.limits import SLOTS
from holdfast_common.protocol.messages import GroupRecord, MetaRecord, NodeRecord, SlotTable
from holdfast_common.protocol.security.api_keys import DIGEST_BYTES, SALT_BYTES, new_key
from holdfast_common.protocol.tenants import OPERATOR, PLANS, ApiKey, KeyRole, Tenant, TenantState
from holdfast_common.protocol.text.addresses import split_address
from holdfast_common.servers.formation import (
    FormationError,
    FormationFile,
    check_unique,
    decode_formation,
    raise_if_temporary,
    unreadable_error,
)

from .machine import META_GROUP, Genesis, MetaMachine
from .machine.meta_state.quota_shares import first_shares
from .raft.disk import Disk, RealDisk
from .raft.disk_errors import DiskError, DiskFull
from .raft.snapshots import groups_with_snapshots
from .siblings import SERVICE_FILES, SUBDIRECTORIES, process_directories

FORMATION_VERSION = 4
VERSION_OF_LEVEL_1 = 3
"""The version of the formation file format that predates levels. The first release can read only this version."""
VERSION_WITH_SIBLINGS = 5
"""The version of the file in a data directory of several node processes. Releases up to 0.7.0 would run process 1
alone, so they must refuse it. The formation itself keeps its version, which the file has as ``formation_version``."""
BUILT_IN_TENANT = 1
FORMATION_FILE = "formation.json"
IDENTITY_FILE = "identity"
JOINED_FILE = "joined"
"""The number, first address and identity of a node that joined later, which the formation does not list."""
JOURNAL_MARKER_FILE = "begun"
"""A marker file that is created once the journal exists. If it is present, a missing journal means data loss."""
CATCHING_UP_MARKER_FILE = "fresh"
"""A marker file in a data directory that ``node replace`` wrote, up to 0.12.0. It is removed when the node's replicas
have caught up."""
REMOVED_MARKER_FILE = "removed"
"""A marker file in the directory of one of several processes whose node has been removed from the cluster."""
CAUGHT_UP_PREFIX = "caught-up-"
"""The start of the name of a marker file. The rest is a group in which the node may vote although it is still fresh."""
LAYOUT_PREFIX = "layout-"
"""The start of the name of a marker file. The rest is the highest version of the layout that the node has acted on."""
GROUPS_MAX = 4096
BUILT_IN_PLAN = "unlimited"
VIRTUAL_NODES = 160
"""The number of points per group on the hash ring that assigns slots to groups."""


class _Versioned(msgspec.Struct):
    version: int
    requires: int = OLDEST
    formation_version: int | None = None


class Formation(FormationFile, frozen=True):
    version: int
    slots: bytes
    tenants: tuple[Tenant, ...]
    """The operator and the built-in tenant, each with its first API key."""
    replaced: dict[int, str] = msgspec.field(default_factory=dict)
    """The latest identity that ``node replace`` assigned to each replaced node, up to 0.12.0. Such a node cannot
    vote until it has caught up.

    ``nodes`` is left unchanged because it is the genesis of the meta group. Every replica must start from the same
    genesis, whether it was created before or after the replacement.
    """

    first_level: int = OLDEST
    """The level at which the log of every group starts. It is part of each group's initial state (genesis)."""
    requires: int = OLDEST
    """The level that every node and router must support. It is raised before any group moves to that level."""
    restored_from: str = ""
    """The id of the cluster from whose backup this one was restored. Its groups then start from the snapshots that the
    restore wrote, and never from their genesis."""
    restored_ms: int | msgspec.UnsetType = msgspec.UNSET
    """The Unix time of that restore."""
    join_tokens: tuple[CreateJoinToken, ...] | msgspec.UnsetType = msgspec.UNSET
    """The join tokens in the genesis of the meta group (level 6). Only ``holdfast init`` sets them."""

    @property
    def written_ms(self) -> int:
        """The Unix time at which the first data directories were written."""
        return self.restored_ms or min(tenant.created_ms for tenant in self.tenants)

    def check(self) -> None:
        super().check()
        nodes = {record.node for record in self.nodes}
        check_unique("identity", [*(record.identity for record in self.nodes), *self.replaced.values()])
        groups = {record.group for record in self.groups}
        check_unique("group", [record.group for record in self.groups])
        if not all(META_GROUP <= group <= GROUPS_MAX for group in groups) or META_GROUP not in groups:
            raise ValueError(f"group numbers must be between 0 and {GROUPS_MAX} and include 0, the meta group")
        for group in self.groups:
            check_unique(f"member of group {group.group}", group.members)
            if not group.members or not nodes.issuperset(group.members):
                raise ValueError(
                    f"the members of group {group.group} must be existing nodes, got {list(group.members)}"
                )
        if len(self.slots) != 2 * SLOTS:
            raise ValueError(f"the slot table must have {2 * SLOTS} bytes, got {len(self.slots)}")
        unknown_groups = set(unpack_slots(self.slots)) - (groups - {META_GROUP})
        if unknown_groups:
            raise ValueError(f"slots must belong to lock groups, got groups {sorted(unknown_groups)}")
        _check_tenants(self.tenants)
        if not all(node >= 1 and identity for node, identity in self.replaced.items()):
            raise ValueError("each replaced node must have a positive number and an identity")

    def node(self, number: int) -> NodeRecord:
        """Return the record of a node, with its current identity."""
        for record in self.nodes:
            if record.node == number:
                return NodeRecord(record.node, record.address, self.replaced.get(number, record.identity))
        raise FormationError(f"cluster {self.cluster} has no node {number}")

    def founder(self, identity: str | None) -> int | None:
        """Return the number of the node that was formed with this identity and still has it, if there is one."""
        listed = (each.node for each in self.nodes if each.identity == identity and each.node not in self.replaced)
        return next(listed, None)

    def members_of(self, node: int) -> dict[int, tuple[int, ...]]:
        """Return the members of each group that has a replica on ``node``."""
        return {record.group: record.members for record in self.groups if node in record.members}

    def meta(self) -> MetaRecord:
        return MetaRecord(1, self.cluster, self.nodes, self.groups, SlotTable(1, self.slots), self.tenants)

    def meta_machine(self, python: str | None = None) -> MetaMachine:
        """Return the meta group's state machine at its genesis."""
        return MetaMachine(self.meta(), self.first_level, python, self.join_tokens or ())

    def genesis(self, group: int) -> Genesis:
        return self.geneses()[group]

    def geneses(self) -> dict[int, Genesis]:
        """Return the genesis of every shard group. This takes no longer than computing one of them."""
        slots: dict[int, list[int]] = {record.group: [] for record in self.groups if record.group != META_GROUP}
        for slot, owner in enumerate(unpack_slots(self.slots)):
            slots[owner].append(slot)
        shares = [first_shares(each.number, each.quotas, slots) for each in self.tenants if each.number != OPERATOR]
        return {
            group: Genesis(
                self.cluster, group, tuple(owned), tuple(by_group[group] for by_group in shares), self.first_level
            )
            for group, owned in slots.items()
        }


class NewCluster(NamedTuple):
    formation: Formation
    api_key: str
    """The API key of the built-in tenant. It has the admin role."""
    operator_key: str

    def __repr__(self) -> str:
        return f"NewCluster({self.formation})"


def check_shape(addresses: Sequence[str], groups: int, replicas: int) -> None:
    """Raise :class:`FormationError` if the number of groups or replicas is invalid or an address is repeated."""
    nodes = len(addresses)
    if replicas not in REPLICA_COUNTS:
        raise FormationError(f"replicas must be 1, 3 or 5, got {replicas}; an even number adds cost but no safety")
    if replicas > nodes:
        raise FormationError(f"{replicas} replicas need at least {replicas} nodes, got {nodes}")
    if not 1 <= groups <= GROUPS_MAX:
        raise FormationError(f"groups must be between 1 and {GROUPS_MAX}, got {groups}")
    if len(set(addresses)) != nodes:
        raise FormationError("every node must have a different address")


def new_formation(addresses: Sequence[str], groups: int, replicas: int, now_ms: int) -> NewCluster:
    """Create the formation and the first API keys of a new cluster. ``now_ms`` is Unix time in milliseconds.

    Raises what :func:`check_shape` raises.
    """
    check_shape(addresses, groups, replicas)
    nodes = len(addresses)
    records = tuple(
        NodeRecord(number, address, secrets.token_hex(16)) for number, address in enumerate(addresses, start=1)
    )
    members = [GroupRecord(META_GROUP, tuple(range(1, meta_replicas(nodes) + 1)))]
    # The groups that are left after full turns are spaced out, or the controller would begin by moving replicas.
    rounds, remainder = divmod(groups, nodes)
    first_nodes = [*range(nodes)] * rounds + [index * nodes // remainder for index in range(remainder)]
    for group, first in enumerate(first_nodes, start=1):
        members.append(GroupRecord(group, tuple(sorted((first + index) % nodes + 1 for index in range(replicas)))))
    tenant_record, api_key = new_key("first", KeyRole.ADMIN, "", now_ms)
    operator_record, operator_key = new_key("first", KeyRole.ADMIN, "", now_ms)
    tenants = (
        _new_tenant(OPERATOR, "operator", "Operator of this cluster", operator_record),
        _new_tenant(BUILT_IN_TENANT, "default", "Default tenant", tenant_record),
    )
    table = pack_slots(place_slots(range(1, groups + 1)))
    formation = Formation(
        secrets.token_hex(8), secrets.token_hex(32), records, tuple(members), FORMATION_VERSION, table, tenants,
        first_level=NEWEST, requires=NEWEST,
    )  # fmt: skip
    return NewCluster(formation, api_key, operator_key)


def _new_tenant(number: int, tenant_id: str, display: str, key: ApiKey) -> Tenant:
    plan, now_ms = PLANS[BUILT_IN_PLAN], key.created_ms
    return Tenant(
        number=number,
        id=tenant_id,
        display=display,
        state=TenantState.ACTIVE,
        plan=BUILT_IN_PLAN,
        weight=plan.weight,
        quotas=plan.quotas,
        keys=(key,),
        created_ms=now_ms,
        changed_ms=now_ms,
        version=1,
    )


def write_formation(formation: Formation, path: Path) -> None:
    """Write the formation atomically and durably to a file that only its owner can read.

    Raises :class:`DiskFull` or :class:`DiskError`.
    """
    with closing(RealDisk(path.parent)) as disk:
        disk.write_atomic(path.name, _encode_formation(formation, {}))


def _encode_formation(formation: Formation, overrides: dict[str, int]) -> bytes:
    return msgspec.json.format(msgspec.json.encode(msgspec.to_builtins(formation) | overrides), indent=1)


def update_version(disk: Disk) -> None:
    """Rewrite the formation file if the data directory has gone from one node process to several, or back to one.

    Process 1 uses the directory itself, and its siblings use the subdirectories ``process-2`` and up. While a sibling
    exists that has not been removed from the cluster, the file must have ``VERSION_WITH_SIBLINGS``.
    """
    formation, _ = load_directory(disk)
    stored = msgspec.json.decode(disk.read(FORMATION_FILE), type=_Versioned)
    if (stored.version == VERSION_WITH_SIBLINGS) != _has_siblings(disk):
        disk.lock()
        overwrite_formation(disk, formation)


def _has_siblings(disk: Disk) -> bool:
    return any(name in SUBDIRECTORIES and not disk.exists(f"{name}/{REMOVED_MARKER_FILE}") for name in disk.names())


def read_formation(path: Path) -> Formation:
    return _load_formation(path.read_bytes, str(path))


def _load_formation(read: Callable[[], bytes], path: str) -> Formation:
    try:
        raw = read()
    except (OSError, DiskError) as error:
        raise_if_temporary(error, path)
        raise unreadable_error(path, _error_text(error)) from None
    version = None
    with suppress(*DECODE_ERRORS):  # decode_formation reports these errors below
        header = msgspec.json.decode(raw, type=_Versioned)
        version = header.formation_version if header.version == VERSION_WITH_SIBLINGS else header.version
        if version not in (VERSION_OF_LEVEL_1, FORMATION_VERSION):
            known = f"{VERSION_OF_LEVEL_1} and {FORMATION_VERSION}"
            raise FormationError(f"{path} has version {header.version}; this release reads versions {known}")
        if header.requires > NEWEST:
            raise FormationError(
                f"{path}: this cluster is at level {header.requires}, but this release supports at most {NEWEST}: "
                "install the release that the other nodes run"
            )
    return msgspec.structs.replace(decode_formation(raw, path, Formation), version=version)


def _error_text(error: Exception) -> str:
    cause = error.__cause__ if isinstance(error, DiskError) else error
    return getattr(cause, "strerror", None) or str(error)


def _check_tenants(tenants: Sequence[Tenant]) -> None:
    check_unique("tenant", [tenant.number for tenant in tenants])
    check_unique("tenant ID", [tenant.id for tenant in tenants])
    check_unique("key", [key.id for tenant in tenants for key in tenant.keys])
    if not any(tenant.number == OPERATOR and tenant.keys for tenant in tenants):
        raise ValueError("the operator tenant is missing or has no API key")
    for tenant in tenants:
        has_valid_keys = all(len(key.digest) == DIGEST_BYTES and len(key.salt) == SALT_BYTES for key in tenant.keys)
        if tenant.number < OPERATOR or not has_valid_keys:
            raise ValueError(f"tenant {tenant.number} has an invalid number or API key")


def write_directory(formation: Formation, node: int, directory: Path) -> None:
    """Create the data directory of one node. Raise :class:`FormationError` if the directory is not empty."""
    with closing(create_directory(directory)) as disk:
        fill_directory(disk, formation, node)


def create_directory(directory: Path, *, may_have_files: bool = False) -> RealDisk:
    """Create and open a data directory. Raise :class:`FormationError` if it has files, unless that is allowed."""
    try:
        new_paths = [path for path in (directory, *directory.parents) if not path.exists()]
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        if not may_have_files and any(path.name not in SERVICE_FILES for path in directory.iterdir()):
            raise FormationError(f"{directory} is not empty; a new data directory must be empty")
    except OSError as error:
        if error.errno in (errno.ENOSPC, errno.EDQUOT):
            raise DiskFull(f"disk full: cannot create {directory}; free space on that volume") from None
        raise_if_temporary(error, directory)
        links = (path for path in (directory, *directory.parents) if os.path.islink(path) and not os.path.exists(path))
        link = next(links, None)
        reason = error.strerror if link is None else f"{link} is a link to {link.readlink()}, which does not exist"
        raise FormationError(f"cannot create {directory}: {reason}") from None
    for path in new_paths:
        _sync_directory(path.parent)
    return RealDisk(directory)


def fill_directory(disk: Disk, formation: Formation, node: int, *, joined: NodeRecord | None = None) -> None:
    """Write the files that a node needs for its first start into its empty data directory.

    ``joined`` is the record of a node that the formation does not list. The formation is written last, so a directory
    that has one is complete.
    """
    disk.write_atomic(IDENTITY_FILE, (joined or formation.node(node)).identity.encode())
    if joined is not None:
        disk.write_atomic(JOINED_FILE, msgspec.json.encode(joined))
    overwrite_formation(disk, formation)


def open_directory(directory: Path) -> RealDisk:
    """Open an existing data directory. Raise :class:`FormationError` if that fails."""
    try:
        if directory.is_dir():
            return RealDisk(directory)
        reason = "it is not a directory" if directory.exists() else "it does not exist"
    except (OSError, DiskError) as error:
        raise_if_temporary(error, directory)
        reason = _error_text(error)
    raise FormationError(
        f"cannot use data directory {directory}: {reason}; check the path and its permissions or, for a new node, "
        "use --join (docs/operations/deploy.md)"
    )


def node_directories(paths: Iterable[Path]) -> list[Path]:
    """Return these data directories and those of their further processes, each once.

    Leave out those of a service's processes that have never run or were removed, unless that is all of them.
    """
    found: dict[Path, Path] = {}
    for path in paths:
        used = [each for each in process_directories(path).values() if not _is_unused(each)]
        found |= {each.resolve(): each for each in used or [path]}
    return list(found.values())


def _is_unused(directory: Path) -> bool:
    with suppress(OSError):  # A directory that cannot be read must not pass for an empty one.
        names = os.listdir(directory)
        return REMOVED_MARKER_FILE in names or {FORMATION_FILE, JOURNAL_MARKER_FILE}.isdisjoint(names)
    return False


def load_directory(disk: Disk) -> tuple[Formation, NodeRecord]:
    """Return the formation stored in a data directory and the record of the node that owns the directory."""
    formation = _load_formation(partial(disk.read, FORMATION_FILE), f"{disk.place}/{FORMATION_FILE}")
    try:
        identity = disk.read(IDENTITY_FILE).decode().strip()
    except (OSError, DiskError, UnicodeDecodeError) as error:
        raise_if_temporary(error, f"{disk.place}/{IDENTITY_FILE}")
        reason = "it is not valid UTF-8" if isinstance(error, UnicodeDecodeError) else _error_text(error)
        raise FormationError(
            f"cannot read {disk.place}/{IDENTITY_FILE}: {reason}. The directory may have lost other files "
            "too: replace the node (docs/operations/recovery.md)"
        ) from None
    records = (
        [_read_joined_record(disk)]
        if disk.exists(JOINED_FILE)
        else [formation.node(each.node) for each in formation.nodes]
    )
    for record in records:
        if record.identity == identity == formation.replaced.get(record.node, identity):
            return formation, record
    raise FormationError(
        f"{disk.place} has identity {identity}, which cluster {formation.cluster} does not know: it belongs to another "
        "cluster, or was replaced"
    )


def _read_joined_record(disk: Disk) -> NodeRecord:
    try:
        record = msgspec.json.decode(disk.read(JOINED_FILE), type=NodeRecord)
        split_address(record.address)
    except (OSError, DiskError, ValueError, *DECODE_ERRORS) as error:
        raise_if_temporary(error, f"{disk.place}/{JOINED_FILE}")
        raise FormationError(
            f"cannot read {disk.place}/{JOINED_FILE}: {_error_text(error)}. Replace the node "
            "(docs/operations/recovery.md)"
        ) from None
    return record


def require_journal(disk: Disk, formation: Formation, node: int, *, has_journal: bool) -> None:
    """Raise :class:`FormationError` if the directory has lost state that Raft's safety depends on.

    A node that has lost its votes and entries must never rejoin under its old identity, and a replacement must not vote
    before it has caught up.
    """
    had_journal = disk.exists(JOURNAL_MARKER_FILE)
    if had_journal and not has_journal:
        raise FormationError(
            f"{disk.place} has lost its journal: replace this node (docs/operations/recovery.md), do not start it empty"
        )
    if node in formation.replaced and not had_journal and not disk.exists(CATCHING_UP_MARKER_FILE):
        raise FormationError(
            f"{disk.place} replaces a lost disk, but its file {CATCHING_UP_MARKER_FILE!r} is missing and it may not "
            "have caught up: replace this node again (docs/operations/recovery.md), do not start it"
        )
    # Once the layout has changed, a replica may have been deleted. The journal then shows which snapshots must exist.
    if formation.restored_from and not disk.exists(CATCHING_UP_MARKER_FILE) and not layout_version(disk):
        missing = sorted(formation.members_of(node).keys() - groups_with_snapshots(disk))
        if missing:
            raise FormationError(
                f"{disk.place} has no snapshot of group {missing[0]}: replace this node (docs/operations/recovery.md)"
            )


def note_journal(disk: Disk) -> None:
    """Record that the journal exists. Call this after the journal's first file is created, so that a crash in between
    is safe."""
    if not disk.exists(JOURNAL_MARKER_FILE):
        disk.write_atomic(JOURNAL_MARKER_FILE, b"")


def note_caught_up(disk: Disk) -> None:
    """Record that a replacement node has caught up, so that it may vote even after a restart."""
    with suppress(FileNotFoundError):
        disk.remove(CATCHING_UP_MARKER_FILE)
    disk.sync_directory()
    for group in caught_up_groups(disk):
        disk.remove(f"{CAUGHT_UP_PREFIX}{group}")


def note_group_caught_up(disk: Disk, group: int) -> None:
    """Record that a replacement node may vote in this group even after a restart, whatever its other groups do."""
    disk.write_atomic(f"{CAUGHT_UP_PREFIX}{group}", b"")


def caught_up_groups(disk: Disk) -> set[int]:
    """Return the groups that :func:`note_group_caught_up` has recorded."""
    return _numbers_after(CAUGHT_UP_PREFIX, disk)


def _numbers_after(prefix: str, disk: Disk) -> set[int]:
    suffixes = (name.removeprefix(prefix) for name in disk.names() if name.startswith(prefix))
    return {int(suffix) for suffix in suffixes if suffix.isdecimal()}


def layout_version(disk: Disk) -> int:
    """Return the highest version of the layout that the node has acted on, or 0 if it knows only the genesis."""
    return max(_numbers_after(LAYOUT_PREFIX, disk), default=0)


def note_layout_version(disk: Disk, version: int) -> None:
    """Record durably that the node acts on this version of the layout."""
    if before := layout_version(disk):
        disk.rename(f"{LAYOUT_PREFIX}{before}", f"{LAYOUT_PREFIX}{version}")
        disk.sync_directory()
    else:
        disk.write_atomic(f"{LAYOUT_PREFIX}{version}", b"")


def overwrite_formation(disk: Disk, formation: Formation) -> None:
    """Write the formation file of a node, which keeps its identity."""
    versions = {"version": VERSION_WITH_SIBLINGS, "formation_version": formation.version}
    disk.write_atomic(FORMATION_FILE, _encode_formation(formation, versions if _has_siblings(disk) else {}))


def with_required_level(formation: Formation, level: int) -> Formation:
    """Return a formation that requires ``level``. Every node must store this formation before any group moves to that
    level."""
    return msgspec.structs.replace(formation, version=FORMATION_VERSION, requires=max(formation.requires, level))


def _sync_directory(directory: Path) -> None:
    with closing(RealDisk(directory)) as disk:
        disk.sync_directory()


def place_slots(groups: Iterable[int]) -> list[int]:
    """Return the group that owns each slot, using consistent hashing with bounded loads on a ketama ring.

    If a slot's group is full, the slot goes to the next group on the ring that has room. Adding a 17th group moves 7%
    of the slots; the minimum would be 6%.
    """
    load = dict.fromkeys(sorted(groups), 0)
    owners: dict[int, int] = {}
    for group in load:
        # A ring inserts each point into a sorted list, so one ring for all groups would take quadratic time.
        ring = HashRing(nodes=[f"group-{group}"], hash_fn="ketama", vnodes=VIRTUAL_NODES)
        owners.update((position, group) for position, _ in ring.get_points())
    positions = sorted(owners)
    share, extra = divmod(SLOTS, len(load))
    table = []
    for slot in range(SLOTS):
        index = bisect(positions, ring.hashi(f"slot-{slot}"))
        while load[group := owners[positions[index % len(positions)]]] >= share + (extra > 0):
            index += 1
        load[group] += 1
        extra -= load[group] > share
        table.append(group)
    return table


def pack_slots(groups: Sequence[int]) -> bytes:
    return struct.pack(f"<{SLOTS}H", *groups)


def unpack_slots(packed: bytes) -> tuple[int, ...]:
    return struct.unpack(f"<{SLOTS}H", packed)
