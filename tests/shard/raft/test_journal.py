"""Tests that the journal recovers all synced records in order, invents none, and rejects damaged data."""

from __future__ import annotations

import threading
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from itertools import accumulate
from pathlib import Path
from random import Random
from typing import Any
from unittest import mock

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from holdfast_shard.raft import segments as files
from holdfast_shard.raft.append_file import PREALLOCATED_BYTES
from holdfast_shard.raft.disk import Disk, RealDisk
from holdfast_shard.raft.disk_errors import DiskError, DiskFull, JournalFailed, JournalFull
from holdfast_shard.raft.journal import Journal
from holdfast_shard.raft.recovery import JournalDamaged, RecoveredGroup
from holdfast_shard.raft.segments import ENTRY, HEADER, SYNCED_UNKNOWN, Tombstone, highest_synced_write
from tests.shard.raft.journal_bugs import BUGS
from tests.simulation.disk import SimAppendFile, SimDisk

Entry = tuple[int, int, bytes]


def commit(journal: Journal) -> int:
    journal.flush()
    return journal.sync()


def segments(disk: Disk) -> list[str]:
    return [name for name in disk.names() if name.startswith("journal-")]


@dataclass
class ReadGroup:
    term: int = 0
    voted_for: int | None = None
    compacted_index: int = 0
    tombstone: Tombstone | None = None
    entries: list[Entry] = field(default_factory=list)


def entries_of(journal: Journal, group: int) -> list[Entry]:
    first, last = journal.indices(group)
    return [(index, *journal.read_entry(group, index)) for index in range(first, last + 1)]


def open_and_read(disk: Disk, **settings: Any) -> tuple[Journal, dict[int, ReadGroup]]:
    journal, recovered = Journal.open(disk, **settings)
    return journal, {
        group: ReadGroup(each.term, each.voted_for, each.compacted_index, each.tombstone, entries_of(journal, group))
        for group, each in recovered.items()
    }


def indices(recovered: dict[int, ReadGroup], group: int = 1) -> list[int]:
    return [entry[0] for entry in recovered[group].entries]


def written(disk: Disk, count: int = 10, **settings: int) -> Journal:
    journal, _ = Journal.open(disk, **settings)
    for index in range(1, count + 1):
        journal.append_entry(1, index, 1, b"payload %d" % index)
        commit(journal)
    return journal


def rest(journal: Journal) -> None:
    """Write and sync a sync record, as the engine loop does when the journal is idle."""
    if journal.append_sync_record() > journal.durable:
        commit(journal)


# Acknowledged records survive.


@dataclass(frozen=True)
class GroupModel:
    term: int = 0
    voted_for: int | None = None
    released: int = 0
    last: int = 0
    entries: tuple[Entry, ...] = ()
    """The entries after `released`."""
    tombstone: Tombstone | None = None


@dataclass
class Model:
    """The expected contents of the journal after each write number."""

    groups: dict[int, GroupModel] = field(default_factory=dict)
    history: list[tuple[int, dict[int, GroupModel]]] = field(default_factory=list)

    def note(self, number: int) -> None:
        self.history.append((number, dict(self.groups)))

    def go_back_to(self, number: int) -> None:
        self.groups = dict([state for at, state in self.history if at <= number][-1])
        self.history = [(number, dict(self.groups))]


class Schedule:
    """A random sequence of operations, crashes and kills on one journal with three groups and small segments."""

    def __init__(self, seed: int) -> None:
        self.rng = Random(seed)
        self.disk = SimDisk(seed=seed)
        self.segment_bytes = self.rng.choice((1024, 5_000, 30_000))
        self.entry_bytes_max = self.rng.choice((40, 900, 9_000))
        self.aside: list[Callable[[], None]] = []
        """The work that the journal has passed to another thread, which has not run it yet."""
        self.settings: dict[str, Any] = {"segment_bytes": self.segment_bytes, "run_aside": self.aside.append}
        self.journal, _ = Journal.open(self.disk, **self.settings)
        self.model = Model()
        self.model.note(self.journal.appended)

    def run(self, steps: int) -> None:
        actions: list[tuple[int, Callable[[], None]]] = [
            (30, self.entry), (3, self.truncate), (4, self.vote), (2, self.start), (6, self.release),
            (12, self.flush), (3, self.sync_alone), (12, self.sync), (1, self.mark), (1, self.restart),
            (1, self.delete), (10, self.run_aside),
        ]  # fmt: skip
        weights, functions = [weight for weight, _ in actions], [function for _, function in actions]
        for _ in range(steps):
            self.rng.choices(functions, weights)[0]()
        self.restart()

    def pick(self) -> tuple[int, GroupModel]:
        group = self.rng.choices((1, 2, 3), (20, 5, 1))[0]
        return group, self.model.groups.get(group, GroupModel())

    def became(self, group: int, model: GroupModel) -> None:
        self.model.groups[group] = model
        self.model.note(self.journal.appended)

    def entry(self) -> None:
        group, old = self.pick()
        if old.tombstone is not None:
            return
        index = old.last + 1 if old.last else self.rng.choice((1, 2, 50))
        payload = self.rng.randbytes(self.rng.randint(0, self.entry_bytes_max))
        self.journal.append_entry(group, index, old.term, payload)
        released = old.released if old.last else index - 1
        entries = (*old.entries, (index, old.term, payload))
        self.became(group, replace(old, last=index, released=released, entries=entries))

    def truncate(self) -> None:
        group, old = self.pick()
        if old.entries:
            at = self.rng.randint(max(old.released + 1, old.last - 4), old.last)
            self.journal.append_truncate(group, at)
            # Often keep the term, so that the same index and term are reused with a different payload.
            term = old.term + self.rng.randint(0, 1)
            entries = old.entries[: at - old.last - 1 or None]
            self.became(group, replace(old, last=at - 1, entries=entries))
            self.journal.append_vote(group, term, None)
            self.became(group, replace(self.model.groups[group], term=term, voted_for=None))

    def vote(self) -> None:
        group, old = self.pick()
        voted_for = self.rng.choice((None, 0, 1, 2))
        self.journal.append_vote(group, old.term + 1, voted_for)
        self.became(group, replace(old, term=old.term + 1, voted_for=voted_for))

    def start(self) -> None:
        group, old = self.pick()
        index = old.released + self.rng.randint(1, 12)
        held = next((entry[1] for entry in old.entries if entry[0] == index), None)
        term = self.rng.choice((held or 0, old.term))
        self.journal.append_snapshot_start(group, index, term)
        entries = tuple(entry for entry in old.entries if entry[0] > index) if held == term else ()
        last = old.last if held == term else index
        self.became(group, replace(old, released=index, last=last, entries=entries, tombstone=None))

    def delete(self) -> None:
        group, old = self.pick()
        term = old.entries[-1][1] if old.entries else old.term if old.last else 0
        self.journal.append_tombstone(group, old.last, term)
        model = GroupModel(old.term, old.voted_for, tombstone=old.tombstone or Tombstone(old.last, term))
        self.became(group, model)
        assert self.journal.stored(group) == RecoveredGroup(old.term, old.voted_for, tombstone=model.tombstone)

    def release(self) -> None:
        group, old = self.pick()
        if old.entries:
            index = self.rng.randint(old.released, old.last)
            self.journal.mark_compacted(group, index)
            entries = tuple(entry for entry in old.entries if entry[0] > index)
            self.became(group, replace(old, released=index, entries=entries))

    def flush(self) -> None:
        for group, model in self.model.groups.items():
            for index, term, payload in (*model.entries[:1], *model.entries[-1:]):
                assert self.journal.read_entry(group, index) == (term, payload)
        self.journal.flush()

    def run_aside(self) -> None:
        if self.aside:
            self.aside.pop(0)()

    def mark(self) -> None:
        self.journal.append_sync_record()

    def sync_alone(self) -> None:
        """Sync without flushing, as another thread would while new records are still buffered."""
        assert self.journal.sync() == self.journal.flushed

    def sync(self) -> None:
        self.journal.flush()
        assert self.journal.sync() == self.journal.flushed

    def restart(self) -> None:
        if self.rng.random() < 0.2:
            self.disk.kill()
        else:
            self.disk.crash(self.rng)
        self.aside.clear()
        before = self.journal
        self.journal, recovered = open_and_read(self.disk, **self.settings)
        assert before.durable <= self.journal.appended <= before.appended
        self.model.go_back_to(self.journal.appended)
        self.compare(recovered)
        if self.rng.random() < 0.5:
            # Recovered records must be durable, even if the previous process never synced them.
            self.disk.crash(self.rng)
            self.journal, again = open_and_read(self.disk, **self.settings)
            self.compare(again)
        self.model.go_back_to(self.journal.appended)

    def compare(self, recovered: dict[int, ReadGroup]) -> None:
        assert recovered.keys() == self.model.groups.keys()
        for group, model in self.model.groups.items():
            found = recovered[group]
            assert (found.term, found.voted_for) == (model.term, model.voted_for)
            assert tuple(found.entries) == model.entries
            assert found.compacted_index == model.released
            assert found.tombstone == model.tombstone


@settings(max_examples=250, deadline=None)
@given(seed=st.integers(0, 2**32), steps=st.integers(5, 250))
@pytest.mark.long
def test_crash_at_any_point_loses_no_synced_record_and_invents_none(seed: int, steps: int) -> None:
    Schedule(seed).run(steps)


@pytest.mark.long
@pytest.mark.seeds_bugs
@pytest.mark.parametrize("name", BUGS)
def test_random_schedules_detect_seeded_journal_bug(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    def search() -> None:
        for seed in range(300):
            Schedule(seed).run(150)

    BUGS[name](monkeypatch)
    with pytest.raises((AssertionError, JournalDamaged, DiskError, FileNotFoundError, KeyError)):
        search()


# Torn writes and damage.


@settings(max_examples=200, deadline=None)
@given(position=st.floats(0, 1, exclude_max=True), mask=st.integers(1, 255), rests=st.booleans())
def test_corrupt_byte_causes_an_error_or_a_truncation_but_is_never_returned(
    position: float, mask: int, rests: bool
) -> None:
    disk = SimDisk()
    journal = written(disk, 30, segment_bytes=1024)
    if rests:
        rest(journal)
    sizes = {name: len(disk.read(name)) for name in segments(disk)}
    at = int(position * sum(sizes.values()))
    last_record = sum(sizes.values()) - at <= files.HEADER_BYTES + (0 if rests else len(b"payload 30"))
    name = next(name for name, end in zip(sizes, accumulate(sizes.values()), strict=True) if at < end)
    at -= sum(size for earlier, size in sizes.items() if earlier < name)
    disk.rot(name, at, mask)
    if last_record:
        # Only the last record is not proven synced. After an idle period it is the sync record, so no entry is lost.
        _, recovered = open_and_read(disk, segment_bytes=1024)
        assert indices(recovered) == list(range(1, 31 if rests else 30))
    else:
        with pytest.raises(JournalDamaged, match="do not restore an older copy") as error:
            Journal.open(disk, segment_bytes=1024)
        assert name == error.value.file or len(disk.read(name)) > at
        assert at - 2000 < error.value.offset <= at or error.value.file != name


def test_damage_error_names_file_and_offset() -> None:
    disk = SimDisk()
    written(disk)
    name = segments(disk)[-1]
    at = disk.read(name).index(b"payload 3")
    disk.rot(name, at)
    with pytest.raises(JournalDamaged, match=f"{name}, byte {at - files.HEADER_BYTES}: record 4 was synced") as error:
        Journal.open(disk)
    assert (error.value.file, error.value.offset) == (name, at - files.HEADER_BYTES)


def test_corrupt_last_entry_is_detected_once_the_idle_journal_has_written_a_sync_record() -> None:
    disk = SimDisk()
    journal = written(disk)
    rest(journal)
    syncs, size = disk.syncs, len(disk.read(segments(disk)[-1]))
    rest(journal)
    assert (disk.syncs, len(disk.read(segments(disk)[-1]))) == (syncs, size), "one sync record is enough"
    disk.rot(segments(disk)[-1], disk.read(segments(disk)[-1]).index(b"payload 10"))
    with pytest.raises(JournalDamaged):
        Journal.open(disk)


def test_torn_tail_is_truncated_reported_and_overwritten() -> None:
    disk = SimDisk()
    journal = written(disk)
    end = len(disk.read(segments(disk)[-1]))
    journal.append_entry(1, 11, 1, b"never synced")
    journal.append_entry(1, 12, 1, b"nor this")
    journal.flush()
    disk.rot(segments(disk)[-1], end + 5)
    journal, recovered = open_and_read(disk)
    assert indices(recovered) == list(range(1, 11))
    assert journal.torn_tail is not None
    assert (journal.torn_tail.file, journal.torn_tail.offset) == (segments(disk)[-1], end)
    journal.append_entry(1, 11, 2, b"again")
    commit(journal)
    journal, recovered = open_and_read(disk)
    assert journal.torn_tail is None
    assert recovered[1].entries[-1] == (11, 2, b"again")


def test_preallocated_zeros_are_not_reported_as_torn_tail(tmp_path: Path) -> None:
    journal, _ = Journal.open(RealDisk(tmp_path), segment_bytes=10_000)
    for index in range(1, 31):
        journal.append_entry(1, index, 1, b"x" * 1000)
        commit(journal)
    sizes = {file.name: file.stat().st_size for file in sorted(tmp_path.iterdir())}
    *sealed, last = sizes
    assert sizes[last] > 10_000, "the last segment is preallocated"
    assert all(sizes[name] <= 10_000 for name in sealed), "sealed segments are trimmed"
    # Reopen without closing, as after a kill.
    journal, recovered = open_and_read(RealDisk(tmp_path))
    assert journal.torn_tail is None
    assert indices(recovered) == list(range(1, 31))
    journal.close()
    assert (tmp_path / last).stat().st_size <= 10_000


def test_zeros_beyond_the_preallocation_limit_count_as_a_torn_tail() -> None:
    disk = SimDisk()
    written(disk)
    disk.append(segments(disk)[-1]).write(bytes(PREALLOCATED_BYTES + 1))
    journal, recovered = open_and_read(disk)
    assert indices(recovered) == list(range(1, 11))
    assert journal.torn_tail is not None
    assert journal.torn_tail.size_bytes == PREALLOCATED_BYTES + 1


def test_zeroed_last_record_of_a_segment_is_detected_from_the_next_segment() -> None:
    """A segment that lost its last record ends in zeros, just like one that was not trimmed before a crash."""
    disk = SimDisk()
    journal, _ = Journal.open(disk, segment_bytes=2000)
    for index in range(1, 11):
        journal.append_entry(1, index, 1, b"payload %d" % index * 50)
        commit(journal)
    first, *_ = segments(disk)
    start = disk.read(first).rindex(b"HFRE") - 28
    for offset, byte in enumerate(disk.read(first)[start:], start):
        if byte:
            disk.rot(first, offset, byte)
    with pytest.raises(JournalDamaged, match="was synced but is now damaged or missing"):
        Journal.open(disk)


def test_forged_record_inside_payload_is_ignored() -> None:
    disk = SimDisk()
    journal = written(disk)
    end = len(disk.read(segments(disk)[-1]))
    forged = files.encode_header(files.SYNC_RECORD, 0, 100, 99, 0, 0, b"", files.crc_seed(1, 0))
    journal.append_entry(1, 11, 1, forged * 50)
    journal.flush()
    disk.rot(segments(disk)[-1], end + 5)
    _, recovered = open_and_read(disk)
    assert indices(recovered) == list(range(1, 11))


@pytest.mark.parametrize("lost", [0, 1, -2])
def test_missing_segment_is_detected(lost: int) -> None:
    disk = SimDisk()
    written(disk, 100, segment_bytes=1024)
    disk.remove(segments(disk)[lost])
    with pytest.raises(JournalDamaged):
        Journal.open(disk)


def test_unsupported_journal_version_is_reported_as_version_error() -> None:
    disk = SimDisk()
    with mock.patch.object(files, "_VERSION", 3):
        written(disk)
    with pytest.raises(DiskError, match="journal version 3 is not supported; this release reads versions 1 and 2"):
        Journal.open(disk)


# Votes, starts, releases.


def test_terms_and_votes_survive_deletion_of_their_segment() -> None:
    disk = SimDisk()
    journal, _ = Journal.open(disk, segment_bytes=1024)
    journal.append_vote(1, 7, 3)
    journal.append_vote(2, 9, None)
    for index in range(1, 100):
        journal.append_entry(1, index, 7, b"x" * 100)
        journal.mark_compacted(1, index)
        commit(journal)
    assert len(segments(disk)) <= 2
    _, recovered = open_and_read(disk)
    assert (recovered[1].term, recovered[1].voted_for) == (7, 3)
    assert (recovered[2].term, recovered[2].voted_for) == (9, None)


@pytest.mark.parametrize(("term", "kept"), [(1, [5]), (2, [])])
def test_start_record_keeps_later_entries_only_if_snapshot_term_matches(term: int, kept: list[int]) -> None:
    disk = SimDisk()
    journal = written(disk, 5)
    journal.append_snapshot_start(1, 4, term)
    commit(journal)
    journal, recovered = open_and_read(disk)
    assert indices(recovered) == kept
    assert recovered[1].compacted_index == 4
    journal.append_entry(1, len(kept) + 5, 3, b"next")
    commit(journal)
    assert indices(open_and_read(disk)[1]) == [*kept, len(kept) + 5]


def test_entries_of_an_idle_group_are_copied_forward_so_that_old_segments_can_be_deleted() -> None:
    disk = SimDisk()
    journal, _ = Journal.open(disk, segment_bytes=10_000)
    journal.append_vote(2, 5, 1)
    journal.append_entry(2, 1, 5, b"first")
    journal.append_entry(2, 2, 5, b"cut off")
    journal.append_truncate(2, 2)
    journal.append_entry(2, 2, 5, b"second")
    for index in range(1, 400):
        journal.append_entry(1, index, 1, bytes(500))
        commit(journal)
        if index % 20 == 0:
            journal.mark_compacted(1, index - 5)
    assert len(segments(disk)) <= 6
    assert segments(disk)[0] > f"journal-{2:016x}.log", "the idle group's first segment is gone"
    disk.crash(Random(3))
    journal, recovered = open_and_read(disk, segment_bytes=10_000)
    assert recovered[2].entries == [(1, 5, b"first"), (2, 5, b"second")]
    assert (recovered[2].term, recovered[2].voted_for) == (5, 1)
    assert indices(recovered) == list(range(376, 400))
    journal.append_entry(2, 3, 5, b"third")
    commit(journal)
    assert indices(open_and_read(disk)[1], 2) == [1, 2, 3]


@pytest.mark.parametrize("busy_bytes", [500, 30_000, 150_000])
def test_large_segments_are_copied_forward_incrementally(busy_bytes: int) -> None:
    disk = SimDisk()
    journal, _ = Journal.open(disk, segment_bytes=300_000)
    kept = [(index, 1, Random(index).randbytes(10_000)) for index in range(1, 41)]
    for index, term, payload in kept:
        journal.append_entry(2, index, term, payload)
        journal.append_entry(1, index, 1, payload)
    longest = 0
    for index in range(41, 41 + 6_000_000 // busy_bytes):
        before = journal.appended
        journal.append_entry(1, index, 1, bytes(busy_bytes))
        longest = max(longest, journal.appended - before)
        commit(journal)
        journal.mark_compacted(1, index - 1)
    assert segments(disk)[0] > f"journal-{3:016x}.log", "the idle group's segments are gone"
    assert sum(len(disk.read(name)) for name in segments(disk)) <= 7 * 300_000
    if busy_bytes == 500:
        assert longest < 12, "no append waits for a whole segment"
    disk.crash(Random(1))
    assert open_and_read(disk, segment_bytes=300_000)[1][2].entries == kept


def test_commit_takes_one_sync_while_segments_are_started_and_deleted() -> None:
    disk, aside = SimDisk(), list[Callable[[], None]]()
    journal, _ = Journal.open(disk, segment_bytes=1024, run_aside=aside.append)
    for index in range(1, 50):
        disk.on_sync = on_sync = mock.Mock()
        journal.append_entry(1, index, 1, bytes(200))
        journal.mark_compacted(1, index)
        commit(journal)
        assert on_sync.call_count == 1
        while aside and index % 3 == 0:
            aside.pop(0)()
    assert segments(disk)[0] > files.segment_name(5)


def test_segment_ends_at_four_times_its_size_if_nothing_is_synced() -> None:
    disk = SimDisk()
    journal, _ = Journal.open(disk, segment_bytes=1024, run_aside=lambda work: None)
    for index in range(1, 50):
        journal.append_entry(1, index, 1, b"x" * 200)
    commit(journal)
    assert 3 * 1024 < max(len(disk.read(name)) for name in segments(disk)) <= 4 * 1024
    disk.crash(Random(1))
    assert indices(open_and_read(disk)[1]) == list(range(1, 50))


def test_unused_next_segment_is_not_reported_as_torn_tail() -> None:
    disk = SimDisk()
    journal, _ = Journal.open(disk, segment_bytes=1024)
    while len(segments(disk)) == 1:
        journal.append_filler()
    commit(journal)
    assert Journal.open(disk)[0].torn_tail is None
    assert len(segments(disk)) == 1


def test_closed_journal_leaves_no_empty_segment() -> None:
    disk = SimDisk()
    journal, _ = Journal.open(disk, segment_bytes=1024)
    journal.append_vote(1, 1, None)
    journal.append_entry(1, 1, 1, b"x" * 1024)
    commit(journal)
    assert len(segments(disk)) == 2
    journal.close()
    assert len(segments(disk)) == 1


# Failures.


def test_failed_sync_makes_journal_unusable() -> None:
    disk = SimDisk()
    journal = written(disk)
    journal.append_entry(1, 11, 1, b"x")
    journal.flush()
    disk.failing_syncs = 1
    calls = (journal.sync, journal.sync, journal.flush, lambda: journal.append_vote(1, 2, None))
    for call in calls:
        with pytest.raises(JournalFailed, match="input/output error"):
            call()
    assert journal.durable == 11
    disk.crash(Random(1))
    assert indices(open_and_read(disk)[1])[:10] == list(range(1, 11))


def test_full_disk_raises_journal_full_and_keeps_synced_entries() -> None:
    disk = SimDisk(capacity_bytes=5_000)
    journal = written(disk)
    # Use a non-zero payload. A partly written zero payload would look complete in the preallocated zeros.
    journal.append_entry(1, 11, 1, b"x" * 10_000)
    for call in (journal.flush, journal.sync):
        with pytest.raises(JournalFull, match="disk full") as error:
            call()
        assert isinstance(error.value, DiskFull)
        assert isinstance(error.value, JournalFailed)
    disk.kill()
    _, recovered = open_and_read(disk)
    assert indices(recovered) == list(range(1, 11))


def test_closed_journal_rejects_appends() -> None:
    journal = written(SimDisk())
    journal.close()
    with pytest.raises(JournalFailed, match="closed"):
        journal.append_vote(1, 2, None)


def test_sync_does_not_confirm_records_flushed_while_it_runs(monkeypatch: pytest.MonkeyPatch) -> None:
    disk = SimDisk()
    journal = written(disk)
    journal.append_entry(1, 11, 1, b"before")
    before = journal.flush()
    sync = SimAppendFile.sync

    def sync_slowly(self: SimAppendFile) -> None:
        sync(self)
        journal.append_entry(1, 12, 1, b"meanwhile")
        journal.flush()

    monkeypatch.setattr(SimAppendFile, "sync", sync_slowly)
    assert journal.sync() == journal.durable == before


def test_concurrent_sync_confirms_records_in_order(tmp_path: Path) -> None:
    journal, _ = Journal.open(RealDisk(tmp_path), segment_bytes=50_000)
    finished = threading.Event()
    failures: list[str] = []

    def sync() -> None:
        while not finished.is_set():
            before = journal.flushed
            if not before <= journal.sync() <= journal.appended:
                failures.append("out of order")

    thread = threading.Thread(target=sync)
    thread.start()
    for index in range(1, 3_000):
        journal.append_entry(1, index, 1, b"x" * 200)
        journal.flush()
        if index % 100 == 0:
            journal.mark_compacted(1, index - 50)
    finished.set()
    thread.join(10)
    assert failures == []
    assert journal.sync() == journal.appended
    journal.close()
    _, recovered = open_and_read(RealDisk(tmp_path), segment_bytes=50_000)
    assert indices(recovered) == list(range(2_851, 3_000))


@pytest.mark.parametrize("seed", range(20))
def test_records_left_in_page_cache_by_failed_sync_are_rewritten(seed: int) -> None:
    disk = SimDisk(seed=seed)
    journal, _ = Journal.open(disk, segment_bytes=1 << 14)
    journal.append_vote(1, 5, 1)
    for index in range(2, 12):
        journal.append_entry(1, index, 5, bytes([index]) * 3000)
        journal.flush()
        if index == 11:
            disk.failing_syncs = 1
            with pytest.raises(JournalFailed):
                journal.sync()
        else:
            journal.sync()
    disk.kill()
    journal, recovered = open_and_read(disk, segment_bytes=1 << 14)
    claimed = recovered[1].entries
    assert claimed[-1][0] == 11, "the page cache still has the unsynced entry"
    disk.crash(Random(seed))
    _, recovered = open_and_read(disk, segment_bytes=1 << 14)
    assert recovered[1].entries == claimed


def test_sync_record_makes_corruption_of_previous_record_detectable() -> None:
    disk = SimDisk()
    journal, _ = Journal.open(disk)
    journal.append_vote(1, 5, 1)
    journal.flush()
    journal.sync()
    journal.append_sync_record()
    assert journal.ends_with_sync_record
    journal.flush()
    journal.sync()
    name = segments(disk)[-1]
    disk.rot(name, disk.read(name).index(b"HFRV"))
    disk.kill()
    with pytest.raises(JournalDamaged):
        Journal.open(disk)


@pytest.mark.long
def test_payload_full_of_fake_headers_does_not_stall_recovery() -> None:
    """Computing a CRC for every fake header could take hours for the data that a single client can write."""
    data = b"\x01" * 3 + b"HFR\0" * (1 << 20)
    assert highest_synced_write(data, 0, 1, 1) == 0
    like = HEADER.pack(0, 1 << 16, 7, 6, 1, ENTRY, 1, 1)
    assert highest_synced_write(like * 20_000, 0, 1, 1) == SYNCED_UNKNOWN
