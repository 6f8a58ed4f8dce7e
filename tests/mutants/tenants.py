"""Bugs in the quota shares, turns and usage data of tenants."""

from __future__ import annotations

from collections import deque
from typing import Any

from holdfast_shard.machine.handlers import dispatch
from holdfast_shard.machine.meta_state import key_use, share_rules
from holdfast_shard.machine.meta_state.quota_shares import QuotaShares
from holdfast_shard.machine.table.lock_table import LockTable
from holdfast_shard.machine.table.rows import Hold, Lease, Waiter

from .mutant import Mutant, Promise, Selection, Simulation, patch

_SHARES = Selection(("tests/shard/machine/meta_state/test_quota_shares.py",))
_PROCESSES = Selection(("tests/system/integration/tenants/test_quotas.py",), children=True)
_QUOTAS = Selection(("tests/simulation/test_quotas.py",))

_RESOURCE = share_rules._Resource.__init__


def _gives_more_than_is_free(self: Any, shares: Any, resource: int, total: int, drained: Any) -> None:
    _RESOURCE(self, shares, resource, total + 1, drained)


_MODEL = Selection(("tests/shard/machine/test_model.py",))
_TURNS = Selection(("tests/simulation/test_turns.py",))


def _in_one_queue(self: LockTable, item: Lease | Hold | Waiter) -> None:
    self.pending_frees.setdefault(0, deque()).append(item)


_KEY_USE = Selection(("tests/shard/machine/meta_state/test_key_use.py",))


MUTANTS = (
    Mutant(
        "quota_shares: one more than the total is shared out",
        Promise.COUNTED,
        patch(share_rules._Resource, "__init__", _gives_more_than_is_free),
        (_SHARES, _PROCESSES, Simulation()),
    ),
    Mutant(
        "quota_shares: a lowered share empties the queue",
        Promise.IN_ORDER,
        patch(QuotaShares, "allows_handovers", lambda *_: False),
        (_QUOTAS,),
    ),
    Mutant(
        "one queue for what is over of all tenants", Promise.IN_TURN, patch(LockTable, "schedule_free", _in_one_queue),
        (_MODEL, _TURNS),
    ),
    Mutant(
        "usage: only the last report counts",
        Promise.COUNTED,
        patch(key_use, "_sum", lambda _, new: new),
        (Simulation("recipes"), _KEY_USE),
    ),
    Mutant(
        "usage: every attempt is billed", Promise.COUNTED, patch(dispatch, "_is_billed", lambda *_: True), (_MODEL,),
    ),
)  # fmt: skip
