"""Bugs in the rules by which a client moves to another router."""

from __future__ import annotations

from holdfast._transport.dialer import Dialer
from holdfast._transport.dialing import DialPlan
from holdfast.agent import tunnel
from holdfast.core import _stalls

from .mutant import Mutant, Promise, Selection, patch

_SIMULATED = Selection(("tests/simulation/test_moving_clients.py",))
_SOCKETS = Selection(("tests/sdk/test_choosing_routers.py",))

MUTANTS = (
    Mutant(
        "a client stays on a router that is cut off", Promise.FULL_TIME,
        patch(_stalls, "RESULT_TIMEOUT_MS", 1e9), (_SIMULATED,),
    ),
    Mutant(
        "a client moves to any router that responds", Promise.FULL_TIME,
        patch(Dialer, "_has_passed_probe", lambda self, attempt, probe: True), (_SIMULATED,),
    ),
    Mutant(
        "a client dials only the first address of a name", Promise.FULL_TIME,
        patch(DialPlan, "choose_address", lambda self, host, found: found[0]), (_SIMULATED,),
    ),
    Mutant(
        "all tunnels of an agent lead to one router", Promise.FULL_TIME,
        patch(tunnel, "_rotated", lambda items, turn: items), (_SOCKETS,),
    ),
)  # fmt: skip
