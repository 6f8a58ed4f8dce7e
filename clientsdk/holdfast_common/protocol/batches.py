"""Builders of batches, and accessors for the columns and options whose meaning depends on the kind of operation.

These layouts are stored in logs and shared with other releases, so they must not change. Code that runs for every
acquire uses the columns directly, to save a call.
"""

from __future__ import annotations

from collections.abc import Container
from typing import NamedTuple

from msgspec.structs import replace

from holdfast_common.protocol.frames import (
    COUNTED_PART,
    FURTHER_PART,
    ONLY_PART,
    Kind,
    OperationBatch,
    Options,
    Ranking,
    Stamped,
    encode,
)


def build_batch(
    kind: Kind,
    *,
    count: int = 1,
    client: int = 0,
    watermark: int = 0,
    seqs: list[int] | None = None,
    names: list[str] | None = None,
    leases: list[int] | None = None,
    tokens: list[int] | None = None,
    options: dict[int, Options] | None = None,
) -> OperationBatch:
    """Build a batch of ``count`` operations of one kind. Omitted columns are filled with zeros or empty names."""
    return OperationBatch(
        client=client,
        watermark=watermark,
        kinds=bytes([kind]) * count,
        seqs=seqs or [0] * count,
        names=names or [""] * count,
        leases=leases or [0] * count,
        tokens=tokens or [0] * count,
        ttls=[0] * count,
        waits=[0] * count,
        options=options or {},
    )


# Operations that only servers send.


def internal_request(kind: Kind, options: list[Options]) -> bytes:
    """Build a group request of the cluster itself, with one batch that has an operation for each of ``options``."""
    return _request_without_slots(build_batch(kind, count=len(options), options=dict(enumerate(options))))


def _request_without_slots(batch: OperationBatch) -> bytes:
    """Encode a server's own batch as a group request, with a placeholder in place of each operation's slot."""
    return encode([Stamped(tenant=0, slots=b"\xff\xff" * len(batch.kinds), batch=batch)])


def announce_request(node: int, address: str) -> bytes:
    """Build the group request that records a node's address in the meta group."""
    return _request_without_slots(build_batch(Kind.ANNOUNCE, names=[address], tokens=[node]))


def announcement_of(batch: OperationBatch, index: int) -> tuple[int, str]:
    """Return the node and the address of an ANNOUNCE."""
    return batch.tokens[index], batch.names[index]


def recall_request(locks: list[tuple[int, int, str]]) -> bytes:
    """Build the group request that recalls the delegated holds of locks, each given as tenant, slot and name."""
    slots = b"".join(slot.to_bytes(2, "little") for _, slot, _ in locks)
    names, tenants = [name for _, _, name in locks], [tenant for tenant, _, _ in locks]
    batch = build_batch(Kind.RECALL, count=len(locks), names=names, tokens=tenants)
    return encode([Stamped(tenant=0, slots=slots, batch=batch)])


def pause_request(tenants: list[int], restricted: Container[int] = ()) -> bytes:
    """Build the group request that pauses tenants for the rest of its log entry."""
    flags = [int(tenant in restricted) for tenant in tenants]
    return _request_without_slots(build_batch(Kind.PAUSE, count=len(tenants), leases=flags, tokens=tenants))


def is_restricting(batch: OperationBatch, index: int) -> bool:
    """Return whether a PAUSE also limits what the tenant's clients leave behind."""
    return batch.leases[index] != 0


def tenants_of(batch: OperationBatch) -> list[int]:
    """Return the tenant that each RECALL, PAUSE or USAGE refers to."""
    return batch.tokens


def usage_flags_of(batch: OperationBatch, index: int) -> int:
    """Return the flags of a USAGE (see ``holdfast_common.protocol.usage``)."""
    return batch.leases[index]


class AuditQuery(NamedTuple):
    """The arguments of an AUDIT."""

    tenant: int
    """The tenant that reads the audit log."""
    cursor: int
    """The sequence number below which the page starts."""
    limit: int
    encoded_filter: bytes
    """An encoded :class:`holdfast_common.protocol.changes.AuditFilter`, or empty for all records."""


def audit_options(encoded_filter: bytes, *, limit: int) -> Options:
    """Build the options of an AUDIT."""
    return Options(limit=limit, change=encoded_filter)


def audit_query_of(batch: OperationBatch) -> AuditQuery:
    """Return the arguments of an AUDIT, which is alone in its batch."""
    options = batch.options.get(0) or Options()
    return AuditQuery(
        tenant=batch.leases[0], cursor=batch.tokens[0], limit=page_size_of(options), encoded_filter=options.change
    )


def command_options(encoded: bytes) -> Options:
    """Build the options of a CHANGE, REPORT, METER, ARRANGE, JOIN or MOVE from the command that the group applies."""
    return Options(change=encoded)


def command_of(options: Options) -> bytes:
    """Return the encoded command from :func:`command_options`."""
    return options.change


def poll_options(count: int) -> Options:
    """Build the options of a POLLED."""
    return Options(limit=count)


def claim_part_of(options: Options) -> int:
    """Return which part of its call a CLAIM is. An unknown value means ``ONLY_PART``."""
    return options.limit if options.limit in (COUNTED_PART, FURTHER_PART) else ONLY_PART


def poll_count_of(options: Options) -> int:
    """Return the number of refused attempts to create a Redis key that a POLLED reports."""
    return options.limit


def seen_ttl_options(seen_ttl_ms: int, base: Options) -> Options:
    """Build the options of an UPDATE whose new TTL counts from an earlier read, and that otherwise equal ``base``."""
    return replace(base, limit=seen_ttl_ms)


def seen_ttl_ms_of(options: Options) -> int:
    """Return the remaining TTL that the sender of an UPDATE has read, or 0 if the new TTL counts from now."""
    return options.limit


# Operations of clients.


def process_options(process: bytes, base: Options | None = None) -> Options:
    """Build options that carry a packed ``ProcessInfo``, and otherwise equal ``base``."""
    return Options(change=process) if base is None else replace(base, change=process)


def process_of(options: Options) -> bytes:
    """Return the packed ``ProcessInfo`` from :func:`process_options`, which may be empty."""
    return options.change


def registration_options(nonce: bytes, chosen_ms: int, process: bytes) -> Options:
    """Build the options at ``REGISTRATION_INDEX``, with which a client registers the number that it has chosen."""
    return Options(request=nonce, limit=chosen_ms, change=process)


def chosen_ms_of(registration: Options) -> int:
    """Return the Unix time at which the client chose its number."""
    return registration.limit


def window_options(period_ms: int, run_window_ms: int = 0) -> Options:
    """Build the options of the MARK that starts a job's window."""
    return Options(mode=run_window_ms, limit=period_ms)


def run_window_ms_of(options: Options) -> int:
    """Return the start of the window for which a MARK's caller runs the job, 0 if it gives none, or ``NO_RUN``."""
    return options.mode


def period_ms_of(options: Options) -> int:
    """Return the longest expected time between two starts of a job, or 0 if its MARK gives none."""
    return options.limit


def page_options(size: int, cursor: str = "") -> Options:
    """Build the options of a read that returns at most ``size`` rows."""
    return Options(cursor=cursor, limit=size)


def page_size_of(options: Options) -> int:
    """Return the number of rows that a read requests, or 0 if it leaves that to the group."""
    return options.limit


def ranking_options(ranking: Ranking, *, cursor: str, limit: int) -> Options:
    """Build the options of a sorted LIST."""
    return Options(cursor=cursor, limit=limit, change=encode(ranking))


def ranking_of(options: Options) -> bytes:
    """Return the encoded :class:`Ranking` of a LIST, which is empty if the list is not sorted."""
    return options.change
