"""Bugs in how a router shares its time and connections among tenants, and in how it recognizes holders."""

from __future__ import annotations

from holdfast_router.grpc import sessions
from holdfast_router.operations import resumable
from holdfast_router.operations.key_procedure import Procedure

from .mutant import Mutant, Promise, Selection, patch

_ADMISSION = (Selection(("tests/router/resp/test_admission.py",)),)
_STREAMS = (Selection(("tests/router/test_cut_off_streams.py",)),)

MUTANTS = (
    Mutant(
        "neighbours: a script that could create its key is always new work", Promise.FULL_TIME,
        patch(Procedure, "may_be_from_holder", lambda _: False), _ADMISSION,
    ),
    Mutant(
        "neighbours: a router keeps a hold that it cannot renew", Promise.FULL_TIME,
        patch(resumable, "renewal_timeout_s", lambda *_: 1e6), _STREAMS,
    ),
    Mutant(
        "neighbours: a router keeps a session that it cannot renew", Promise.FULL_TIME,
        patch(sessions, "renewal_timeout_s", lambda *_: 1e6), _STREAMS,
    ),
)  # fmt: skip
