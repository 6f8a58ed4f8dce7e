"""Bugs in locks that the router renews for a caller of ``/v1/hold``, and in the shell client."""

from __future__ import annotations

import atexit
import tempfile
from pathlib import Path

import pytest

from holdfast.protocol.frames import RELEASED_BY_HOLDER
from holdfast_router.http.application import Application
from holdfast_router.operations import locks
from holdfast_router.operations.holdings import ConnectionHolding
from holdfast_router.operations.resumable import HoldSecrets, ResumableHolding
from tests.system.languages import test_shell

from .mutant import Apply, Mutant, Promise, Selection, patch

_HOLD = (Selection(("tests/router/http/test_hold.py",)),)
_END_CONNECTION = ConnectionHolding.end
_END_RESUMABLE = ResumableHolding.end


def _gives_back_what_is_lost(self: ConnectionHolding, *, hung_up: bool) -> None:
    _END_CONNECTION(self, hung_up=hung_up or self._loss_future.done())


def _gives_back_on_a_hang_up(self: ResumableHolding, *, hung_up: bool) -> None:
    self._is_grant_sent &= not hung_up
    _END_RESUMABLE(self, hung_up=hung_up)


def _keeps_undelivered_grant(self: ResumableHolding) -> object:
    return self._grant


def _in_shell_client(right: str, wrong: str) -> Apply:
    """Make the tests of the shell client run a copy in which one text is replaced."""

    def apply(monkeypatch: pytest.MonkeyPatch) -> None:
        source = test_shell.CLIENT.read_text()
        assert source.count(right) == 1, f"the shell client must contain {right!r} once"
        folder = tempfile.TemporaryDirectory()
        atexit.register(folder.cleanup)
        copy = Path(folder.name, "holdfast.sh")
        copy.write_text(source.replace(right, wrong))
        monkeypatch.setattr(test_shell, "CLIENT", copy)

    return apply


def _shell_test(name: str) -> tuple[Selection]:
    return (Selection((f"tests/system/languages/test_shell.py::{name}",)),)


MUTANTS = (
    Mutant(
        "a router that knows of a loss takes the holder for stopped", Promise.ONE_HOLDER,
        patch(ConnectionHolding, "end", _gives_back_what_is_lost), _HOLD,
    ),
    Mutant(
        "a release by LockID over HTTP counts as the holder's own", Promise.ONE_HOLDER,
        patch(locks, "RELEASED_ON_BEHALF", RELEASED_BY_HOLDER), _HOLD,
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
        "an undelivered grant without a stream stays held", Promise.NOTHING_LEFT,
        patch(ResumableHolding, "hand_over", _keeps_undelivered_grant), _HOLD,
    ),
    Mutant(
        "a resumed holder hears of a loss only at its next renewal", Promise.TOLD,
        patch(ResumableHolding, "renew_now", lambda self: None), _HOLD,
    ),
    Mutant(
        "a stopping router cuts its streams before it has sent left", Promise.TOLD,
        patch(Application, "has_holdings", False), _HOLD,
    ),
    Mutant(
        "the shell client releases while descendants of a stopped job run", Promise.ONE_HOLDER,
        _in_shell_client("|| ! _holdfast_find; }", "|| true; }"),
        _shell_test("test_lock_is_kept_after_a_signal_until_the_last_descendant_has_ended"),
    ),
)  # fmt: skip
