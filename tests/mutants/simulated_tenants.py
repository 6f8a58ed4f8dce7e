"""Bugs in quotas and pools that show in a whole cluster. Each is tried on a short plan of the simulator."""

from __future__ import annotations

from typing import Any

from holdfast_shard.machine.table.client_table import ClientTable
from holdfast_shard.node import quotas

from .mutant import Apply, Mutant, Promise, Selection, patch

_TAKE_USAGE_CHANGE = quotas._GroupUsageTracker.take_usage_change


def _reports_once(self: Any, tenant: int, now: float, cause: Any) -> Any:
    usage, sent = _TAKE_USAGE_CHANGE(self, tenant, now, cause), vars(self).setdefault("sent", {})
    if usage is None or sent.get(tenant) == usage:
        return None
    sent[tenant] = usage
    return usage


def _mutant(name: str, breaks: Promise, apply: Apply, test: str) -> Mutant:
    return Mutant(f"simulated: {name}", breaks, apply, (Selection((f"tests/simulation/{test}",)),))


MUTANTS = (
    _mutant(
        "a lost confirmation of a share is not repeated",
        Promise.ANSWERED,
        patch(quotas._GroupUsageTracker, "take_usage_change", _reports_once),
        "test_quotas.py::test_new_group_gets_slots_although_its_confirmations_are_lost_once",
    ),
    _mutant(
        "a lost report of released quota is not repeated",
        Promise.FREE,
        patch(quotas, "REPEATED_MAX", 0),
        "test_quotas.py::test_released_quota_moves_although_the_report_of_the_release_is_lost",
    ),
    _mutant(
        "groups rely on routers to keep pools apart",
        Promise.FRESH_READS,
        patch(ClientTable, "serves", lambda self, number: True),
        "test_pools.py::test_groups_of_another_pool_refuse_what_a_misled_router_sends_them",
    ),
)
