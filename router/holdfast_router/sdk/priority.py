"""Converts batches and their results to the form that ``admission.priority`` and ``admission.renewals`` need."""

from __future__ import annotations

from typing import Final

from holdfast_common.protocol.frames import Kind, OperationBatch, Status, decode_answers
from holdfast_common.protocol.operations import ENDING, RENEWING

from ..admission.priority import ENDED, FAILED, NO_LEASE

ROWS_PER_EXCESS: Final = 16
"""The number of rows that a HOLDS read may scan for the cost of one operation."""

_KEEPALIVE: Final = int(Kind.KEEPALIVE)
_RENEW: Final = int(Kind.RENEW)
_HOLDS: Final = int(Kind.HOLDS)
_WITHDRAW: Final = int(Kind.WITHDRAW)
_OK: Final = int(Status.OK)
_CHANGED: Final = int(Status.CHANGED)


def lease_keys(group: int, batch: OperationBatch) -> list[int]:
    """Return the key of the lease that each operation renews. The list is empty if the columns differ in length."""
    if not len(batch.kinds) == len(batch.names) == len(batch.leases) == len(batch.tokens):
        return []
    keys = []
    columns = zip(batch.kinds, batch.names, batch.leases, batch.tokens, strict=True)
    for index, (kind, name, lease, token) in enumerate(columns):
        if kind == _KEEPALIVE:
            options = batch.options.get(index)
            session = options is not None and options.session
            keys.append(hash((group, session) if session else (group, batch.client, lease)))
        else:
            keys.append(hash((kind, name, token)) if kind in RENEWING else NO_LEASE)
    return keys


def count_renewals(kinds: bytes) -> int:
    return kinds.count(_KEEPALIVE) + kinds.count(_RENEW)


def renewal_indexes(batch: OperationBatch, *, is_internal: bool) -> list[int]:
    """Return the positions of the renewals that are charged with a batch.

    The router's own clients keep the leases of waiters and streams alive. Their other renewals name a token or a
    session, and are charged with the request or the stream that causes them.
    """
    if is_internal:
        return [index for index, kind in enumerate(batch.kinds) if kind == _KEEPALIVE and index not in batch.options]
    return [index for index, kind in enumerate(batch.kinds) if kind in (_KEEPALIVE, _RENEW)]


def renewal_results(group: int, batch: OperationBatch, indexes: list[int], encoded: bytes) -> list[tuple[int, int]]:
    """Return the lease key and the result of the operations at these positions."""
    keys, (results, _) = lease_keys(group, batch), results_of(batch, encoded)
    return [(keys[index], results[index]) for index in indexes]


def is_needed_for_renewal(batch: OperationBatch) -> bool:
    """Return whether keeping a lease may depend on the batch. This is true of a HOLDS read, because a client whose
    keepalive returned ``CHANGED`` needs that read's result to extend its lease."""
    return _HOLDS in batch.kinds


def results_of(batch: OperationBatch, encoded: bytes) -> tuple[list[int], int]:
    """Return the result of each operation, and the cost of the rows that the batch's reads scanned."""
    answers = decode_answers(encoded)
    results, rows = [FAILED] * len(batch.kinds), 0
    for index, (kind, status) in enumerate(zip(batch.kinds, answers.statuses, strict=False)):
        if kind == _HOLDS:
            # The token column of this read carries the number of rows that it scanned.
            rows += answers.tokens[index]
        elif kind in ENDING:
            # A release whose result has a detail only revoked the lock, so it can be repeated and does not count.
            is_by_holder = kind != _WITHDRAW or batch.tokens[index]
            if status == _OK and is_by_holder and index not in answers.details:
                results[index] = ENDED
        elif kind in RENEWING and status in (_OK, _CHANGED):
            # If a client requests less time than the lease has left, it will renew according to the requested time.
            left_ms = max(answers.deadlines[index], 1)
            results[index] = (
                min(batch.ttls[index], left_ms) if kind == _KEEPALIVE and batch.ttls[index] > 0 else left_ms
            )
    return results, rows // ROWS_PER_EXCESS
