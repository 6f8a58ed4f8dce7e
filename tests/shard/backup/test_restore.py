"""The state with which a restored cluster starts, and the directories that a restore writes."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from msgspec import convert
from msgspec.structs import replace

from holdfast_common.protocol.changes import Change, CreateKey, RotateKeyWithExpiry
from holdfast_common.protocol.frames import Kind, MarkKind, Options, QuotaShare, Status, encode
from holdfast_common.protocol.levels import NEWEST, OLDEST, TOKENS_PER_SECOND_BITS, stamp_of
from holdfast_common.protocol.names import slot_of
from holdfast_common.protocol.recipes import JobPage, RunOutcome
from holdfast_common.protocol.redis_keys import FOREVER, KeyType, KeyView
from holdfast_common.protocol.security.api_keys import new_key
from holdfast_common.protocol.tenants import KeyRole
from holdfast_shard.backup.file import Backup, BackupWriter, Part
from holdfast_shard.backup.restore import Restore
from holdfast_shard.backup.summary import summarize
from holdfast_shard.formation import (
    FormationError,
    create_directory,
    load_directory,
    new_formation,
    require_journal,
    unpack_slots,
)
from holdfast_shard.machine import META_GROUP, Control, LockMachine, MetaMachine, build_entry
from tests.shard.machine import invariants
from tests.shard.machine.driver import PLENTY, Client, Cluster, Op, frame, section
from tests.shard.machine.key_driver import create, delete, found, state, update
from tests.simulation.disk import SimDisk
from tests.support.offline import write_restored

GATE, WINDOW, OFFER = MarkKind.GATE, MarkKind.WINDOW, MarkKind.OFFER
TAKEN_MS = 1_850_000_000_000
NOW_MS = TAKEN_MS + 600_000
USED_MS = NOW_MS + 59_999
"""The start of the last window that counts as used."""
CLOSED_MS = 5000
ADDRESSES = ("127.0.0.1:7001", "127.0.0.1:7002", "127.0.0.1:7003")


class Machines:
    """The state machines of a cluster, without nodes."""

    def __init__(self, folder: Path, groups: int = 1, held: int = PLENTY, level: int = NEWEST) -> None:
        formation = new_formation(ADDRESSES, groups, 3, 0).formation
        tenants = tuple(replace(each, quotas=replace(each.quotas, held=held)) for each in formation.tenants)
        self.formation = replace(formation, tenants=tenants, first_level=level)
        self.meta = MetaMachine(self.formation.meta(), level)
        self.groups = {group: Cluster(LockMachine(genesis)) for group, genesis in self.formation.geneses().items()}
        self.folder = folder
        self.ahead_ms = 0
        """The error of the nodes' clocks that the backup records."""
        self.stamp(stamp_of(TAKEN_MS / 1000))

    @property
    def first(self) -> Cluster:
        return self.groups[1]

    def stamp(self, stamp: int) -> None:
        for group in self.groups.values():
            group.append(build_entry(group.term, group.elapsed, [], Control(0, stamp)))

    def names_in(self, group: int, count: int) -> list[str]:
        owners = unpack_slots(self.formation.slots)
        return [name for name in map("name/{}".format, range(99)) if owners[slot_of(1, name)] == group][:count]

    def back_up(self, lost: Iterable[int] = ()) -> Path:
        machines = {group: each.machine for group, each in self.groups.items()} | {META_GROUP: self.meta}
        with BackupWriter(self.folder / "backup", self.formation.cluster) as writer:
            for group in machines.keys() - set(lost):
                writer.add(Part(group, TAKEN_MS, self.ahead_ms), machines[group].export())
            writer.finish()
        return self.folder / "backup"

    def restore(self, lost: Iterable[int] = (), *, opened: bool = True, **given: Any) -> Restore:
        """Replace all machines with those of a restored cluster."""
        with Backup(self.back_up(lost)) as backup:
            made = restore_of(backup, **given)
            self.formation = made.formation
            self.meta.restore(made.chunks(META_GROUP))
            for group, genesis in made.formation.geneses().items():
                machine = LockMachine(genesis)
                machine.restore(made.chunks(group))
                self.groups[group] = Cluster(machine)
                self.groups[group].pass_time(CLOSED_MS if opened else 0)
        return made


def restore_of(backup: Backup, now_ms: int = NOW_MS, *, rerun_windows: bool = False) -> Restore:
    return Restore(backup, ADDRESSES, replicas=3, closed_ms=CLOSED_MS, rerun_windows=rerun_windows, now_ms=now_ms)


def claim(client: Client, wait: int = 0) -> Any:
    return client.op(Kind.CLAIM, "orders/", wait=wait, options=Options())


def mark(client: Client, name: str, kind: int, value: int, ttl: int = 0) -> tuple[Status, int]:
    answer = client.mark(name, kind, value, ttl)
    return answer.status, answer.token


@pytest.fixture
def cluster(tmp_path: Path) -> Machines:
    return Machines(tmp_path)


def test_restore_drops_all_that_belongs_to_clients_and_keeps_history_and_totals(cluster: Machines) -> None:
    old = cluster.first.client()
    old.release("past", old.acquire("past", request=bytes(16)).token)
    old.acquire("delayed", ttl=100, lock_delay_ms=60_000)
    old.acquire("held", lease=old.open(bytes(16)))
    old.mark("held", GATE, 7)
    assert cluster.first.client().acquire("held", wait=9000).status == Status.QUEUED
    assert claim(old, wait=9000).status == Status.QUEUED
    cluster.first.pass_time(200)
    totals, history = cluster.first.machine.totals_of(1), old.look(Kind.HISTORY, "past").detail
    cluster.restore(opened=False)
    machine = cluster.first.machine
    counts = {"closed_ms": CLOSED_MS, "held": 1, "waiters": 0, "sessions": 0, "clients": 0, "slots": 4096}
    assert machine.counts() == counts | {"stragglers": 0}
    assert machine.totals_of(1) == totals
    cluster.first.pass_time(CLOSED_MS)
    new = cluster.first.client()
    assert len(str(new.look(Kind.HISTORY, "past").detail)) >= len(str(history)) > 30
    old.cluster = cluster.first
    assert old.acquire("other").status == Status.UNREGISTERED
    assert [new.acquire(name).status for name in ("held", "delayed")] == [Status.OK] * 2
    assert new.acquire("past", request=bytes(16)).status == Status.OK


def test_restore_keeps_the_expiry_of_api_keys(cluster: Machines) -> None:
    (old,) = cluster.formation.tenants[1].keys
    rotation = RotateKeyWithExpiry(old.id, "n" * 12, old.salt, old.digest, 1000, 9000)
    change = Op(Kind.CHANGE, options=Options(change=encode(Change(bytes(16), old.id, "", TAKEN_MS, rotation))))
    cluster.meta.apply(1, 1, build_entry(1, 0, [frame(0, section(0, 0, [change]))]))
    cluster.restore()
    ends = {key: expiry.expires_ms - TAKEN_MS for key, expiry in cluster.meta.record.key_expiries.items()}
    assert ends == {old.id: 1000, rotation.id: 9000}


def test_restore_keeps_an_operator_key_limited_to_tenants(cluster: Machines) -> None:
    (first,) = cluster.formation.tenants[0].keys
    creation = CreateKey("operator", new_key("sign-up", KeyRole.TENANTS, "", TAKEN_MS)[0])
    change = Op(Kind.CHANGE, options=Options(change=encode(Change(bytes(16), first.id, "", TAKEN_MS, creation))))
    cluster.meta.apply(1, 1, build_entry(1, 0, [frame(0, section(0, 0, [change]))]))
    cluster.restore()
    assert creation.key in cluster.meta.record.tenants[0].keys


def test_restored_share_covers_a_large_sorted_set(cluster: Machines) -> None:
    create(cluster.first.client(), "readers", bytes(5000), key_type=KeyType.SORTED_SET)
    cluster.restore(opened=False)
    invariants.check(cluster.first.machine)
    assert cluster.first.machine.usage_of(1)[0] == 5


def test_restore_keeps_redis_keys_revoked_and_lists_those_without_a_ttl(cluster: Machines) -> None:
    old = cluster.first.client()
    for name, ttl in (("ended", 1000), ("orders/1", 9000), ("forever", FOREVER)):
        create(old, name, ttl=ttl)
    old.mark("orders/1", OFFER)
    cluster.first.pass_time(1000)
    with Backup(cluster.back_up()) as backup:
        summary = summarize(backup)
    assert (summary.redis_keys, summary.marks, summary.longest_lease_ms) == (2, 1, 8000)
    assert [name for _, name in cluster.restore(opened=False).keys_without_ttl()] == ["forever"]
    group, new = cluster.first, cluster.first.client()
    invariants.check(group.machine)
    assert (create(new, "ended").status, group.machine.usage_of(1)[0]) == (Status.MOVED, 3)
    assert found(update(new, "orders/1", ttl=60_000, was=b"v")) == KeyView(KeyType.FOREIGN, b"", 8000)
    group.pass_time(7999)
    assert (create(new, "ended").status, claim(new, wait=9000).status) == (Status.OK, Status.QUEUED)
    group.pass_time(1)
    assert group.granted() == ["orders/1"]
    assert state(new, "forever") == KeyView(KeyType.FOREIGN, b"", FOREVER)
    assert delete(new, "forever", was=b"v").status == create(new, "forever").status == Status.OK
    invariants.check(group.machine)


def test_group_postpones_grants_and_marks_until_its_clock_has_counted_the_closed_time(cluster: Machines) -> None:
    cluster.first.client().mark("orders/1", OFFER)
    cluster.restore(opened=False)
    group, client = cluster.first, cluster.first.client()

    def statuses() -> set[Status]:
        return {client.acquire("a").status, claim(client).status, client.mark("a", GATE, 1).status}

    group.pass_time(CLOSED_MS - 1)
    group.restart()
    assert group.machine.has_running_timers
    assert statuses() == {Status.MOVED}
    group.pass_time(1)
    assert statuses() == {Status.OK}


@pytest.mark.parametrize(("passed_ms", "longest_ms"), [(1000, CLOSED_MS - 1000), (CLOSED_MS + 1000, 0)])
def test_backup_of_a_closed_cluster_reports_the_remaining_time_as_a_lease(
    cluster: Machines, passed_ms: int, longest_ms: int
) -> None:
    cluster.restore(opened=False)
    cluster.first.pass_time(passed_ms)
    with Backup(cluster.back_up()) as backup:
        assert summarize(backup).longest_lease_ms == longest_ms


def test_late_copy_of_a_postponed_acquire_has_no_effect(cluster: Machines) -> None:
    cluster.restore(opened=False)
    client, copy = cluster.first.client(), [Op(Kind.ACQUIRE, 1, "a")]
    client.run(copy)
    cluster.first.pass_time(CLOSED_MS)
    assert client.run(copy)[0].status == Status.MOVED


@pytest.mark.parametrize("ahead_s", [0, 86_400])
def test_new_tokens_and_clients_are_above_those_issued_after_the_backup(cluster: Machines, ahead_s: int) -> None:
    cluster.stamp(stamp_of(TAKEN_MS / 1000) + ahead_s)
    old = cluster.first
    made = cluster.restore()
    old.append(build_entry(old.term, 0, [], Control(0, stamp_of(NOW_MS / 1000) + ahead_s + 59)))
    last, first = old.client(), cluster.first.client()
    assert last.number < first.number
    assert last.acquire("a").token < made.token_floor < first.acquire("a").token
    assert made.token_floor >> TOKENS_PER_SECOND_BITS == stamp_of(NOW_MS / 1000) + ahead_s + 60


@pytest.mark.parametrize("evidence", ["recorded by the backup", "in the group clock"])
def test_new_tokens_are_above_those_of_later_leader_whose_clock_was_ahead(cluster: Machines, evidence: str) -> None:
    """The nodes' clocks are an hour ahead, but their last timestamp is an hour old and therefore looks right."""
    old = cluster.first
    if evidence == "recorded by the backup":
        cluster.ahead_ms = 3_600_000
    else:
        old.pass_time(3_600_000)
    made = cluster.restore()
    old.append(build_entry(old.term, old.elapsed, [], Control(0, stamp_of(NOW_MS / 1000) + 3600)))
    assert old.client().acquire("a").token < made.token_floor
    assert made.token_floor >> TOKENS_PER_SECOND_BITS == stamp_of(NOW_MS / 1000) + 3600 + 60


def test_gates_refuse_tokens_of_the_old_cluster_but_not_other_numbers(cluster: Machines) -> None:
    old = cluster.first.client()
    token = old.acquire("a").token
    old.mark("known", GATE, token)
    old.mark("counter", GATE, 7)
    floor = cluster.restore().token_floor
    cluster.first.restart()
    new = cluster.first.client()
    for gate in ("known", "unknown"):
        assert mark(new, gate, GATE, token + 1) == (Status.BUSY, floor)
        assert new.mark(gate, GATE, floor + 5).status == Status.OK
        assert mark(new, gate, GATE, token + 1) == (Status.BUSY, floor + 5)
    assert mark(new, "counter", GATE, 6) == (Status.BUSY, 7)
    assert new.mark("counter", GATE, 8).status == Status.OK


@pytest.mark.parametrize("asked", [0, TAKEN_MS + 1000, USED_MS])
def test_window_floor_acts_as_a_mark_of_every_name(cluster: Machines, asked: int) -> None:
    cluster.first.client().mark("known", WINDOW, TAKEN_MS)
    cluster.restore()
    new = cluster.first.client()
    for job in ("known", "unknown"):
        assert mark(new, job, WINDOW, asked) == (Status.BUSY, USED_MS)
        assert [each.value for each in new.view(job).marks] == [0]
        assert new.mark(job, WINDOW, USED_MS + 1).status == Status.OK
        assert mark(new, job, WINDOW, asked) == (Status.BUSY, USED_MS + 1)
    cluster.first.allow(held=2)
    assert new.mark("third", WINDOW, asked).status == Status.QUOTA_HELD


def test_rerun_windows_forgets_only_the_windows_since_the_backup(cluster: Machines) -> None:
    cluster.first.client().mark("known", WINDOW, TAKEN_MS)
    cluster.restore(rerun_windows=True)
    new = cluster.first.client()
    assert mark(new, "known", WINDOW, TAKEN_MS) == (Status.BUSY, TAKEN_MS)
    assert new.mark("unknown", WINDOW, TAKEN_MS).status == Status.OK
    cluster.restore()
    cluster.restore(rerun_windows=True)
    assert mark(cluster.first.client(), "known", WINDOW, TAKEN_MS + 1) == (Status.BUSY, USED_MS)


def test_offers_keep_their_order_and_those_being_worked_on_follow(cluster: Machines) -> None:
    old = cluster.first.client()
    for number in (3, 1, 2):
        old.mark(f"orders/{number}", OFFER)
    assert claim(old).detail == "orders/3"
    cluster.restore()
    new = cluster.first.client()
    new.mark("orders/0", OFFER)
    claims = [claim(new) for _ in range(4)]
    assert [each.detail for each in claims] == ["orders/1", "orders/2", "orders/3", "orders/0"]
    assert new.op(Kind.WITHDRAW, "orders/1", token=claims[0].token).status == Status.OK


def test_mark_keeps_the_time_that_it_had_left(cluster: Machines) -> None:
    cluster.first.client().mark("a", GATE, 7, ttl=60_000)
    cluster.first.pass_time(20_000)
    cluster.restore()
    cluster.first.pass_time(40_000 - CLOSED_MS - 1)
    assert cluster.first.machine.counts()["held"] == 1
    cluster.first.pass_time(1)
    assert cluster.first.machine.counts()["held"] == 0


@pytest.mark.parametrize(("held", "shares"), [(10, [9, 1]), (8, [8, 0]), (6, [0, 0])])
def test_quota_is_split_anew_and_covers_the_marks(tmp_path: Path, held: int, shares: list[int]) -> None:
    cluster = Machines(tmp_path, groups=2, held=held)
    cluster.first.allow(held=8, version=50)
    old = cluster.first.client()
    for name in cluster.names_in(1, 8):
        old.mark(name, GATE, 1)
    cluster.restore()
    assert [each.machine.share_of(1)[0] for each in cluster.groups.values()] == shares
    for number, group in cluster.groups.items():
        share = cluster.meta.quota_shares.quota_share(1, number)
        assert (share.version, share.held) == (group.machine.take_usage(1).version, shares[number - 1])


def test_rows_of_a_tenant_that_the_meta_group_lacks_are_dropped(cluster: Machines) -> None:
    allot = Op(Kind.ALLOT, options=Options(quota_share=QuotaShare(2, 1, 9, 9, 9)))
    cluster.first.entry(frame(0, section(0, 0, [allot])))
    stranger = cluster.first.client(2)
    stranger.release("secret", stranger.acquire("secret").token)
    assert stranger.mark("secret", GATE, 1).status == Status.OK
    cluster.restore()
    assert cluster.first.machine.tenant_numbers() == [1]
    assert b"secret" not in b"".join(cluster.first.machine.export())


def test_group_that_the_backup_lacks_starts_empty_with_its_slots_and_floors(tmp_path: Path) -> None:
    cluster = Machines(tmp_path, groups=2)
    floor = cluster.restore(lost=[2]).token_floor
    new, [name] = cluster.groups[2].client(), cluster.names_in(2, 1)
    assert new.acquire(name).token == floor + 1
    assert mark(new, name, GATE, floor - 1) == (Status.BUSY, floor)


@pytest.mark.parametrize("level", range(OLDEST, NEWEST + 1))
def test_new_cluster_has_the_old_tenants_a_newer_table_and_the_newest_level(tmp_path: Path, level: int) -> None:
    cluster = Machines(tmp_path, level=level)
    cluster.first.client().acquire("a")
    old, secret = cluster.meta.record, cluster.formation.secret
    cluster.restore()
    new = cluster.meta.record
    assert (new.tenants, new.table.groups, new.table.version) == (old.tenants, old.table.groups, NOW_MS)
    assert old.cluster != new.cluster == cluster.formation.cluster
    assert secret != cluster.formation.secret
    assert cluster.meta.level == cluster.first.machine.level == cluster.formation.requires == NEWEST
    record = cluster.meta.tenancy.audit.tail[-1].record
    assert (record.action, record.after["from"]) == ("cluster.restore", old.cluster)
    assert cluster.first.client().acquire("a").status == Status.OK
    cluster.restore(now_ms=NOW_MS - 1000)
    assert cluster.meta.record.table.version == NOW_MS + 1


def test_restore_with_an_implausible_clock_is_refused(cluster: Machines) -> None:
    with pytest.raises(FormationError, match="the clock of this machine is wrong"):
        cluster.restore(now_ms=86_400_000)


def test_directory_without_its_snapshots_is_refused(cluster: Machines, tmp_path: Path) -> None:
    with Backup(cluster.back_up()) as backup, closing(create_directory(tmp_path / "node-2")) as disk:
        write_restored(restore_of(backup), {1: SimDisk(), 2: disk, 3: SimDisk()})
        formation, _ = load_directory(disk)
        require_journal(disk, formation, 2, has_journal=False)
        next((tmp_path / "node-2").glob("snapshot-1-*")).unlink()
        with pytest.raises(FormationError, match="has no snapshot of group 1"):
            require_journal(disk, formation, 2, has_journal=False)


def test_sample_backup_is_restored_with_its_marks_and_nothing_else() -> None:
    with Backup(Path(__file__).with_name("version-1.backup")) as backup:
        made, counts = restore_of(backup), Counter()
        for group, genesis in made.formation.geneses().items():
            machine = LockMachine(genesis)
            machine.restore(made.chunks(group))
            counts += machine.counts()
        assert counts == {"held": summarize(backup).marks, "slots": 4096, "closed_ms": 2 * CLOSED_MS}


def test_jobs_keep_their_records_and_lapsed_ones_use_no_quota(cluster: Machines) -> None:
    old = cluster.first.client()
    for name, ttl in (("running", 0), ("stopped", 10)):
        token = old.acquire(name).token
        old.mark(name, WINDOW, 1000, ttl)
    old.op(Kind.RELEASE, "stopped", token=token, ttl=RunOutcome.SUCCEEDED)
    cluster.first.pass_time(10)
    with Backup(cluster.back_up()) as backup:
        assert summarize(backup).marks == 1
    (cluster.folder / "backup").unlink()
    cluster.restore()
    jobs = convert(cluster.first.client().look(Kind.JOBS).detail, JobPage).jobs
    assert [(job.outcome, job.is_overdue) for job in jobs] == [(RunOutcome.LOST, False), (RunOutcome.SUCCEEDED, True)]
    assert [job.window_ms for job in jobs] == [1000, 1000]
    assert cluster.first.machine.counts()["held"] == 1
