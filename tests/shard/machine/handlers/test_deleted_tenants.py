"""A deleted tenant gets no new grants and leaves no rows. Below level 11, its locks last until their deadlines."""

from __future__ import annotations

from dataclasses import replace
from itertools import pairwise

import msgspec
import pytest

from holdfast_common.protocol import limits
from holdfast_common.protocol.batches import internal_request
from holdfast_common.protocol.changes import DeleteTenant, SuspendTenant
from holdfast_common.protocol.frames import (
    DELETED_VERSION,
    EventKind,
    Kind,
    MarkKind,
    Options,
    QuotaShare,
    Status,
    encode,
)
from holdfast_common.protocol.levels import ERASURE_LEVEL
from holdfast_common.protocol.limits import CLIENT_IDLE_MS
from holdfast_common.protocol.messages import GroupRecord
from holdfast_common.protocol.names import slot_of
from holdfast_shard.machine import LockMachine, build_entry, move_records
from holdfast_shard.machine.meta_state.quota_shares import Report
from holdfast_shard.machine.move_records import ExportNames, ExportSlots, MovedDeletion, decode_import
from tests.shard.machine import invariants
from tests.shard.machine.driver import GENESIS, Client, Cluster, Op, frame, section
from tests.shard.machine.key_driver import create as create_key
from tests.shard.machine.meta_driver import Meta, create
from tests.shard.machine.move_driver import NAME, SLOT, Group
from tests.support.tenants import meta_of

GROUP = GENESIS.group
TENANT = 3


def tell(cluster: Cluster, quota_share: QuotaShare) -> None:
    cluster.entry(frame(0, section(0, 0, [Op(Kind.ALLOT, options=Options(quota_share=quota_share))])))


def delete(cluster: Cluster, tenant: int = TENANT) -> None:
    tell(cluster, QuotaShare(tenant, DELETED_VERSION, 0, 0, 0, 0, 0, 0))


def restored(cluster: Cluster) -> LockMachine:
    machine = LockMachine(GENESIS)
    machine.restore(list(cluster.machine.export()))
    assert machine.rows_digest() == cluster.machine.rows_digest()
    return machine


@pytest.fixture
def cluster() -> Cluster:
    return Cluster(LockMachine(replace(GENESIS, level=ERASURE_LEVEL - 1)))


@pytest.fixture
def acme(cluster: Cluster) -> Client:
    return cluster.client(TENANT)


def test_deleted_tenant_gets_no_grants_and_keeps_holds_until_deadline(cluster: Cluster, acme: Client) -> None:
    lease = acme.open(b"s" * 16, ttl=5000)
    acme.acquire("a", lease=lease)
    token = acme.acquire("b", ttl=7000).token
    cluster.client(TENANT).acquire("a", ttl=60_000, wait=60_000)
    delete(cluster)
    assert acme.acquire("c").status == Status.QUOTA_TTL
    assert acme.cache("c").status == Status.QUOTA_TTL
    assert acme.op(Kind.OPEN, options=Options(session=b"t" * 16)).status == Status.QUOTA_TTL
    assert acme.acquire("c", lease=lease).status == Status.QUOTA_HELD
    assert acme.keepalive(lease, ttl=60_000).deadline == 5000
    assert acme.op(Kind.RENEW, "b", token=token, ttl=60_000).deadline == 7000
    assert cluster.client(TENANT).number == 0, "nobody registers any more"
    cluster.pass_time(5000)
    assert [event.kind for event in cluster.take_events()] == [EventKind.LOST, EventKind.ENDED]
    assert acme.check("b", token)
    cluster.pass_time(2000)
    assert not acme.check("b", token)
    assert cluster.machine.counts()["held"] == 0


def test_row_of_a_deleted_tenant_is_removed_ten_minutes_after_its_last_client_activity(
    cluster: Cluster, acme: Client
) -> None:
    held = acme.acquire("a", ttl=5000, lock_delay_ms=60_000)
    delete(cluster)
    cluster.pass_time(CLIENT_IDLE_MS - 1)
    acme.check("a", held.token)
    acme.keepalive(1)
    for _ in range(3):
        machine = restored(cluster)
        assert TENANT in cluster.machine.tenant_numbers()
        cluster.pass_time(CLIENT_IDLE_MS - 1)
        invariants.check(cluster.machine)
        invariants.check(machine)
    assert TENANT not in cluster.machine.tenant_numbers()
    assert TENANT not in restored(cluster).tenant_numbers()
    assert cluster.machine.counts()["clients"] == 0
    assert TENANT not in cluster.machine._lock_table.sessions
    assert cluster.machine.due_ms() is None


def test_late_message_does_not_reset_or_revive_deleted_tenant(cluster: Cluster, acme: Client) -> None:
    acme.acquire("a", ttl=1000)
    cluster.pass_time(1000)
    cluster.pass_time(CLIENT_IDLE_MS)
    assert cluster.machine.counts()["clients"] == 0
    delete(cluster)
    tell(cluster, QuotaShare(TENANT, 7, 9, 9, 9))
    delete(cluster)
    row = cluster.machine._lock_table.tenants[TENANT]
    assert (row.last_token, row.held_max, row.is_deleted) == (1, 0, True)
    cluster.pass_time(CLIENT_IDLE_MS)
    assert TENANT not in cluster.machine.tenant_numbers()


@pytest.mark.parametrize("steps", [2, 1000])
def test_deleted_tenant_leaves_the_snapshot_before_any_deadline(steps: int, monkeypatch: pytest.MonkeyPatch) -> None:
    group, day_ms = Group(), limits.TTL_MS_MAX
    for tenant, name in ((1, "kept"), (TENANT, "secret")):
        group.client(tenant).mark(f"{name}-exported", MarkKind.GATE)
    assert group.export(slots=tuple(sorted([slot_of(1, "kept-exported"), slot_of(TENANT, "secret-exported")]))).slots
    kept = group.one.acquire("kept", ttl=day_ms).token
    for number in range(5):
        client, name = group.client(TENANT), f"secret{number}"
        client.release(f"{name}-ended", client.acquire(f"{name}-ended").token)
        client.acquire(name, ttl=day_ms, lock_delay_ms=60_000, metadata=b"secret")
        client.acquire(f"{name}-session", lease=client.open(bytes([number]) * 16, ttl=day_ms))
        client.acquire("secret0", ttl=day_ms, wait=60_000)
        client.mark(f"{name}-offer", MarkKind.OFFER)
    monkeypatch.setattr(limits, "STEPS_PER_ENTRY_MAX", steps)
    monkeypatch.setattr(limits, "FREED_PER_ENTRY_MAX", steps)
    delete(group)
    for _ in range(100):
        copy = restored(group)
        group.entry()
        copy.apply(*group.log[-1])
        assert copy.rows_digest() == group.machine.rows_digest()
        invariants.check_rows(group.machine)
        if not group.machine.has_backlog:
            break
    snapshot = b"".join(group.machine.export())
    assert (b"secret" in snapshot, b"kept-exported" in snapshot, group.machine.has_backlog) == (False, True, False)
    assert group.one.check("kept", kept)
    group.pass_time(day_ms + CLIENT_IDLE_MS - 1)
    assert group.machine.share_of(TENANT) == (0, 0, 0)
    assert group.machine.has_tenant(TENANT), "a late quota share must not revive it"
    group.pass_time(1)
    assert not group.machine.has_tenant(TENANT)


def erase(group: Group) -> None:
    delete(group, 1)
    while group.machine.has_backlog:
        group.entry()


@pytest.mark.parametrize("splits", [False, True])
def test_erased_lock_is_not_granted_by_groups_that_have_missed_the_deletion(splits: bool) -> None:
    groups = [Group(), Group(slots=()), Group(slots=())]
    assert groups[0].one.acquire(NAME, ttl=limits.TTL_MS_MAX).status == Status.OK
    erase(groups[0])
    groups[0].pass_time(limits.TTL_MS_MAX - 1)
    for move, (source, target) in enumerate(pairwise(groups), start=1):
        step = ExportNames(move, (SLOT,), move, move + 1) if splits else ExportSlots(move, (SLOT,))
        assert (source.step(step), target.step(source.machine.exported)) == (Status.OK, Status.OK)
        tell(target, QuotaShare(1, 9, 100, 100, 100))
        assert target.machine.owns(SLOT)
        assert target.one.acquire(NAME).status == Status.UNREGISTERED


@pytest.mark.parametrize("level", [ERASURE_LEVEL - 1, ERASURE_LEVEL])
def test_export_that_loses_a_key_before_its_import_carries_the_deletion(level: int) -> None:
    source, target = Group(), Group(slots=(), level=level)
    assert create_key(source.one, NAME).status == Status.OK
    assert source.export().slots
    erase(source)
    assert target.step(source.machine.exported) == Status.OK, "an interrupted upgrade must not strand the slot"
    assert create_key(target.one, NAME).status in (Status.QUOTA_TTL, Status.UNREGISTERED)


def test_export_carries_a_deletion_from_before_the_upgrade() -> None:
    source, target = Group(level=ERASURE_LEVEL - 1), Group(slots=())
    assert create_key(source.one, NAME).status == Status.OK
    delete(source, 1)
    source.control(level=ERASURE_LEVEL)
    assert source.export().slots
    assert target.step(source.machine.exported) == Status.OK
    assert create_key(target.one, NAME).status == Status.UNREGISTERED


def test_entry_that_erases_many_tenants_reads_the_last_export_once(monkeypatch: pytest.MonkeyPatch) -> None:
    group, decoded = Group(), []
    for tenant in (1, 2, TENANT):
        group.client(tenant).mark(f"name-{tenant}", MarkKind.GATE)
    assert len(group.export(slots=tuple(slot_of(tenant, f"name-{tenant}") for tenant in (1, 2, TENANT))).slots) == 3
    shares = [QuotaShare(tenant, DELETED_VERSION, 0, 0, 0) for tenant in range(2, 50)]
    group.entry(internal_request(Kind.ALLOT, [Options(quota_share=share) for share in shares]))
    monkeypatch.setattr(move_records, "decode_import", lambda data: decoded.append(data) or decode_import(data))
    while group.machine.has_backlog:
        decoded.clear()
        group.entry()
        assert len(decoded) <= 1
    rows = decode_import(group.machine.exported).rows
    assert [row.tenant for row in rows if isinstance(row, MovedDeletion)] == [2, TENANT]
    assert {row.tenant for row in rows if not isinstance(row, MovedDeletion)} == {1}


class World:
    """The meta group, one lock group, and the messages between them."""

    def __init__(self) -> None:
        groups = tuple(GroupRecord(group, (1,)) for group in (0, GROUP))
        self.meta = Meta(msgspec.structs.replace(meta_of(), groups=groups))
        self.locks = Cluster()

    def carry(self) -> None:
        """Send the quota shares to the lock group, and its usage report back."""
        for quota_share in list(self.meta.machine.quota_shares.unconfirmed_shares(GROUP)):
            tell(self.locks, quota_share)
        self.report(self.locks.machine.take_tenants_to_report())

    def report(self, numbers: set[int]) -> None:
        machine, quota_shares = self.locks.machine, self.meta.machine.quota_shares
        uses = [use for use in map(machine.take_usage, sorted(numbers)) if quota_shares.would_change(GROUP, use)]
        op = Op(Kind.REPORT, options=Options(change=encode(Report(GROUP, uses))))
        entry = build_entry(1, 10, [frame(0, section(0, 0, [op]))])
        self.meta.machine.apply(self.meta.machine.applied_index + 1, 1, entry)

    def rows(self) -> tuple[int, int, int]:
        snapshot = b"".join(self.locks.machine.export())
        return len(self.locks.machine.tenant_numbers()), len(self.meta.machine.quota_shares.export()), len(snapshot)


def test_created_and_deleted_tenants_leave_no_rows() -> None:
    world = World()
    world.carry()
    before = world.rows()
    for number in range(200):
        tenant = world.meta.make(create(f"acme{number}")).tenant
        assert tenant == 2 + number, "a number is given once"
        world.carry()
        if tenant not in (2, 3):  # these two already have quota shares in the group's genesis
            client = world.locks.client(tenant)
            client.open(b"s" * 16, ttl=1000)
            assert client.acquire("a", ttl=1000).status == Status.OK
        world.meta.make(SuspendTenant(f"acme{number}"))
        world.meta.make(DeleteTenant(f"acme{number}"))
        world.carry()
        assert list(world.meta.machine.quota_shares.unconfirmed_shares(GROUP)) == []
    world.locks.pass_time(1000)
    world.locks.pass_time(CLIENT_IDLE_MS)
    world.locks.pass_time(limits.TTL_MS_MAX + CLIENT_IDLE_MS)
    tenants, shares, snapshot = world.rows()
    assert (tenants, shares) == (before[0] - 2, before[1])
    assert snapshot < before[2] + 64
    assert world.locks.machine.take_tenants_to_report() == set()
    assert world.locks.machine.counts()["clients"] == 0


def test_row_recreated_by_late_message_is_reported_and_removed() -> None:
    world = World()
    tenant = world.meta.make(create()).tenant
    world.carry()
    world.meta.make(SuspendTenant("acme"))
    world.meta.make(DeleteTenant("acme"))
    world.carry()
    world.locks.entry()
    world.locks.pass_time(limits.TTL_MS_MAX + CLIENT_IDLE_MS)
    assert tenant not in world.locks.machine.tenant_numbers()
    assert world.locks.client(tenant).number == 0
    tell(world.locks, QuotaShare(tenant, 1, 9, 9, 9))
    assert world.locks.client(tenant).number == 1
    world.report(set(world.locks.machine.tenant_numbers()))
    world.carry()
    for _ in range(2):
        world.locks.pass_time(limits.TTL_MS_MAX + CLIENT_IDLE_MS)
    assert tenant not in world.locks.machine.tenant_numbers()
    assert list(world.meta.machine.quota_shares.unconfirmed_shares(GROUP)) == []
