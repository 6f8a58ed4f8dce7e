"""Seeded bugs in how routers share quotas without Redis."""

from __future__ import annotations

from math import inf

from holdfast_router.admission._balance import Balance
from holdfast_router.admission.limiter import TokenBucket
from holdfast_router.admission.sharing import Sharing, _Report

from .mutant import Mutant, Promise, Selection, patch

_SHARING = (Selection(("tests/router/admission/test_sharing.py",)),)
_ADD_REPORT, _UPDATE, _RECEIVE = Balance.add_report, Balance.update, Sharing._receive


def _forgives_debt(self: Balance, router: str, operations: float, now: float) -> None:
    _ADD_REPORT(self, router, min(operations, max(self.total.tokens, 0.0)), now)


def _expects_instant_reports(self: Balance, own: TokenBucket, routers: int, delay_s: float, now: float) -> None:
    _UPDATE(self, own, routers, 0.0, now)


def _keeps_silent_partners(self: Sharing, router: str, report: _Report) -> None:
    _RECEIVE(self, router, report)
    self._partners[router] = inf


MUTANTS = (
    Mutant("reports leave no debt", Promise.COUNTED, patch(Balance, "add_report", _forgives_debt), _SHARING),
    Mutant("late reports throttle", Promise.COUNTED, patch(Balance, "update", _expects_instant_reports), _SHARING),
    Mutant(
        "a silent router stays a partner", Promise.COUNTED, patch(Sharing, "_receive", _keeps_silent_partners), _SHARING
    ),
)
