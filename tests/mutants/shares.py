"""Bugs in how quota totals are split between groups and in how the groups' usage reports are processed."""

from __future__ import annotations

from typing import Any

from holdfast.protocol.levels import HARDENED_LEVEL
from holdfast_shard.machine.meta_state import quota_shares, share_rules
from holdfast_shard.machine.meta_state.quota_shares import QuotaShares
from holdfast_shard.machine.table.client_table import ClientTable

from .mutant import Mutant, Promise, Selection, Simulation, patch, patches

_SHARES = Selection(("tests/shard/machine/meta_state/test_quota_shares.py",))
_PROCESSES = Selection(("tests/system/integration/test_quotas.py",), children=True)
_GROWTH = Selection(("tests/shard/machine/meta_state/test_changing_groups.py",))
_HANDOVERS = Selection(("tests/shard/machine/handlers/test_handovers.py",))
_SIMULATED = Selection(("tests/simulation/test_quotas.py",))

_RESOURCE, _REPORT = share_rules._Resource.__init__, QuotaShares.report
_ANNOUNCE, _ROWS = QuotaShares._announce, QuotaShares.rows


def _gives_more_than_is_free(self: Any, shares: Any, resource: int, total: int, drained: Any) -> None:
    _RESOURCE(self, shares, resource, total + 1, drained)


def _reports_at_level_5(self: QuotaShares, report: Any, level: int = 1) -> None:
    _REPORT(self, report, min(level, HARDENED_LEVEL))


def _ignores_the_pool(self: QuotaShares, tenant: int, group: int) -> int | None:
    return self._groups[group].position if tenant in self._tenants and group in self._groups else None


def _announces_everywhere(self: QuotaShares, tenant: int, groups: Any) -> None:
    _ANNOUNCE(self, tenant, self._groups.values())


def _waits_for_every_share(self: QuotaShares, group: int) -> bool:
    return next(self.unconfirmed_shares(group), None) is None


def _sends_backlog_last(self: Any) -> Any:
    yield from self.recent
    yield from quota_shares._set_bits(self.backlog_bits)


def _exports_live_state(self: QuotaShares) -> Any:
    return _ROWS(self)[0], (row for _ in (0,) for row in _ROWS(self)[1])


MUTANTS = (
    Mutant(
        "quota_shares: one more than the total is shared out",
        Promise.COUNTED,
        patch(share_rules._Resource, "__init__", _gives_more_than_is_free),
        (_SHARES, _PROCESSES, Simulation()),
    ),
    Mutant(
        "quota_shares: old groups pass the spare quota back and forth",
        Promise.ANSWERED,
        patch(QuotaShares, "report", _reports_at_level_5),
        (_GROWTH,),
    ),
    Mutant(
        "quota_shares: a new group gets quota only by demand",
        Promise.FREE,
        patch(share_rules._Resource, "spread_if_due", lambda *_, **__: False),
        (_GROWTH,),
    ),
    Mutant(
        "quota_shares: slots wait for the shares of new tenants",
        Promise.ANSWERED,
        patch(QuotaShares, "has_initial_shares", _waits_for_every_share),
        (_GROWTH,),
    ),
    Mutant(
        "quota_shares: changing shares keep a new group's first ones waiting",
        Promise.IN_TURN,
        patch(quota_shares._Group, "unconfirmed_tenants", _sends_backlog_last),
        (_GROWTH,),
    ),
    Mutant(
        "quota_shares: a tenant gets shares outside its pool",
        Promise.APART,
        patches(
            patch(QuotaShares, "_position", _ignores_the_pool), patch(QuotaShares, "_announce", _announces_everywhere)
        ),
        (_GROWTH,),
    ),
    Mutant(
        "quota_shares: a group of another pool confirms a share",
        Promise.APART,
        patch(QuotaShares, "_position", _ignores_the_pool),
        (_GROWTH,),
    ),
    Mutant(
        "quota_shares: a snapshot shows later changes",
        Promise.ALIKE,
        patch(QuotaShares, "rows", _exports_live_state),
        (_GROWTH,),
    ),
    Mutant(
        "quota_shares: a lowered share empties the queue",
        Promise.IN_ORDER,
        patch(QuotaShares, "allows_handovers", lambda *_: False),
        (_SIMULATED,),
    ),
    Mutant(
        "quota_shares: handovers continue over a lowered total",
        Promise.COUNTED,
        patch(share_rules, "exceeds_held_total", lambda *_: False),
        (_SHARES,),
    ),
    Mutant(
        "quota_shares: waiters get more than was released",
        Promise.COUNTED,
        patch(ClientTable, "has_quota_for_waiter", lambda _, tenant: tenant.held < tenant.held_max + 2),
        (_HANDOVERS,),
    ),
)
