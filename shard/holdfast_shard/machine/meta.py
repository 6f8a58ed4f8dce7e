"""The state machine of the meta group.

It stores the cluster record that routers watch (group members, slot tables, tenants and API keys), the layout of the
cluster, the quota share of each group, and the usage of each key.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from hashlib import blake2b
from itertools import chain, islice
from typing import Any, Final

import msgspec

from holdfast_common.protocol.admin.backup import AUDIT_ACTION
from holdfast_common.protocol.admin.cluster import JoinTokenInfo
from holdfast_common.protocol.batches import (
    AuditQuery,
    announcement_of,
    audit_query_of,
    command_of,
    tenants_of,
    usage_flags_of,
)
from holdfast_common.protocol.changes import (
    AuditRecord,
    Change,
    Changed,
    CreateJoinToken,
    Note,
    SetClusterWithSplits,
    decode_audit_filter,
    decode_change,
    decode_change_without_expiry,
    decode_change_without_splits,
    decode_tenancy_change,
)
from holdfast_common.protocol.errors import Code, Conflict, HoldfastError, InvalidArgument
from holdfast_common.protocol.frames import (
    DECODE_ERRORS,
    Answers,
    Event,
    Kind,
    OperationBatch,
    Options,
    Stamped,
    Status,
    decoder,
    encode,
)
from holdfast_common.protocol.layout import Layout
from holdfast_common.protocol.levels import (
    BACKUPS_LEVEL,
    CALL_COUNTS_LEVEL,
    CLUSTER_ACTIONS_LEVEL,
    CLUSTER_CHANGES_LEVEL,
    FAILURE_COUNTS_LEVEL,
    NEWEST,
    POOLS_AND_KEY_EXPIRY_LEVEL,
    PORTABLE_TEXT_LEVEL,
    SEPARATE_TENANTS_LEVEL,
    SPLIT_SLOTS_LEVEL,
    STAMPS_LEVEL,
    USAGE_LEVEL,
)
from holdfast_common.protocol.limits import CHANGE_BYTES_MAX
from holdfast_common.protocol.messages import (
    NO_TABLE,
    MetaRecord,
    NodeRecord,
    PoolRecord,
    SlotTable,
    decode_meta,
    slot_counts,
)
from holdfast_common.protocol.tenants import DEFAULT_POOL_NAME, OPERATOR, Quotas
from holdfast_common.protocol.usage import (
    TENANTS_PER_READ_MAX,
    WITH_KEYS,
    decode_call_router_report,
    decode_full_router_report,
    decode_router_report,
)

from .base import BaseMachine, ReadBudget, is_well_formed, uniform_answers
from .failures import attribute
from .meta_state.audit import NO_FILTER, AuditFields
from .meta_state.joins import Join, decode_join
from .meta_state.key_use import KeyUse
from .meta_state.layout import LayoutState, decode_arrangement
from .meta_state.quota_shares import PoolMembership, QuotaShares, ShareRow, decode_report, decode_share_rows
from .meta_state.slot_moves import (
    Move,
    MoveEnd,
    MoveLog,
    SplittingMove,
    decode_move_record,
    is_valid_move,
    may_begin,
    table_after,
)
from .meta_state.tenancy import Tenancy, stored_tenant
from .meta_state.text_rules import TextRules
from .records import NEVER_RESTORED, MetaHead, Restored
from .snapshots.format import check_level, check_version

SNAPSHOT_VERSION: Final = 4
SNAPSHOT_VERSION_OF_LEVEL_1 = 3
ADDRESS_BYTES_MAX: Final = 256
SHARES_PER_CHUNK = 5000  # Not Final, because mypyc would inline it and tests could not lower it.
_DEFAULT_OPTIONS: Final = Options()


_decode_head: Final = decoder(MetaHead)
_decode_count: Final = decoder(int)
replace = msgspec.structs.replace


class MetaMachine(BaseMachine):
    def __init__(
        self,
        record: MetaRecord,
        level: int = NEWEST,
        python: str | None = None,
        join_tokens: tuple[CreateJoinToken, ...] = (),
    ) -> None:
        """Create a meta machine. See :class:`TextRules` for ``python``. If ``python`` is not given, ``apply`` may raise
        :class:`PythonUnknown`."""
        super().__init__(encode((*_stored_fields(record), *join_tokens)), level)
        self._python_version = python
        self._record = replace(record, tenants=())
        """The cluster record without its tenants. The record's version also increases when a tenant changes."""
        self.tenancy = Tenancy(record.tenants, level, python)
        self.quota_shares = QuotaShares(*_quota_share_inputs(record, self.tenancy), _membership(record, self.tenancy))
        self._key_usage = KeyUse()
        self._layout = LayoutState(record, join_tokens)

    @property
    def version(self) -> int:
        """The version of the cluster record, which never decreases."""
        return self._record.version

    @property
    def nodes(self) -> tuple[NodeRecord, ...]:
        return self._record.nodes

    @property
    def layout(self) -> Layout:
        """The current layout. Each change to it also increases :attr:`version`."""
        return self._layout.current

    @property
    def table(self) -> SlotTable:
        """The slot table of the default pool."""
        return self._record.table

    @property
    def pools(self) -> tuple[PoolRecord, ...]:
        """The groups and the slot table of each pool, at the index of its number."""
        return self._record.pools

    @property
    def move(self) -> Move | None:
        """The open move, if there is one."""
        return self._layout.moves.open

    @property
    def last_move(self) -> int:
        """The number of the latest move, which may be open."""
        return self._layout.moves.last

    @property
    def backed_up_ms(self) -> int:
        """The Unix time at which the last backup of the running cluster was completed, or 0 if none is known."""
        return self._layout.backed_up_ms

    @property
    def join_tokens(self) -> tuple[JoinTokenInfo, ...]:
        """The join tokens, some of which may have expired."""
        return tuple(JoinTokenInfo(each.id, each.expires_ms) for each in self._layout.tokens.all)

    @property
    def token_digests(self) -> list[CreateJoinToken]:
        """The same tokens with their digests, which only nodes may see."""
        return self._layout.tokens.all

    @property
    def record(self) -> MetaRecord:
        """The current cluster record, including the tenants. Each access builds a new one."""
        return self.record_with(self.tenancy.tenants)

    def record_with(self, numbers: Iterable[int]) -> MetaRecord:
        """Return the cluster record with only those of these tenants that exist."""
        known, expiries = self.tenancy.tenants, self.tenancy.expiries
        tenants = tuple(known[number] for number in sorted(numbers) if number in known)
        key_expiries = {key.id: expiries[key.id] for tenant in tenants for key in tenant.keys if key.id in expiries}
        return replace(self._record, tenants=tenants, key_expiries=key_expiries)

    def _advance_clock(self, clock_ms: int) -> None:
        """Do nothing, because the meta machine has no deadlines."""

    def _on_level_raised(self) -> None:
        self.tenancy.rules = TextRules(self.level, self._python_version)
        if self.level == SEPARATE_TENANTS_LEVEL:
            self.tenancy.upgrade_level()

    def _on_stamp_raised(self) -> None:
        """Do nothing, because the meta machine issues no tokens."""

    def _finish_entry(self) -> list[Event]:
        return []

    def has_client(self, tenant: int, client: int) -> bool:
        return False

    @property
    def has_backlog(self) -> bool:
        return False

    @property
    def has_running_timers(self) -> bool:
        return self.clock_ms < max(self._key_usage.rates_until_ms, self._layout.restore_guards.closed_until)

    def _apply_batch(self, stamped: Stamped) -> Answers:
        batch = stamped.batch
        if not is_well_formed(stamped) or stamped.tenant != 0:
            return uniform_answers(len(batch.kinds), Status.INVALID)
        statuses = bytearray()
        details: dict[int, Any] = {}
        for index, kind in enumerate(batch.kinds):
            command = command_of(batch.options.get(index, _DEFAULT_OPTIONS))
            if kind == Kind.ANNOUNCE:
                node, address = announcement_of(batch, index)
                statuses.append(self._on_announce(node, address))
            elif kind == Kind.CHANGE:
                details[index] = changed = self._on_change(command)
                statuses.append(Status.INVALID if changed.code else Status.OK)
            elif kind == Kind.REPORT:
                statuses.append(self._on_quota_report(command))
            elif kind == Kind.METER and self.level >= USAGE_LEVEL:
                statuses.append(self._on_router_report(command))
            elif kind == Kind.ARRANGE and self.level >= CLUSTER_CHANGES_LEVEL:
                statuses.append(self._on_arrange(command))
            elif kind == Kind.JOIN and self.level >= CLUSTER_CHANGES_LEVEL:
                statuses.append(self._on_join(command))
            elif kind == Kind.MOVE and (self.layout.wanted_groups or self.layout.added_pools):
                statuses.append(self._on_move(command))
            else:
                statuses.append(Status.INVALID)
        return Answers(bytes(statuses), [0] * len(statuses), [0] * len(statuses), details)

    def _on_announce(self, node: int, address: str) -> int:
        """Record a node's address. This is idempotent, so it needs no client or sequence number."""
        record = self._record
        nodes = {entry.node: entry for entry in record.nodes}
        if node not in nodes or not self._is_address(address):
            return Status.INVALID
        if nodes[node].address != address:
            nodes[node] = NodeRecord(node, address, nodes[node].identity)
            self._record = replace(record, version=record.version + 1, nodes=tuple(nodes.values()))
        return Status.OK

    def _is_address(self, address: str) -> bool:
        host, _, port = address.rpartition(":")
        return bool(host) and len(address) <= ADDRESS_BYTES_MAX and self.tenancy.rules.is_port(port)

    def check_join(self, join: Join) -> list[int]:
        """Return the nodes that a new node would replace, or raise :class:`HoldfastError` if it may not join."""
        if self.level < CLUSTER_CHANGES_LEVEL:
            raise Conflict(f"nodes can join only from level {CLUSTER_CHANGES_LEVEL} on: run 'holdfast upgrade' first")
        replaced = self._layout.check_join(join, self._record.nodes)
        if not self._is_address(join.address):
            raise InvalidArgument(f"a node's address must be HOST:PORT with at most {ADDRESS_BYTES_MAX} characters")
        return replaced

    def _on_join(self, encoded: bytes) -> int:
        """Give a new node its number. The same identity keeps its number, so the operation may be repeated."""
        try:
            join = decode_join(encoded)
            replaced = self.check_join(join)
        except (*DECODE_ERRORS, HoldfastError):
            return Status.INVALID
        if self.layout.node_by_identity(join.identity) is None:
            node = self._layout.join(join, replaced, self.version + 1)
            nodes = (*self._record.nodes, NodeRecord(node, join.address, join.identity))
            self._record = self._layout.applied_to(replace(self._record, nodes=nodes))
            after: AuditFields = {"address": join.address, "token": join.token_id}
            if join.zone:
                after["zone"] = join.zone
            if replaced:
                after["replaces"] = ", ".join(map(str, replaced))
            self.tenancy.audit.append(
                AuditRecord(
                    seq=0,
                    when_ms=join.when_ms,
                    actor_tenant=-1,
                    actor="",
                    key="",
                    key_name="",
                    address="",
                    action="node.join",
                    tenant=OPERATOR,
                    target=f"node {node}",
                    before={},
                    after=after,
                )
            )
        return Status.OK

    def _on_change(self, encoded: bytes) -> Changed:
        if len(encoded) > CHANGE_BYTES_MAX:
            return Changed(0, 0, int(Code.TOO_LARGE), f"a change has at most {CHANGE_BYTES_MAX} bytes")
        try:
            change = _decode_change_at(self.level, encoded)
        except DECODE_ERRORS as error:
            # The response is part of the digest, and the wording of the error depends on the msgspec version.
            message = (
                "the change cannot be decoded" if self.level >= PORTABLE_TEXT_LEVEL else f"this is no change: {error}"
            )
            return Changed(0, 0, int(Code.BAD_MESSAGE), message)
        version = self._record.version + 1
        response, has_changed = self.tenancy.change(change, version, self._layout)
        if self.level >= BACKUPS_LEVEL and not response.code and _is_backup_completion(change):
            self._layout.backed_up_ms = max(change.when_ms, 0)
        if has_changed:
            self._record = replace(self._record, version=version)
            if self.layout.version == version:
                self._on_layout_changed()
            if isinstance(change.action, SetClusterWithSplits):
                self._allow_splits(change.action.pool or DEFAULT_POOL_NAME)
            tenant = self.tenancy.tenants.get(response.tenant)
            if tenant is None:
                self.quota_shares.remove(response.tenant)
                self._key_usage.remove(response.tenant)
            elif tenant.number != OPERATOR:
                try:
                    self.quota_shares.set_quotas(tenant.number, tenant.quotas, tenant.pool, self.level)
                except Exception as error:
                    attribute(error, tenant.number)
                    raise
        return response

    def _allow_splits(self, pool_name: str) -> None:
        pool = next(each for each in self.pools if each.name == pool_name)
        if not pool.table.splits:
            self._set_table(pool, SlotTable(pool.table.version + 1, pool.table.groups, splits=True), self.version)

    def _on_arrange(self, encoded: bytes) -> int:
        """Apply the controller's updates to the layout, such as new voters, zones and groups."""
        try:
            arrangement = decode_arrangement(encoded)
        except DECODE_ERRORS:
            return Status.INVALID
        status = self._layout.arrange(arrangement, self.version + 1, self.level, self.stamp, self.clock_ms)
        if self.layout.version > self.version:
            self._on_layout_changed()
        return status

    def _on_layout_changed(self) -> None:
        self._record = self._layout.applied_to(self._record)
        self.quota_shares.add_groups(_pools_of_groups(self._record))
        self._on_slots_changed()

    def _on_slots_changed(self) -> None:
        self.quota_shares.set_empty_groups(*_groups_without_slots(self._record, self._layout))

    def _on_move(self, encoded: bytes) -> int:
        try:
            record = decode_move_record(encoded)
        except DECODE_ERRORS:
            return Status.INVALID
        if isinstance(record, MoveEnd):
            return self._end_move(record)
        if isinstance(record, SplittingMove) and self.level < SPLIT_SLOTS_LEVEL:
            return Status.INVALID
        if not may_begin(self._layout.moves, record):
            return Status.STALE
        if not any(is_valid_move(record, pool.table, pool.groups) for pool in self.pools):
            return Status.INVALID
        self._layout.moves = MoveLog(record.number, record)
        self._on_slots_changed()
        return Status.OK

    def _end_move(self, end: MoveEnd) -> int:
        move = self.move
        if move is None or move.number != end.number:
            return Status.STALE
        if not set(end.slots).issubset(move.slots):
            return Status.INVALID
        self._layout.moves = MoveLog(move.number)
        if end.slots:
            pool = next(each for each in self.pools if move.target in each.groups)
            self._set_table(pool, table_after(pool.table, end.slots, move.target), self.version + 1)
            self.quota_shares.transfer_moved_quota(move.number, move.source, move.target, end.held)
        self._on_slots_changed()
        return Status.OK

    def _set_table(self, pool: PoolRecord, table: SlotTable, version: int) -> None:
        if table != pool.table:
            default, *added = (replace(pool, table=table) if each == pool else each for each in self.pools)
            self._record = replace(self._record, version=version, table=default.table, added_pools=tuple(added))

    def _on_quota_report(self, encoded: bytes) -> int:
        try:
            report = decode_report(encoded)
        except DECODE_ERRORS:
            return Status.INVALID
        self.quota_shares.report(report, self.level)
        return Status.OK

    def _on_router_report(self, encoded: bytes) -> int:
        try:
            report = (
                decode_call_router_report(encoded)
                if self.level >= CALL_COUNTS_LEVEL
                else decode_full_router_report(encoded)
                if self.level >= FAILURE_COUNTS_LEVEL
                else decode_router_report(encoded)
            )
        except DECODE_ERRORS:
            return Status.INVALID
        self._key_usage.add(report, self.tenancy.tenants, self.clock_ms)
        return Status.OK

    def _read(self, stamped: Stamped, budget: ReadBudget) -> Answers:
        batch = stamped.batch
        count = len(batch.kinds)
        if is_well_formed(stamped) and stamped.tenant == 0:
            if batch.kinds == bytes([Kind.AUDIT]):
                return self._read_audit(audit_query_of(batch))
            if set(batch.kinds) == {Kind.USAGE} and count <= TENANTS_PER_READ_MAX and self.level >= USAGE_LEVEL:
                return self._read_usage(batch)
        return uniform_answers(count, Status.INVALID)

    def _read_usage(self, batch: OperationBatch) -> Answers:
        usage = {
            index: self._key_usage.tenant_usage(
                tenant, self.clock_ms, with_keys=usage_flags_of(batch, index) == WITH_KEYS
            )
            for index, tenant in enumerate(tenants_of(batch))
        }
        return replace(uniform_answers(len(usage), Status.OK), details=usage)

    def _read_audit(self, query: AuditQuery) -> Answers:
        """Return a page of the audit log."""
        try:
            audit_filter = decode_audit_filter(query.encoded_filter) if query.encoded_filter else NO_FILTER
        except DECODE_ERRORS:
            return uniform_answers(1, Status.INVALID)
        page = self.tenancy.audit.page(query.tenant, query.cursor, query.limit, audit_filter)
        return Answers(bytes([Status.OK]), [0], [0], {0: page})

    def export(self) -> Iterator[bytes]:
        common_fields = (
            self.applied_index,
            self.term,
            self.term_start_ms,
            self.clock_ms,
            self.digest,
            self.digest_index,
        )
        head: tuple[Any, ...] = (SNAPSHOT_VERSION_OF_LEVEL_1, *common_fields)
        if self.level >= STAMPS_LEVEL:
            head = (SNAPSHOT_VERSION, *common_fields, self.level, self.stamp)
        layout = self._layout.rows()
        key_use_count, key_use = self._key_usage_rows()
        if layout:
            head = (*head, key_use_count, len(layout))
        elif key_use_count:
            head = (*head, key_use_count)
        share_count, shares = self.quota_shares.rows()
        part_count = -(-share_count // SHARES_PER_CHUNK)
        first: list[object] = [head, _stored_fields(self._record), part_count]
        return map(encode, chain(first, _in_parts(shares, part_count), self.tenancy.rows(), layout, key_use))

    def _key_usage_rows(self) -> tuple[int, Iterator[object]]:
        return self._key_usage.rows() if self.level >= USAGE_LEVEL else (0, iter(()))

    def restore(self, chunks: Iterable[bytes]) -> None:
        """Replace the state with a snapshot from :meth:`export`.

        Raise ``ValueError`` if the snapshot is malformed and :class:`NewerRelease` if a newer release wrote it. In both
        cases the state is unchanged.
        """
        for _ in self.load(chunks):
            pass

    def load(self, chunks: Iterable[bytes]) -> Iterator[None]:
        """Restore a snapshot, and yield after each row or tenant. Only the last step changes the state."""
        try:
            # The shares come before the tenants to which they belong, so all chunks are read first.
            all_chunks: list[bytes] = []
            for chunk in chunks:
                all_chunks.append(chunk)
                yield None
            head_chunk, record_chunk, count_chunk, *rows = all_chunks
            check_version(head_chunk, SNAPSHOT_VERSION_OF_LEVEL_1, SNAPSHOT_VERSION)
            head, record = _decode_head(head_chunk), decode_meta(record_chunk)
            check_level(head.level)
            shares_end = _decode_count(count_chunk)
            layout_end = len(rows) - head.key_use_rows
            tenancy_end = layout_end - head.layout_rows
            tenancy = Tenancy.from_rows([rows[shares_end]], head.level, self._python_version)
            yield from map(tenancy.load_row, rows[shares_end + 1 : tenancy_end])
            layout = LayoutState.from_rows(record, rows[tenancy_end:layout_end])
            key_use = KeyUse()
            if head.level >= USAGE_LEVEL:
                key_use = KeyUse.from_rows([rows[layout_end]])
                yield from map(key_use.load_row, rows[layout_end + 1 :])
            groups, quotas, next_number = _quota_share_inputs(record, tenancy)
            membership = _membership(record, tenancy)
            quota_shares = QuotaShares(groups, {}, next_number, membership)
            yield from quota_shares.add_first_shares(quotas, membership)
            yield from quota_shares.load(chain.from_iterable(map(decode_share_rows, rows[:shares_end])))
            quota_shares.restore_empty_groups(*_groups_without_slots(record, layout))
        except (*DECODE_ERRORS, ValueError, LookupError) as error:
            raise ValueError(f"the data is not a valid snapshot of a meta machine: {error}") from error
        self.applied_index, self.term, self.term_start_ms, self.clock_ms = (
            head.index,
            head.term,
            head.base_ms,
            head.clock_ms,
        )
        self.digest, self.digest_index = head.digest, head.digest_index
        self.level, self.stamp = head.level, head.stamp
        if self.on_discard is not None:
            self.on_discard(self.quota_shares.dismantle())
        self._record, self.tenancy, self.quota_shares = record, tenancy, quota_shares
        self._key_usage, self._layout = key_use, layout

    def reset_cluster(
        self,
        record: MetaRecord,
        shares: Iterable[ShareRow],
        backed_up_ms: int = 0,
        guards: Restored = NEVER_RESTORED,
        join_tokens: tuple[CreateJoinToken, ...] = (),
    ) -> None:
        """Replace the cluster record, except for its tenants, the layout and all quota shares. This bypasses the
        log: a restore uses it to prepare the first snapshot of a new cluster from a backup of ``backed_up_ms``."""
        self._record = replace(record, tenants=())
        self._layout = self._layout.for_restored_cluster(record, join_tokens)
        self._layout.backed_up_ms, self._layout.restore_guards = backed_up_ms, guards
        self.quota_shares = QuotaShares.from_rows(
            *_quota_share_inputs(record, self.tenancy), shares, _membership(record, self.tenancy)
        )
        self.quota_shares.restore_empty_groups(*_groups_without_slots(record, self._layout))

    def rows_digest(self) -> bytes:
        digest = blake2b(encode(_stored_fields(self._record)), digest_size=16)
        for row in chain(self.tenancy.rows(), self._layout.rows(), self._key_usage_rows()[1]):
            digest.update(encode(row))
        digest.update(encode(self.quota_shares.export()))
        return digest.digest()

    def counts(self) -> dict[str, int]:
        return {"held": 0, "waiters": 0, "sessions": 0, "clients": 0, "slots": 0}


def _stored_fields(record: MetaRecord) -> tuple[object, ...]:
    """Return the fields of the cluster record that snapshots and digests contain. Key expiries have their own rows."""
    tenants = tuple(stored_tenant(tenant) for tenant in record.tenants)
    fields = (record.version, record.cluster, record.nodes, record.groups, _stored_table(record.table), tenants)
    pools = [(pool.number, pool.name, pool.groups, _stored_table(pool.table)) for pool in record.added_pools]
    return (*fields, {}, pools) if pools else fields


def _stored_table(table: SlotTable) -> object:
    """Return the fields of a slot table, which are those of level 10 until it splits."""
    return table if table.splits else (table.version, table.groups)


def _in_parts(shares: Iterator[ShareRow], count: int) -> Iterator[list[ShareRow]]:
    for _ in range(count):
        yield list(islice(shares, SHARES_PER_CHUNK))


def _decode_change_at(level: int, encoded: bytes) -> Change:
    if level >= POOLS_AND_KEY_EXPIRY_LEVEL:
        return decode_change(encoded) if level >= SPLIT_SLOTS_LEVEL else decode_change_without_splits(encoded)
    return decode_change_without_expiry(encoded) if level >= CLUSTER_ACTIONS_LEVEL else decode_tenancy_change(encoded)


def _is_backup_completion(change: Change) -> bool:
    """Return whether the change is the audit record (``Note``) that reports the outcome of a backup."""
    note = change.action
    return isinstance(note, Note) and (note.tenant, note.action) == (OPERATOR, AUDIT_ACTION) and bool(note.outcome)


def _quota_share_inputs(record: MetaRecord, tenancy: Tenancy) -> tuple[list[int], dict[int, Quotas], int]:
    """Return the shard groups, each tenant's quotas and the next tenant number. The operator is omitted: it takes no
    locks."""
    quotas = {number: tenant.quotas for number, tenant in tenancy.tenants.items() if number != OPERATOR}
    return list(_pools_of_groups(record)), quotas, tenancy.next_number


def _pools_of_groups(record: MetaRecord) -> dict[int, int]:
    return {group: pool.number for pool in record.pools for group in pool.groups}


def _membership(record: MetaRecord, tenancy: Tenancy) -> PoolMembership:
    return PoolMembership(_pools_of_groups(record), {each.number: each.pool for each in tenancy.tenants.values()})


def _groups_without_slots(record: MetaRecord, state: LayoutState) -> tuple[set[int], set[int]]:
    """Return the shard groups that await their first slot, and those that have been drained."""
    layout, move = state.current, state.moves.open
    empty: set[int] = set()
    drained: set[int] = set()
    for pool, pool_record in zip(layout.pools, record.pools, strict=True):
        if pool.wanted_groups and pool_record.table != NO_TABLE:
            empty.update(set(pool.groups).difference(slot_counts([pool_record])))
            drained.update(empty.intersection(pool.drained_groups))
    if move is not None:
        drained.discard(move.target)
    return empty - drained, drained
