"""Bugs in how quota totals are split between groups and in how the groups' usage reports are processed."""

from __future__ import annotations

from holdfast_shard.machine.meta_state import quota_shares
from holdfast_shard.machine.meta_state.quota_shares import Share

from .mutant import Mutant, Promise, Selection, Simulation, patch

_SHARES = Selection(("tests/shard/machine/meta_state/test_quota_shares.py",))
_PROCESSES = Selection(("tests/system/integration/test_quotas.py",), children=True)

_MOVE = quota_shares._rebalance_resource


def _gives_more_than_is_free(shares: list[Share], resource: int, total: int, *rules: bool) -> None:
    _MOVE(shares, resource, total + 1, *rules)


MUTANTS = (
    Mutant(
        "quota_shares: one more than the total is shared out",
        Promise.COUNTED,
        patch(quota_shares, "_rebalance_resource", _gives_more_than_is_free),
        (_SHARES, _PROCESSES, Simulation()),
    ),
)
