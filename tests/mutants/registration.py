"""Bugs in how a client registers with its first batch."""

from __future__ import annotations

from typing import Any

from holdfast.core.grant import Grant
from holdfast.core.session import SessionPart
from holdfast_shard.machine import LockMachine
from holdfast_shard.machine.table.client_table import ClientTable

from .mutant import Mutant, Promise, Selection, patch

_TESTS = (Selection(("tests/shard/machine/handlers/test_registration.py",)),)
_SDK_TESTS = (Selection(("tests/sdk/core/test_registration.py",)),)
_FORGET, _REGISTER = ClientTable.forget_client, LockMachine._register_with_number


def _forgets_without_a_trace(self: ClientTable, client: Any) -> None:
    _FORGET(self, client)
    client.tenant.registration_floor_ms = 0


def _ignores_the_nonce(self: LockMachine, tenant: int, number: int, registration: Any) -> Any:
    return self._lock_table.client(tenant, number) or _REGISTER(self, tenant, number, registration)


def _cancels_under_any_number(self: Grant) -> None:
    self.group.cancel(self.seq, self.name, self.lease_number)


MUTANTS = (
    Mutant(
        "registration: a late undo cancels an acquire of the next registration", Promise.ONE_HOLDER,
        patch(Grant, "release_grant", _cancels_under_any_number), _SDK_TESTS,
    ),
    Mutant(
        "registration: a retried END ends a lease of the next registration", Promise.ONE_HOLDER,
        patch(SessionPart, "_end_again", SessionPart._send_end), _SDK_TESTS,
    ),
    Mutant(
        "registration: a late first batch brings a forgotten client back", Promise.ONCE,
        patch(ClientTable, "forget_client", _forgets_without_a_trace), _TESTS,
    ),
    Mutant(
        "registration: two clients share a number", Promise.ONE_HOLDER,
        patch(LockMachine, "_register_with_number", _ignores_the_nonce), _TESTS,
    ),
)  # fmt: skip
