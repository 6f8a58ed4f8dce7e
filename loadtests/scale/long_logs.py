"""Give a node the logs of its worst moment, where single calls would take many minutes to get there.

Large calls show within seconds how long the build lets its logs and its journal grow. The entries of single calls are
then appended to a copy of the node's files from before those calls.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import struct
from collections.abc import AsyncGenerator
from pathlib import Path
from typing import NamedTuple

import msgspec

from holdfast.cluster import LocalCluster
from holdfast_common.protocol.frames import (
    SDK_HELD,
    Kind,
    OperationBatch,
    Options,
    StampedWithCaller,
    Status,
    decode_answers,
    encode,
)
from holdfast_common.protocol.names import slot_of
from holdfast_shard.formation import load_directory
from holdfast_shard.machine import LockMachine, build_entry
from holdfast_shard.raft.disk import RealDisk
from holdfast_shard.raft.journal import Journal
from holdfast_shard.raft.log import ENTRY_OVERHEAD_BYTES, REGULAR
from holdfast_shard.raft.segments import HEADER_BYTES
from holdfast_shard.raft.snapshots import SnapshotStore
from loadtests.harness.filler import CYCLE_TTL_MS, Filler, cycled_names
from loadtests.harness.used import NODE, TIMEOUT_S, Moment, data_of, first_turn, moment_of
from loadtests.harness.workers import RunFailed

PADDED_BYTES = 64_000
PADDING = dict.fromkeys(range(4), Options(cursor="x" * (PADDED_BYTES // 4)))
TENANT = 1
"""The tenant with which a local cluster is formed."""
CALLER = "abcdefghijkl 127.0.0.1"
"""The id of an API key and an address, which a router adds to each batch."""
CALL_EVERY_MS = 5
ENTRIES_PER_FLUSH = 5000

_split = msgspec.msgpack.Decoder(list[msgspec.Raw]).decode


class Lengths(NamedTuple):
    """The bytes of all logs after their snapshots, of the journal, and of the logs that are kept before snapshots.

    All are in the unit of a snapshot policy, which adds an overhead to each entry. So small entries fill less journal.
    """

    backlog: int
    journal: int = 0
    tail: int = 0


async def _padded_moments(cluster: LocalCluster, filler: Filler) -> AsyncGenerator[Moment, None]:
    """Add one padded entry to each group at a time, and yield the moments in between.

    Their indices count only the padded entries, because the groups also write small ones of their own.
    """
    covered = dict.fromkeys(filler.names, 0)
    snapshots = moment_of(cluster, covered).snapshots
    for padded in itertools.count(1):
        await asyncio.gather(*(filler.pad(group, PADDING) for group in filler.names))
        applied = dict.fromkeys(covered, padded)
        yield moment_of(cluster, applied)._replace(snapshots=covered)
        # During a snapshot, these calls would add far more to the logs than single ones can.
        async with asyncio.timeout(TIMEOUT_S):
            while any(data_of(cluster).glob("snapshot-*.tmp")):
                await asyncio.sleep(0.01)
        earlier, snapshots = snapshots, moment_of(cluster, applied).snapshots
        covered = {group: covered[group] if snapshots[group] == earlier[group] else padded for group in covered}


async def longest_logs(cluster: LocalCluster) -> Lengths:
    """Return the peaks of a turn of snapshots. This kills the node, and leaves padding in its files."""
    async with Filler(cluster) as filler, contextlib.aclosing(_padded_moments(cluster, filler)) as moments:
        turn = await first_turn(moments)
    cluster.kill(NODE)
    snapshots = moment_of(cluster, turn[-1].applied).snapshots
    with (
        contextlib.closing(RealDisk(data_of(cluster))) as disk,
        contextlib.closing(Journal.open(disk)[0]) as journal,
    ):
        tails = [journal.payload_sizes(group, journal.indices(group)[0], snapshots[group]) for group in filler.names]
    tail = sum(size + ENTRY_OVERHEAD_BYTES for sizes in tails for size in sizes)
    return Lengths(PADDED_BYTES * max(each.backlog for each in turn), max(each.journal_bytes for each in turn), tail)


class _Log:
    """The log of one group in the journal of a stopped node, and the state at its end."""

    def __init__(self, journal: Journal, store: SnapshotStore, machine: LockMachine) -> None:
        self._journal, self._store, self._machine = journal, store, machine
        if snapshot := store.latest():
            machine.restore(snapshot.chunks())
        first, self._index = journal.indices(store.group)
        for index in range(max(first, machine.applied_index + 1), self._index + 1):
            term, command = journal.read_entry(store.group, index)
            machine.apply(index, term, command[1:] if command[:1] == REGULAR else None)
        self._elapsed_ms = machine.clock_ms - machine.term_start_ms
        self._names = [name for name in cycled_names() if machine.owns(slot_of(TENANT, name))]

    def add_past(self, size: int, tail: int, existing: int) -> int:
        """Add entries that are verified but never applied, and a snapshot after them.

        They make ``size`` bytes of log, together with the ``existing`` bytes of journal. Return the index before the
        last ``tail`` bytes.
        """
        payload = self._entry(0, 0, Kind.RELEASE, self._names[0])
        in_log, in_journal = (len(REGULAR + payload) + more for more in (ENTRY_OVERHEAD_BYTES, HEADER_BYTES))
        for _ in range(size // in_log - existing // in_journal):
            self._append(payload)
        self._apply(build_entry(self._machine.term, self._elapsed_ms, []))
        writer = self._store.begin(self._index, self._machine.term)
        for chunk in self._machine.export():
            writer.write(chunk)
        writer.finish()
        self._store.remove_older(self._index)
        return self._index - 1 - tail // in_log

    def add_cycles(self, size: int) -> int:
        """Add ``size`` bytes of log, and return the number of entries. Only the first cycle is applied, as a check."""
        first, (client,) = self._index, self._apply(self._entry(0, 0, Kind.REGISTER, ""))
        tokens = itertools.count(self._machine.last_token_of(TENANT) + 1)
        for seq, token, name in zip(itertools.count(1, 2), tokens, itertools.cycle(self._names)):
            acquire = self._entry(client, seq, Kind.ACQUIRE, name, SDK_HELD, CYCLE_TTL_MS)
            for payload in (acquire, self._entry(client, seq + 1, Kind.RELEASE, name, token)):
                (self._apply if seq == 1 else self._append)(payload)
                size -= len(REGULAR + payload) + ENTRY_OVERHEAD_BYTES
            if size <= 0:
                break
        return self._index - first

    def _entry(self, client: int, seq: int, kind: Kind, name: str, token: int = 0, ttl_ms: int = 0) -> bytes:
        self._elapsed_ms += CALL_EVERY_MS
        batch = OperationBatch(client, seq, bytes([kind]), [seq], [name], [0], [token], [ttl_ms], [0], {})
        stamped = StampedWithCaller(TENANT, struct.pack("<H", slot_of(TENANT, name)), batch, CALLER)
        return build_entry(self._machine.term, self._elapsed_ms, [encode([stamped])])

    def _append(self, payload: bytes) -> None:
        self._index += 1
        self._journal.append_entry(self._store.group, self._index, self._machine.term, REGULAR + payload)
        if self._index % ENTRIES_PER_FLUSH == 0:
            self._journal.flush()

    def _apply(self, payload: bytes) -> list[int]:
        """Append and apply an entry, and return the token in each response."""
        self._append(payload)
        result = self._machine.apply(self._index, self._machine.term, payload)
        answers = [decode_answers(each) for request in result.answers for each in _split(request)]
        if result.refused or any(set(each.statuses) != {Status.OK} for each in answers):
            raise RunFailed(f"an appended call must succeed, got {answers}")
        return [each.tokens[0] for each in answers]


def lengthen(directory: Path, lengths: Lengths) -> int:
    """Lengthen the logs in the directory of a stopped node. Return the number of entries after the snapshots."""
    past = lengths.journal - lengths.backlog, lengths.tail, journal_bytes(directory)
    with contextlib.closing(RealDisk(directory)) as disk, contextlib.closing(Journal.open(disk)[0]) as journal:
        geneses, entries = load_directory(disk)[0].geneses().values(), 0
        compacted = {}
        for genesis in geneses:
            log = _Log(journal, SnapshotStore(disk, genesis.group), LockMachine(genesis))
            compacted[genesis.group] = log.add_past(*(size // len(geneses) for size in past))
            entries += log.add_cycles(lengths.backlog // len(geneses))
        for group, index in compacted.items():  # This comes last, because further appends would shrink the journal.
            journal.mark_compacted(group, index)
        journal.flush()
        journal.sync()
    return entries


def journal_bytes(directory: Path) -> int:
    return sum(file.stat().st_size for file in directory.glob("journal-*"))
