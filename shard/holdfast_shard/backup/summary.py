"""Checks that the snapshots in a backup are readable, and counts what they contain."""

from __future__ import annotations

from collections.abc import Iterator

import msgspec

from holdfast_common.protocol.frames import decoder
from holdfast_common.protocol.tenants import OPERATOR
from holdfast_shard.machine.snapshots.format import SessionRow
from holdfast_shard.machine.table.timers import NEVER

from ..machine import META_GROUP
from ..machine.snapshots.format import LOCKS, SESSIONS
from .contents import BackupIndex
from .decoding import decode_chunk, decode_locks, decoding, read_meta
from .file import Backup

_decode_sessions = decoder(list[SessionRow])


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
    """The number of shard groups in the file."""
    tenants: int
    """The number of tenants, without the operator."""
    keys: int
    """The number of API keys, including those of the operator."""
    marks: int
    redis_keys: int
    longest_lease_ms: int
    """The longest TTL of a session or remaining time of another lease, plus its lock delay. It is at least the time for
    which the cluster was still closed after a restore. Redis keys without a TTL do not count."""
    slots_missing: int
    """The number of slots of all pools of which some names are in no snapshot and in no unfinished export."""


def summarize(backup: Backup) -> Summary:
    """Check and count the contents of a backup, with one chunk of a shard group in memory at a time.

    Raises :class:`BackupUnusable` if a snapshot is invalid or has a newer level.
    """
    meta = read_meta(backup)
    record, levels, longest_ms = meta.record, [meta.level], 0
    index = BackupIndex(backup, meta)
    for snapshot in index.snapshots:
        part, head = snapshot.part, snapshot.head
        levels.append(head.level)
        with decoding(backup, part.group):
            lease_ms = _longest_lease_ms(backup.chunks(part), head.clock_ms)
        # While a restored group is closed, holders of the cluster before it may still rely on their leases.
        longest_ms = max(longest_ms, lease_ms, head.restored.closed_until - head.clock_ms)
    marks = redis_keys = 0
    groups = (contents.marks_of(group) for contents in index.pools for group in set(contents.owners) - {META_GROUP})
    for row in (row for group in groups for _, rows in group for row in rows):
        marks += sum(not mark.is_lapsed for mark in row.marks)
        redis_keys += len(row.holders)
    return Summary(
        file=str(backup.path),
        cluster=backup.cluster,
        level=min(levels),
        taken_ms=min(part.taken_ms for part in (*backup.parts.values(), *backup.supplements)),
        bytes=backup.size,
        groups=len(backup.parts) - 1,
        tenants=sum(tenant.number != OPERATOR for tenant in record.tenants),
        keys=sum(len(tenant.keys) for tenant in record.tenants),
        marks=marks,
        redis_keys=redis_keys,
        longest_lease_ms=longest_ms,
        slots_missing=sum(map(len, index.missing_slots.values())),
    )


def _longest_lease_ms(chunks: Iterator[bytes], clock_ms: int) -> int:
    """Return the longest TTL of a live session or time left on a plain lease, including its lock delay."""
    longest_ms = 0
    ttls: dict[tuple[int, int, int], int] = {}
    delays: dict[tuple[int, int, int], int] = {}
    for chunk in chunks:
        kind, _, rows = decode_chunk(chunk)
        if kind == SESSIONS:
            ttls.update(
                {(row.tenant, row.client, row.number): row.ttl for row in _decode_sessions(rows) if not row.dead}
            )
        elif kind == LOCKS:
            for lock in decode_locks(rows):
                for hold in lock.holders:
                    if hold.lease.plain is not None and hold.lease.plain[0] != NEVER:
                        longest_ms = max(longest_ms, hold.lease.plain[0] - clock_ms + hold.lock_delay)
                    elif hold.lock_delay:
                        session = (lock.tenant, hold.lease.client, hold.lease.number)
                        delays[session] = max(delays.get(session, 0), hold.lock_delay)
    return max([longest_ms, *(ttl + delays.get(session, 0) for session, ttl in ttls.items())])
