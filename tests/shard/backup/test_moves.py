"""Backups from directories, and restores, whose snapshots disagree about the slots that were moving."""

from __future__ import annotations

from pathlib import Path

import pytest
from msgspec import convert

from holdfast_common.protocol.admin.backup import AUDIT_ACTION
from holdfast_common.protocol.changes import Note
from holdfast_common.protocol.frames import Kind, MarkKind, Options, Status, encode
from holdfast_common.protocol.levels import NEWEST
from holdfast_common.protocol.names import slot_of
from holdfast_common.protocol.recipes import JobPage
from holdfast_common.protocol.redis_keys import FOREVER
from holdfast_common.protocol.tenants import OPERATOR
from holdfast_shard.backup.directories import Survivors
from holdfast_shard.backup.file import Backup, BackupWriter
from holdfast_shard.backup.restore import Restore
from holdfast_shard.backup.summary import summarize
from holdfast_shard.machine import Genesis, LockMachine, MetaMachine
from holdfast_shard.machine.meta_state.slot_moves import Move, MoveEnd
from holdfast_shard.machine.move_records import MoveStatus, PauseSlots
from tests.shard.backup.history import TAKEN_MS, History
from tests.shard.machine import invariants
from tests.shard.machine.driver import Cluster
from tests.shard.machine.key_driver import create, state, update

GATE, WINDOW, OFFER = MarkKind.GATE, MarkKind.WINDOW, MarkKind.OFFER
SAMPLE = Path(__file__).with_name("version-1-moving.backup")
NOW_MS = 1_850_000_000_000


class Restored:
    """The state machines of a cluster that is restored from a file."""

    def __init__(self, path: Path) -> None:
        with Backup(path) as backup:
            self.summary = summarize(backup)
            made = Restore(backup, ["127.0.0.1:7001"], replicas=1, closed_ms=0, rerun_windows=True, now_ms=NOW_MS)
            self.meta = MetaMachine(made.formation.meta())
            self.meta.restore(made.chunks(0))
            self.groups = {}
            for group, genesis in made.formation.geneses().items():
                machine = LockMachine(genesis)
                machine.restore(made.chunks(group))
                self.groups[group] = Cluster(machine)

    def marks(self, name: str) -> dict[int, dict[int, int]]:
        """Return the value of each kind of mark of the name, for every group that owns its slot."""
        owners = {number: each for number, each in self.groups.items() if each.machine.owns(slot_of(1, name))}
        return {number: {m.kind: m.value for m in each.client().view(name).marks} for number, each in owners.items()}

    def held(self) -> dict[int, int]:
        return {number: each.machine.counts()["held"] for number, each in self.groups.items()}


@pytest.fixture
def history() -> History:
    history = History()
    history.set_cluster(groups=2)
    return history


def begin(history: History, name: str, source: int = 1, target: int = 2) -> None:
    history.step(0, encode(Move(1, source, target, (slot_of(1, name),))))


def end(history: History, name: str) -> None:
    history.step(0, encode(MoveEnd(1, (slot_of(1, name),))))


def rescue(folder: Path, *directories: Path, fill: Path | None = None) -> Restored:
    earlier = None if fill is None else Backup(fill)
    with Survivors(directories, earlier, print) as survivors, BackupWriter(folder / "out", survivors.cluster) as writer:
        survivors.write(writer)
        writer.finish()
    if earlier is not None:
        earlier.close()
    return Restored(folder / "out")


STAGES = ("recorded", "paused", "exported", "imported", "ended")


@pytest.mark.parametrize("meta_at", ["recorded", "ended"])
@pytest.mark.parametrize("target_at", ["recorded", "imported"])
@pytest.mark.parametrize("source_at", ["paused", "exported"])
def test_marks_reach_the_owner_in_the_table_at_whichever_step_each_group_stopped(
    tmp_path, history, meta_at, source_at, target_at
) -> None:
    (name,), stops, directories = history.names(1, 1), {0: meta_at, 1: source_at, 2: target_at}, []
    history.groups[1].client().mark(name, GATE, 7)
    steps = (
        lambda: begin(history, name),
        lambda: history.step(1, encode(PauseSlots(1, (slot_of(1, name),), 4000))),
        lambda: history.export(1, 1, name),
        lambda: history.step(2, history.groups[1].machine.exported),
        lambda: end(history, name),
    )
    for stage, step in zip(STAGES, steps, strict=True):
        step()
        for group in (group for group in stops if stops[group] == stage):
            directories.append(history.store(tmp_path / f"node-{group}", group + 1, groups=(group,)))
    new, owner = rescue(tmp_path, *directories), 2 if meta_at == "ended" else 1
    assert (new.marks(name), new.summary.marks, sum(new.held().values())) == ({owner: {GATE: 7}}, 1, 1)
    is_stale = (meta_at, source_at, target_at) == ("ended", "exported", "recorded")
    assert new.summary.slots_missing == is_stale, "the target may have served the slot since the export"
    assert (new.meta.move, new.meta.last_move) == (None, 0)
    assert all(
        (each.machine.move_status(), each.machine.exported) == (MoveStatus(level=NEWEST), b"")
        for each in new.groups.values()
    )
    assert new.groups[owner].client().acquire(name).status == Status.OK


def test_higher_of_two_marks_wins(tmp_path, history) -> None:
    (name,) = history.names(1, 1)
    source, target = history.groups[1].client(), history.groups[2].client()
    source.mark(name, GATE, 7)
    source.mark(name, WINDOW, 900)
    stale = history.store(tmp_path / "stale", 1, groups=(0, 1))
    history.move(1, 1, 2, name)
    target.op(Kind.UNMARK, name)
    target.mark(name, GATE, 8)
    target.mark(name, WINDOW, 5)
    new = rescue(tmp_path, stale, history.store(tmp_path / "recent", 2, groups=(2,)))
    assert (new.marks(name), new.held()) == ({1: {GATE: 8, WINDOW: 900}}, {1: 2, 2: 0})


def test_later_of_two_redis_keys_wins(tmp_path, history) -> None:
    (name,) = history.names(1, 1)
    create(history.groups[1].client(), name, b"old", FOREVER)
    stale = history.store(tmp_path / "stale", 1, groups=(0, 1))
    history.move(1, 1, 2, name)
    update(history.groups[2].client(), name, 1, b"new", ttl=5000)
    new = rescue(tmp_path, stale, history.store(tmp_path / "recent", 2, groups=(2,)))
    [holder] = new.groups[1].client().view(name).holders
    assert (holder.metadata, holder.remaining_ms, new.held()) == (b"new", 5000, {1: 1, 2: 0})


@pytest.mark.parametrize("is_imported", [False, True])
def test_moving_redis_keys_are_restored_with_their_remaining_time(tmp_path, history, is_imported) -> None:
    names, source = history.names(1, 2), history.groups[1]
    history.groups[2].pass_time(500_000)
    for name, ttl in zip(names, (60_000, FOREVER), strict=True):
        create(source.client(), name, ttl=ttl)
    source.pass_time(20_000)
    history.export(1, 1, *names)
    if is_imported:
        history.step(2, source.machine.exported)
    group = Restored(history.back_up(tmp_path / "file")).groups[1]
    assert [state(group.client(), name).remaining_ms for name in names] == [40_000, FOREVER]
    invariants.check(group.machine)


def test_export_that_the_source_has_kept_does_not_bring_back_work_done_since(tmp_path, history) -> None:
    (name,) = history.names(1, 1)
    history.groups[1].client().mark(name, OFFER)
    history.move(1, 1, 2, name)
    assert history.groups[2].client().op(Kind.WITHDRAW, name).status == Status.OK
    assert Restored(history.back_up(tmp_path / "file")).marks(name) == {1: {}}


@pytest.mark.parametrize("is_imported", [False, True])
def test_mark_from_another_group_keeps_its_remaining_time_and_its_offers_follow_in_order(
    tmp_path, history, is_imported
) -> None:
    own, *moved = history.names(1, 4)
    source, client = history.groups[1], history.groups[1].client()
    history.groups[2].pass_time(500_000)
    for name in (*reversed(moved), own):
        client.mark(name, OFFER)
    client.mark(moved[0], GATE, 7, ttl=60_000)
    source.pass_time(20_000)
    history.export(1, 1, *moved)
    if is_imported:
        history.step(2, source.machine.exported)
    group = Restored(history.back_up(tmp_path / "file")).groups[1]
    group.pass_time(39_999)
    assert group.machine.counts()["held"] == 5
    group.pass_time(1)
    assert group.machine.counts()["held"] == 4
    worker = group.client()
    assert [worker.op(Kind.CLAIM, "jobs/", options=Options()).detail for _ in range(4)] == [own, *reversed(moved)]


def test_job_in_an_export_keeps_the_window_of_its_run(tmp_path, history) -> None:
    (name,), client = history.names(1, 1), history.groups[1].client()
    token = client.acquire(name).token
    client.mark(name, MarkKind.WINDOW, 7000)
    client.release(name, token)
    history.export(1, 1, name)
    group = Restored(history.back_up(tmp_path / "file")).groups[1]
    assert [job.window_ms for job in convert(group.client().look(Kind.JOBS).detail, JobPage).jobs] == [7000]


def test_slot_that_moved_to_a_lost_group_comes_from_the_group_that_had_it_in_the_earlier_backup(
    tmp_path, history
) -> None:
    moved, done, other = history.names(1, 3)
    client = history.groups[1].client()
    client.mark(moved, GATE, 7)
    client.mark(done, OFFER)
    earlier = history.back_up(tmp_path / "earlier")
    client.op(Kind.WITHDRAW, done)
    begin(history, moved)
    history.move(1, 1, 2, moved)
    end(history, moved)
    history.export(2, 1, other)  # The source keeps only its last export.
    node = history.store(tmp_path / "node", 1, groups=(0, 1))
    assert rescue(tmp_path, node).summary.slots_missing == 2049
    new = rescue(tmp_path, node, fill=earlier)
    assert (new.summary.slots_missing, new.marks(moved), new.marks(done)) == (0, {2: {GATE: 7}}, {1: {}})
    assert rescue(tmp_path, node, fill=(tmp_path / "out").rename(earlier)).marks(moved) == {2: {GATE: 7}}


def test_marks_of_a_group_that_an_older_meta_group_lacks_return_to_the_owner_in_its_table(tmp_path, history) -> None:
    (name,) = history.names(1, 1)
    shares = history.formation.genesis(1).quota_shares
    history.groups[3] = Cluster(LockMachine(Genesis(history.formation.cluster, 3, (), shares)))
    history.groups[1].client().mark(name, GATE, 7)
    history.move(1, 1, 3, name)
    history.groups[3].client().mark(name, GATE, 8)
    node = history.store(tmp_path / "node", 1)
    history.store_snapshot(node, 3)
    assert rescue(tmp_path, node).marks(name) == {1: {GATE: 8}}


def test_sample_with_an_unfinished_export_and_a_supplement_is_restored_whole() -> None:
    exported, lost, stayed = History().names(1, 3)
    with Backup(SAMPLE) as backup:
        assert [(part.group, part.slots) for part in backup.supplements] == [(1, (slot_of(1, lost),))]
    new = Restored(SAMPLE)
    assert [new.marks(name) for name in (exported, lost, stayed)] == [{1: {GATE: 2}}, {2: {GATE: 1}}, {1: {GATE: 2}}]
    assert (new.summary.marks, new.summary.slots_missing, new.meta.layout.lock_groups) == (3, 0, 2)


def test_time_of_the_last_completed_backup_survives_a_snapshot_and_a_restore_sets_it(tmp_path) -> None:
    history = History()
    meta = history.groups[0]
    history.change(Note(OPERATOR, AUDIT_ACTION, "cluster", outcome="5 bytes"), when_ms=7000)
    history.change(Note(OPERATOR, AUDIT_ACTION, "cluster"), when_ms=8000)
    meta.restart()
    assert meta.machine.backed_up_ms == 7000
    assert Restored(history.back_up(tmp_path / "file")).meta.backed_up_ms == TAKEN_MS


def test_restore_keeps_the_wanted_shape_and_gives_a_drained_group_only_sessions(tmp_path, history) -> None:
    history.set_cluster(groups=1, pause_ms=70)
    slots = history.formation.genesis(2).slots
    for number, at in enumerate(range(0, len(slots), 32), start=1):
        history.step(0, encode(Move(number, 2, 1, slots[at : at + 32])))
        history.step(0, encode(MoveEnd(number, slots[at : at + 32])))
    new = Restored(history.back_up(tmp_path / "file"))
    assert (new.meta.layout.lock_groups, new.meta.layout.pause_ms, new.meta.quota_shares.drained_groups) == (1, 70, {2})
    quotas = new.meta.record.tenants[1].quotas
    shares = [tuple(each.machine.share_of(1)) for each in new.groups.values()]
    assert [share[:2] for share in shares] == [(quotas.held, quotas.waiters), (0, 0)]
    assert sum(share[2] for share in shares) == quotas.sessions
    assert [each.machine.counts()["slots"] for each in new.groups.values()] == [4096, 0]
