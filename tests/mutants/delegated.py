"""Bugs in the client side of delegated holds. The bugs in the group's side are in ``lock_machine``."""

from __future__ import annotations

from math import inf

from holdfast.core.delegated import DelegatedHold
from holdfast.core.lease import GroupClient, Lease
from holdfast.core.lock import HELD, PlainLease
from holdfast.protocol.frames import Event, EventKind

from .mutant import Mutant, Promise, Selection, patch

_CORE = Selection(("tests/sdk/core/test_delegated.py",))


def _gives_it_up(self: DelegatedHold) -> None:
    """Release a recalled hold even though it is in use."""
    self.release(None)


def _grants_after_a_recall(self: DelegatedHold, now_ms: float) -> bool:
    return self.state is HELD and self.token < self.last_token


def _releases_at_once(self: DelegatedHold) -> None:
    super(DelegatedHold, self)._send_release()


def _drops_early_recalls(self: GroupClient, event: Event) -> None:
    if event.kind != EventKind.RECALL or event.lease in self.leases:
        _EVENT(self, event)


def _takes_late_recalls_for_losses(self: DelegatedHold) -> bool:
    return self.is_delegated and _RECALL(self)


_EVENT, _RECALL = GroupClient.event, DelegatedHold.recall

MUTANTS = (
    Mutant(
        "a recalled hold is released while somebody uses it", Promise.ONE_HOLDER,
        patch(DelegatedHold, "settle", _gives_it_up), (_CORE,),
    ),
    Mutant(
        "a recalled hold is granted again", Promise.FREE,
        patch(DelegatedHold, "has_next_at", _grants_after_a_recall), (_CORE,),
    ),
    Mutant(
        "an agent that is cut off grants for as long as its lease lasts", Promise.TOKENS_RISE,
        patch(Lease, "confirmed_ms", inf), (Selection(("tests/agent/test_delegation.py",)),),
    ),
    Mutant(
        "the release of a hold overtakes its token", Promise.NOTHING_LEFT,
        patch(DelegatedHold, "_send_release", _releases_at_once), (_CORE,),
    ),
    Mutant(
        "a recall that overtakes its grant is dropped", Promise.ANSWERED,
        patch(GroupClient, "event", _drops_early_recalls), (_CORE,),
    ),
    Mutant(
        "a recall that comes late loses the lock", Promise.FULL_TIME,
        patch(DelegatedHold, "recall", _takes_late_recalls_for_losses), (_CORE,),
    ),
    Mutant(
        "nobody asks for lost recalls", Promise.ANSWERED,
        patch(PlainLease, "is_renewed_rarely", Lease.is_renewed_rarely), (_CORE,),
    ),
)  # fmt: skip
