"""Bugs in what a group keeps of its tenants' past activity."""

from __future__ import annotations

from holdfast_shard.machine.table import retention
from holdfast_shard.machine.table.request_ids import RequestIds
from holdfast_shard.machine.table.timers import NEVER

from .mutant import Mutant, Promise, Selection, patch

_RETENTION = Selection(("tests/shard/machine/table/test_retention.py",))
_EVICT, _REMOVE_EXPIRED = retention._evict_largest_first, RequestIds.remove_oldest_expired


def _evicts_evenly(users, evict, excess):
    return _EVICT([(-excess, number, account) for _, number, account in users], evict, excess)


def _breaks_ties_by_row_order(users, evict, excess):
    """Depend on the order in which rows were built, which a snapshot does not keep."""
    return _EVICT([(size, index, account) for index, (size, _, account) in enumerate(users)], evict, excess)


MUTANTS = tuple(
    Mutant(f"retention: {name}", breaks, apply, (_RETENTION,))
    for name, breaks, apply in (
        ("history has no budget", Promise.COUNTED, patch(retention.Retention, "trim_history", lambda self: None)),
        ("a busy tenant evicts a quiet one", Promise.APART, patch(retention, "_evict_largest_first", _evicts_evenly)),
        (
            "replicas break ties differently",
            Promise.ALIKE,
            patch(retention, "_evict_largest_first", _breaks_ties_by_row_order),
        ),
        (
            "request ids are removed early",
            Promise.ONCE,
            patch(RequestIds, "remove_oldest_expired", lambda self, clock, count: _REMOVE_EXPIRED(self, NEVER, count)),
        ),
    )
)
