"""Checks that the snapshots in a backup are readable and fit together, and counts what they contain."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from itertools import compress

import msgspec

from holdfast.protocol.frames import UNREADABLE, decoder
from holdfast.protocol.limits import SLOTS
from holdfast.protocol.messages import MetaRecord, SlotTable
from holdfast.protocol.tenants import OPERATOR

from ..machine import META_GROUP, MetaMachine, NewerRelease, snapshot
from ..machine.snapshot import GlobalsRow, Head, LockRow, SessionRow
from .file import Backup, BackupUnusable, damaged

_decode_piece = decoder(tuple[int, int, msgspec.Raw])
_decode_fields = decoder(list[msgspec.Raw])
_decode_globals = decoder(GlobalsRow)
_decode_sessions = decoder(list[SessionRow])
_decode_locks = decoder(list[LockRow])


class Summary(msgspec.Struct, frozen=True):
    """The contents of a backup, as ``holdfast backup --json`` prints them."""

    file: str
    cluster: str
    level: int
    """The lowest level of any group."""
    taken_ms: int
    """The time of the oldest snapshot, in Unix milliseconds."""
    bytes: int
    groups: int
    """The number of lock groups in the file."""
    tenants: int
    """The number of tenants, without the operator."""
    keys: int
    """The number of API keys, including those of the operator."""
    marks: int
    longest_lease_ms: int
    """The longest TTL of a session or remaining time of another lease, plus its lock delay. It is at least the time for
    which the cluster was still closed after a restore."""
    slots_missing: int
    """The number of slots that are in no snapshot."""


def summarize(backup: Backup) -> Summary:
    """Check and count the contents of a backup, with one chunk of a lock group in memory at a time.

    Raises :class:`BackupUnusable` if a snapshot is invalid or has a newer level, or if two snapshots own one slot.
    """
    meta = read_meta(backup)
    record, levels = meta.record, [meta.level]
    owners: dict[int, int] = {}
    marks = longest_ms = 0
    for group in sorted(backup.parts.keys() - {META_GROUP}):
        head = read_head(backup, group)
        levels.append(head.level)
        for slot in compress(range(SLOTS), head.owned):
            if owners.setdefault(slot, group) != group:
                raise damaged(backup.path, f"slot {slot} is in group {owners[slot]} and in group {group}")
        with _decoding(backup, group):
            group_marks, group_longest_ms = _count(backup.chunks(group), head.clock_ms)
        # While a restored group is closed, holders of the cluster before it may still rely on their leases.
        closed_ms = head.restored.closed_until - head.clock_ms
        marks, longest_ms = marks + group_marks, max(longest_ms, group_longest_ms, closed_ms)
    return Summary(
        file=str(backup.path),
        cluster=backup.cluster,
        level=min(levels),
        taken_ms=min(part.taken_ms for part in backup.parts.values()),
        bytes=backup.size,
        groups=len(backup.parts) - 1,
        tenants=sum(tenant.number != OPERATOR for tenant in record.tenants),
        keys=sum(len(tenant.keys) for tenant in record.tenants),
        marks=marks,
        longest_lease_ms=longest_ms,
        slots_missing=SLOTS - len(owners),
    )


def read_meta(backup: Backup) -> MetaMachine:
    """Return the state of the meta group in a backup. Raises :class:`BackupUnusable`."""
    machine = MetaMachine(MetaRecord(0, backup.cluster, (), (), SlotTable(0, b""), ()))
    with _decoding(backup, META_GROUP):
        machine.restore(backup.chunks(META_GROUP))
    if (cluster := machine.record.cluster) != backup.cluster:
        raise damaged(backup.path, f"its meta group must belong to cluster {backup.cluster}, got {cluster}")
    return machine


def read_head(backup: Backup, group: int) -> Head:
    """Return the header of a lock group's snapshot, which is in the first chunk. Raises :class:`BackupUnusable`."""
    with _decoding(backup, group):
        _, _, row = _decode_piece(next(backup.chunks(group), b""))
        snapshot.check_version(_decode_fields(row)[0], snapshot.VERSION_OF_LEVEL_1, snapshot.VERSION)
        head: Head = _decode_globals(row).head
        snapshot.check_level(head.level)
    return head


def _count(chunks: Iterator[bytes], clock_ms: int) -> tuple[int, int]:
    """Return the number of marks and the longest lease in the snapshot of a lock group."""
    marks = longest_ms = 0
    ttls: dict[tuple[int, int, int], int] = {}
    delays: dict[tuple[int, int, int], int] = {}
    for chunk in chunks:
        kind, _, rows = _decode_piece(chunk)
        if kind == snapshot.SESSIONS:
            ttls.update(
                {(row.tenant, row.client, row.number): row.ttl for row in _decode_sessions(rows) if not row.dead}
            )
        elif kind == snapshot.LOCKS:
            for lock in _decode_locks(rows):
                marks += len(lock.marks)
                for hold in lock.holders:
                    if hold.lease.plain is not None:
                        longest_ms = max(longest_ms, hold.lease.plain[0] - clock_ms + hold.lock_delay)
                    elif hold.lock_delay:
                        session = (lock.tenant, hold.lease.client, hold.lease.number)
                        delays[session] = max(delays.get(session, 0), hold.lock_delay)
    return marks, max([longest_ms, *(ttl + delays.get(session, 0) for session, ttl in ttls.items())])


@contextlib.contextmanager
def _decoding(backup: Backup, group: int) -> Iterator[None]:
    try:
        yield
    except NewerRelease as error:
        raise BackupUnusable(
            f"{backup.path} was written by a newer release: {error}; install the release that wrote it"
        ) from None
    except (*UNREADABLE, ValueError, LookupError) as error:
        raise damaged(backup.path, f"the snapshot of group {group} is invalid: {error}") from None
