"""Bugs that make the SDK lose track of a name whose slot moves to another group."""

from __future__ import annotations

from holdfast._steps import claims, once
from holdfast.core import claim, lock, watch
from holdfast.core.channel import WriteChannel
from holdfast.core.client import ClientCore
from holdfast.core.lease import ELSEWHERE_MS
from holdfast.core.session import SessionCore
from holdfast.protocol.frames import SDK_HELD

from .mutant import Mutant, Promise, Selection, patch

_MOVES = (Selection(("tests/sdk/test_moves.py",)),)
_CORE = (Selection(("tests/sdk/core/test_moved.py",)),)
_ASK = SessionCore.ask


def _stays_in_the_old_lease(self, hold, wait_ms):
    hold.lease = None
    _ASK(self, hold, wait_ms)


MUTANTS = (
    Mutant(
        "a claim does not start over when the slot table changes", Promise.FREE,
        patch(claims._Routing, "follow_table", lambda self: ([], [])), _MOVES,
    ),
    Mutant(
        "a claim does not say that it follows the slot table", Promise.ANSWERED,
        patch(claim, "FOLLOWS_TABLE", SDK_HELD), _MOVES,
    ),
    Mutant(
        "a claim from before the upgrade is not sent again", Promise.ANSWERED, patch(claim, "HARDENED", 0), _MOVES,
    ),
    Mutant(
        "a cancelled claim fails like a duplicate acquire", Promise.FREE,
        patch(claim.ClaimHold, "ticket_ended", lock.Hold.ticket_ended), _MOVES,
    ),
    Mutant(
        "a job counts as running because its name is moving", Promise.WINDOW,
        patch(once.Starting, "_take_the_lock", lambda self, limit: self._take_by_name(limit)), _MOVES,
    ),
    Mutant(
        "a prefix watch believes a group that does not own the name", Promise.TOLD_OF_CHANGES,
        patch(watch._Part, "_owns", lambda self, name: True), _MOVES,
    ),
    Mutant(
        "a prefix watch does not read a group that has gained names", Promise.TOLD_OF_CHANGES,
        patch(watch._Part, "catch_up", lambda self: None), _MOVES,
    ),
    Mutant(
        "a prefix watch shows a name as free while its marks are moving", Promise.TOLD_OF_CHANGES,
        patch(watch._Part, "_look_up", lambda self, reading, name: self._see(watch.LockView(name, 0, 0, []))), _MOVES,
    ),
    Mutant(
        "sessions in drained groups are overlooked", Promise.NOTHING_LEFT,
        patch(ClientCore, "known_groups", ClientCore.all_groups), _MOVES,
    ),
    Mutant(
        "a moved acquire keeps its session's lease in the old group", Promise.NOTHING_LEFT,
        patch(SessionCore, "ask", _stays_in_the_old_lease), _CORE,
    ),
    Mutant(
        "the order of writes to a name stays with its old group", Promise.WORK,
        patch(WriteChannel, "pass_order", lambda self, name, owner: None), _CORE,
    ),
    Mutant(
        "a postponed acquire does not back off", Promise.COUNTED,
        patch(lock, "postponed_pause_ms", lambda postponed_ms, left_ms: ELSEWHERE_MS), _CORE,
    ),
)  # fmt: skip
