"""Bugs in the limits that isolate tenants from each other, and in the order of a client's writes."""

from __future__ import annotations

from holdfast.core import base_channel, call
from holdfast.core.base_channel import Channel
from holdfast_router.admission import priority

from .mutant import Mutant, Promise, Selection, patch

_BUDGET = Selection(("tests/router/admission/test_priority.py",))
_ORDER = Selection(("tests/sdk/core/test_write_order.py",))


MUTANTS = (
    Mutant(
        "needed renewals are paid from the budget", Promise.FULL_TIME,
        patch(priority._Budget, "count_excess", lambda self, request, results, now: len(results)), (_BUDGET,),
    ),
    Mutant(
        "keepalives wait behind delayed batches", Promise.FULL_TIME,
        patch(base_channel, "KEEPALIVE_BATCHES_MAX", -1), (_ORDER,),
    ),
    Mutant(
        "a cancelled write is sent again", Promise.KEPT,
        patch(Channel, "_drop_abandoned", lambda self: None), (_ORDER,),
    ),
    Mutant("writes to one name overtake each other", Promise.LEADER, patch(call, "ORDERED", b""), (_ORDER,)),
    Mutant(
        "priority operations overtake an abandoned write", Promise.WORK,
        patch(Channel, "_must_park", lambda *_: False), (_ORDER,),
    ),
)  # fmt: skip
