"""Bugs that let a group that is down affect the other groups."""

from __future__ import annotations

from holdfast.agent.pending import PendingByGroup
from holdfast_router.admission.limiter import RateLimiter

from .mutant import Mutant, Promise, Selection, patch

_ASK = RateLimiter.ask

MUTANTS = (
    Mutant(
        "operations in flight counted across groups", Promise.APART,
        patch(RateLimiter, "ask", lambda self, tenant, count, lane=0, **more: _ASK(self, tenant, count, **more)),
        (Selection(("tests/router/admission/test_rate_limiter.py",)),),
    ),
    Mutant(
        "an agent's pending requests counted across groups", Promise.APART,
        patch(PendingByGroup, "admit", lambda *_: False), (Selection(("tests/agent/test_pending.py",)),),
    ),
)  # fmt: skip
