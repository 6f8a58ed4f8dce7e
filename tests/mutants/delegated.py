"""Bugs in the client side of delegated holds. The bugs in the group's side are in ``lock_machine``."""

from __future__ import annotations

from math import inf

from holdfast.core.delegated import DelegatedHold
from holdfast.core.lease import Lease

from .mutant import Mutant, Promise, Selection, patch

_CORE = Selection(("tests/sdk/core/test_delegated.py",))


def _gives_it_up(self: DelegatedHold) -> None:
    """Release a recalled hold even though it is in use."""
    self.release(None)


def _takes_late_recalls_for_losses(self: DelegatedHold) -> bool:
    return self.is_delegated and _RECALL(self)


_RECALL = DelegatedHold.recall

MUTANTS = (
    Mutant(
        "a recalled hold is released while somebody uses it", Promise.ONE_HOLDER,
        patch(DelegatedHold, "settle", _gives_it_up), (_CORE,),
    ),
    Mutant(
        "an agent that is cut off grants for as long as its lease lasts", Promise.TOKENS_RISE,
        patch(Lease, "confirmed_ms", inf), (Selection(("tests/agent/test_delegation.py",)),),
    ),
    Mutant(
        "a recall that comes late loses the lock", Promise.FULL_TIME,
        patch(DelegatedHold, "recall", _takes_late_recalls_for_losses), (_CORE,),
    ),
)  # fmt: skip
