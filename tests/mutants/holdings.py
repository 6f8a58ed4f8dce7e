"""Bugs in locks that the router renews for a caller of ``/v1/hold``."""

from __future__ import annotations

from holdfast.protocol.frames import BY_HOLDER
from holdfast_router.http.application import Application
from holdfast_router.operations import locks
from holdfast_router.operations.holdings import ConnectionHolding
from holdfast_router.operations.resumable import HoldSecrets, ResumableHolding

from .mutant import Mutant, Promise, Selection, patch

_HOLD = (Selection(("tests/router/test_http_hold.py",)),)
_END_CONNECTION = ConnectionHolding.end
_END_RESUMABLE = ResumableHolding.end


def _gives_back_what_is_lost(self: ConnectionHolding, *, hung_up: bool) -> None:
    _END_CONNECTION(self, hung_up=hung_up or self._lost.done())


def _gives_back_on_a_hang_up(self: ResumableHolding, *, hung_up: bool) -> None:
    self._is_told &= not hung_up
    _END_RESUMABLE(self, hung_up=hung_up)


MUTANTS = (
    Mutant(
        "a router that knows of a loss takes the holder for stopped", Promise.ONE_HOLDER,
        patch(ConnectionHolding, "end", _gives_back_what_is_lost), _HOLD,
    ),
    Mutant(
        "a release by LockID over HTTP counts as the holder's own", Promise.ONE_HOLDER,
        patch(locks, "FOR_OTHER", BY_HOLDER), _HOLD,
    ),
    Mutant(
        "a resumable hold ends with its connection", Promise.ONE_HOLDER,
        patch(ResumableHolding, "end", _gives_back_on_a_hang_up), _HOLD,
    ),
    Mutant(
        "any secret releases a resumable hold", Promise.ONE_HOLDER,
        patch(HoldSecrets, "check", lambda self, secret, tenant, name, token: None), _HOLD,
    ),
    Mutant(
        "a resumed holder hears of a loss only at its next renewal", Promise.TOLD,
        patch(ResumableHolding, "doubt", lambda self: None), _HOLD,
    ),
    Mutant(
        "a stopping router cuts its streams before it has sent left", Promise.TOLD,
        patch(Application, "has_holdings", False), _HOLD,
    ),
)  # fmt: skip
