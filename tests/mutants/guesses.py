"""Bugs that end or enter a grant on a guess, or that pass a lock on while its holder still works."""

from __future__ import annotations

from typing import Any

from holdfast._client.grant import Grant
from holdfast._client.ownership import Ownership
from holdfast._sync import process
from holdfast._transport import aio
from holdfast.core.agent import client as agent_client
from holdfast.core.plain_lease import PlainLease
from holdfast.core.session import SessionPart

from .holders import combinations
from .mutant import Mutant, Promise, Selection, patch, patches

_PROGRAMS = Selection(("tests/sdk/schedules/test_simulated.py",))
_HANDLE_FOR_BLOCK = Ownership._handle_for_block


def _releases_when_dropped(self: Grant[Any]) -> None:
    self.transport.call_soon(self.abandon)


def _enters_own_grant(self: Ownership[Any], lock: Any, owner: Any) -> Any:
    if self.grant.is_valid and not self.grant.in_block and self.grant.holder.is_owned_by(owner):
        return lock
    return _HANDLE_FOR_BLOCK(self, lock, owner)


MUTANTS = (
    Mutant(
        "a dropped lock object releases its lock", Promise.ONE_HOLDER,
        patch(Grant, "warn_of_drop", _releases_when_dropped),
        (*combinations("start_up_ends-asyncio", "start_up_ends-threads_agent"), _PROGRAMS),
    ),
    Mutant(
        "close() frees a worker's lock", Promise.ONE_HOLDER,
        patch(PlainLease, "_spare", lambda self: False), (*combinations("close_under_worker-threads"), _PROGRAMS),
    ),
    Mutant(
        "close() frees a worker's lock through an agent", Promise.ONE_HOLDER,
        patch(agent_client, "is_in_use", lambda hold, closer: False),
        combinations("close_under_worker-threads_agent", "close_under_worker-asyncio_held_by_agent"),
    ),
    Mutant(
        "the end of a session frees a worker's lock", Promise.ONE_HOLDER,
        patch(SessionPart, "holds_in_use", lambda self, closer: []),
        (*combinations("session_end_under_worker-asyncio"), _PROGRAMS),
    ),
    Mutant(
        "the exit frees a daemon thread's lock", Promise.ONE_HOLDER,
        patches(patch(process, "closer_at_exit", lambda: None), patch(aio, "closer_at_exit", lambda: None)),
        combinations("exit_under_worker-threads", "exit_under_worker-asyncio"),
    ),
    Mutant(
        "a block enters the grant of its caller's acquire", Promise.ONE_HOLDER,
        patch(Ownership, "_handle_for_block", _enters_own_grant),
        (*combinations("block_beside_worker-threads"), _PROGRAMS),
    ),
    Mutant(
        "a caller whose try has failed cannot release its helper's grant", Promise.NOTHING_LEFT,
        patch(Ownership, "_is_left", lambda self, grant, caller: False),
        (*combinations("try_then_wait-threads"), _PROGRAMS),
    ),
    Mutant(
        "a caller whose acquire has failed uses any grant whose acquirer has returned", Promise.ONE_HOLDER,
        patch(Ownership, "_is_left", lambda self, grant, caller: self._has_returned_from(grant.holder, caller)),
        (_PROGRAMS,),
    ),
)  # fmt: skip
