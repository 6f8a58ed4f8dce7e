"""Seeded bugs in how routers share quotas without Redis."""

from __future__ import annotations

from msgspec.structs import replace

from holdfast.protocol.tenants import Quotas
from holdfast_router.admission.sharing import Loan, Response, Sharing

from .mutant import Mutant, Promise, Selection, patch

_SHARING = (Selection(("tests/router/admission/test_sharing.py",)),)
_LOAN, _RECEIVE = Sharing._loan, Sharing._receive


def _keeps_what_it_lends(self: Sharing, borrower: str, tenant: int, quotas: Quotas, wanted: float, now: float) -> Loan:
    loan = _LOAN(self, borrower, tenant, quotas, wanted, now)
    self._local.bucket(tenant, quotas, now).tokens += loan.tokens
    return loan


def _accepts_late_tokens(self: Sharing, lender: str, response: Response) -> None:
    is_current = response.sent_at == self._sent_at and self._round
    _RECEIVE(self, lender, response if is_current else replace(response, sent_at=self._clock()))


MUTANTS = (
    Mutant(
        "a lender keeps the tokens that it lends",
        Promise.COUNTED,
        patch(Sharing, "_loan", _keeps_what_it_lends),
        _SHARING,
    ),
    Mutant(
        "a borrower accepts late tokens", Promise.COUNTED, patch(Sharing, "_receive", _accepts_late_tokens), _SHARING
    ),
)
