"""Bugs in the limits that isolate tenants from each other, and in the order of a client's writes."""

from __future__ import annotations

from holdfast.core import call, read_channel, watch
from holdfast.core.read_channel import ReadChannel
from holdfast_router import conversions
from holdfast_router.admission import priority
from holdfast_router.admission.large_reads import LargeReads
from holdfast_router.admission.priority import PriorityBudgets
from holdfast_router.http import idempotency
from holdfast_router.operations import bulkheads

from .mutant import Mutant, Promise, Selection, patch

_BUDGET = Selection(("tests/router/admission/test_priority.py",))
_ORDER = Selection(("tests/sdk/core/test_write_order.py",))


def _processes(test: str) -> Selection:
    return Selection((f"tests/system/integration/test_tenant_budgets.py::{test}",), children=True)


MUTANTS = (
    Mutant(
        "priority operations have no budget", Promise.IN_TURN,
        patch(PriorityBudgets, "admit_unseen", lambda *_: True),
        (_processes("test_unnecessary_renewals_are_delayed"),),
    ),
    Mutant(
        "priority operations over HTTP have no budget", Promise.IN_TURN,
        patch(bulkheads, "within_budget", lambda budgets, caller, asked, carry_out: carry_out()),
        (_processes("test_releases_over_http_are_delayed"),),
    ),
    Mutant(
        "needed renewals are paid from the budget", Promise.FULL_TIME,
        patch(priority._Budget, "count_excess", lambda self, request, results, now: len(results)), (_BUDGET,),
    ),
    Mutant(
        "a withdrawal without a token ignores the rate", Promise.IN_TURN,
        patch(call, "REFUSABLE", 0), (_processes("test_withdrawals_without_a_token_count_against_the_rate"),),
    ),
    Mutant(
        "keepalives wait behind delayed batches", Promise.FULL_TIME,
        patch(read_channel, "KEEPALIVE_BATCHES_MAX", -1), (_ORDER,),
    ),
    Mutant(
        "kept answers are counted but not weighed", Promise.COUNTED,
        patch(idempotency, "_size_of", lambda outcome: 1), (Selection(("tests/router/http/test_idempotency.py",)),),
    ),
    Mutant(
        "unread changes of watches are not weighed", Promise.COUNTED,
        patch(watch, "_size_of", lambda view: 1), (Selection(("tests/sdk/core/test_watching.py",)),),
    ),
    Mutant(
        "large reads cost as much as small ones", Promise.IN_TURN,
        patch(LargeReads, "charge", lambda *_: None), (_processes("test_large_reads_throttle_reads_but_not_writes"),),
    ),
    Mutant(
        "a large read is converted in one step", Promise.IN_TURN,
        patch(conversions, "_holders_of", lambda item: 0),
        (Selection(("tests/router/test_conversions.py",)),),
    ),
    Mutant(
        "a large response is repeated without a limit", Promise.IN_TURN,
        patch(idempotency._Entry, "take_answer", lambda self, answer: True),
        (Selection(("tests/router/http/test_idempotency.py",)),),
    ),
    Mutant(
        "a cancelled write is sent again", Promise.KEPT,
        patch(ReadChannel, "_drop_abandoned", lambda self: None), (_ORDER,),
    ),
    Mutant("writes to one name overtake each other", Promise.LEADER, patch(call, "ORDERED", b""), (_ORDER,)),
    Mutant(
        "priority operations overtake an abandoned write", Promise.WORK,
        patch(ReadChannel, "_must_park", lambda *_: False), (_ORDER,),
    ),
)  # fmt: skip
