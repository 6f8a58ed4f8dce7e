"""Bugs in how a router shares its time and connections among tenants, and in how it recognizes holders."""

from __future__ import annotations

from unittest.mock import AsyncMock

from holdfast.servers.connections import ConnectionLimit
from holdfast_router._turns import Turns
from holdfast_router.grpc import sessions
from holdfast_router.operations import resumable
from holdfast_router.operations.key_procedure import Procedure
from holdfast_router.operations.request_limits import CallSlot

from .mutant import Mutant, Promise, Selection, patch

_ADMISSION = (Selection(("tests/router/resp/test_admission.py",)),)
_STREAMS = (Selection(("tests/router/test_cut_off_streams.py",)),)

MUTANTS = (
    Mutant(
        "neighbours: large requests all start at once", Promise.IN_TURN,
        patch(Turns, "take", AsyncMock()), (Selection(("tests/router/test_turns.py",)),),
    ),
    Mutant(
        "neighbours: authenticated connections count by address", Promise.FREE,
        patch(ConnectionLimit, "assign", lambda *_: None), (Selection(("tests/router/test_connection_limits.py",)),),
    ),
    Mutant(
        "neighbours: a script that could create its key is always new work", Promise.FULL_TIME,
        patch(Procedure, "may_be_from_holder", lambda _: False), _ADMISSION,
    ),
    Mutant(
        "neighbours: every write passes as a holder's", Promise.COUNTED,
        patch(Procedure, "is_holders_write", property(lambda self: self.has_write)), _ADMISSION,
    ),
    Mutant(
        "neighbours: new work runs in reserved call slots", Promise.COUNTED,
        patch(CallSlot, "restrict", lambda _, caller: caller), _ADMISSION,
    ),
    Mutant(
        "neighbours: a router keeps a hold that it cannot renew", Promise.FULL_TIME,
        patch(resumable, "renewal_patience_s", lambda *_: 1e6), _STREAMS,
    ),
    Mutant(
        "neighbours: a router keeps a session that it cannot renew", Promise.FULL_TIME,
        patch(sessions, "renewal_patience_s", lambda *_: 1e6), _STREAMS,
    ),
)  # fmt: skip
