"""Bugs that the suite in ``tests/system/holders`` must detect with real processes."""

from __future__ import annotations

from holdfast._client.grant import Grant
from holdfast._transport.agent.aio import TaskHold
from holdfast.core import _stalls, client
from holdfast.core.lease import GroupClient
from holdfast_common.protocol.frames import Reason
from holdfast_router.operations.holdings import ConnectionHolding
from holdfast_router.operations.resumable import ResumableHolding

from .mutant import Mutant, Promise, Selection, patch, patches

_LOCK_LOST, _HOLDING_LOST = Grant.hold_lost, ConnectionHolding.hold_lost


def combinations(*ids: str) -> tuple[Selection, ...]:
    test = "tests/system/holders/test_contract.py::test_holder_keeps_the_contract"
    return tuple(Selection((f"{test}[{each}]",), children=True) for each in ids)


def _releases_during_the_block(self: Grant, reason: Reason, text: str) -> None:
    _LOCK_LOST(self, reason, text)
    self.release_if_lost()


def _ignores_an_expiry(self: Grant, reason: Reason, text: str) -> None:
    if reason != Reason.EXPIRED:
        _LOCK_LOST(self, reason, text)


def _releases_before_the_hang_up(self: ConnectionHolding, reason: Reason, text: str) -> None:
    _HOLDING_LOST(self, reason, text)
    self._hold.cancel_or_release()


MUTANTS = (
    Mutant(
        "a stolen lock that is released while its block cleans up",
        Promise.ONE_HOLDER,
        patch(Grant, "hold_lost", _releases_during_the_block),
        combinations("steal-asyncio", "steal-cli"),
    ),
    Mutant(
        "a lock object that ignores the expiry of its lease",
        Promise.TOLD,
        patch(Grant, "hold_lost", _ignores_an_expiry),
        combinations("proxy_vanishes-asyncio", "proxy_vanishes-threads"),
    ),
    Mutant(
        "a router that releases a lost hold before its caller hangs up",
        Promise.ONE_HOLDER,
        patch(ConnectionHolding, "hold_lost", _releases_before_the_hang_up),
        combinations("steal-http_hang_up", "release_elsewhere-http_hang_up"),
    ),
    Mutant(
        "an asyncio client that ignores the losses that its agent reports",
        Promise.TOLD,
        patch(TaskHold, "lose", lambda self, reason, text="": None),
        combinations("steal-asyncio_held_by_agent"),
    ),
    Mutant(
        "a router that takes an open stream for a living holder",
        Promise.PASSES_ON,
        patch(ResumableHolding, "needs_resume", lambda self: False),
        combinations("holder_unreachable-shell", "holder_frozen-go"),
    ),
    Mutant(
        "a waiter that stays with a silent router",
        Promise.WAITER_RETRIES,
        patches(patch(client, "DEAD_MS", 1e9), patch(_stalls, "RESULT_TIMEOUT_MS", 1e9)),
        combinations("router_silent_during_wait-asyncio"),
    ),
    Mutant(
        "a cancelled wait that leaves its grant behind",
        Promise.CANCELLED,
        patch(GroupClient, "cancel", lambda self, seq, name, lease: None),
        combinations("cancel_during_grant-asyncio", "cancel_during_grant-cli"),
    ),
)
