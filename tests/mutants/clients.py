"""Bugs in how a client changes routers, follows slots, releases lazily and shares lock objects."""

from __future__ import annotations

from typing import Any

from holdfast._client.ownership import nesting
from holdfast._steps import claims
from holdfast._transport.dialer import Dialer
from holdfast._transport.dialing import DialPlan
from holdfast.core import _stalls
from holdfast.core.base_hold import LazyRelease
from holdfast.core.lock import Hold

from .mutant import Mutant, Promise, Selection, Simulation, patch

_MOVING_CLIENTS = Selection(("tests/simulation/test_moving_clients.py",))

_MOVES = (Selection(("tests/sdk/test_moves.py",)),)

_LAZY_RELEASE = Selection(("tests/sdk/core/test_lazy_release.py",))


def _keeps_relying(self: Hold, within_ms: float) -> None:
    LazyRelease(self, within_ms)


_PROGRAMS = Selection(("tests/sdk/schedules/test_simulated.py",))


def _nothing(*_: Any) -> None:
    pass


MUTANTS = (
    Mutant(
        "a client stays on a router that is cut off", Promise.FULL_TIME,
        patch(_stalls, "RESULT_TIMEOUT_MS", 1e9), (_MOVING_CLIENTS,),
    ),
    Mutant(
        "a client moves to any router that responds", Promise.FULL_TIME,
        patch(Dialer, "_has_passed_probe", lambda self, attempt, probe: True), (_MOVING_CLIENTS,),
    ),
    Mutant(
        "a client dials only the first address of a name", Promise.FULL_TIME,
        patch(DialPlan, "choose_address", lambda self, host, found: found[0]), (_MOVING_CLIENTS,),
    ),
    Mutant(
        "a claim does not start over when the slot table changes", Promise.FREE,
        patch(claims._Routing, "follow_moves", lambda *_: ([], [])), _MOVES, removes_guard=True,
    ),
    Mutant(
        "a holder that relies on a lock after its lazy release", Promise.ONE_HOLDER,
        patch(Hold, "release_lazily", _keeps_relying), (Simulation(), _LAZY_RELEASE),
    ),
    Mutant(
        "the jobs of a pool thread nest each other's locks", Promise.ONE_HOLDER,
        patch(nesting, "current_pool_job", _nothing), (_PROGRAMS,),
    ),
)  # fmt: skip
