"""One bug for each of the simulator's checks of losses, holds over HTTP, repeated requests, sessions and costs.

Each is tried on a short scenario, so it shows that the check works without depending on a seed.
"""

from __future__ import annotations

from collections import OrderedDict
from math import inf
from types import SimpleNamespace
from typing import Any

import holdfast
from holdfast._client.recipes.claims import ClaimGrant
from holdfast._client.task_owner import TaskGrant, TaskOwner
from holdfast.core import delegated
from holdfast.core.agent.client import AgentCore
from holdfast.core.lock import Hold
from holdfast_common.protocol.frames import RELEASED_BY_HOLDER, Reason
from holdfast_common.protocol.levels import OLDEST
from holdfast_common.protocol.limits import SESSION_ID_BYTES
from holdfast_common.protocol.names import prefixes_of
from holdfast_router.dispatch import group
from holdfast_router.grpc import calls
from holdfast_router.http import application
from holdfast_router.operations import locks
from holdfast_router.operations.holdings import ConnectionHolding
from holdfast_router.operations.resumable import ResumableHolding
from holdfast_router.operations.sessions import service as sessions
from holdfast_shard.machine.handlers import marks
from holdfast_shard.machine.handlers.marks import Marks
from holdfast_shard.machine.table.lock_table import LockTable
from holdfast_shard.machine.table.request_ids import RequestIds
from holdfast_shard.machine.table.rows import Mark
from holdfast_shard.machine.table.work import UNLIMITED, WorkBudget
from holdfast_shard.node.serving import service

from .mutant import Apply, Mutant, Promise, Selection, patch, patches

_END_CONNECTION, _END_RESUMABLE, _DONE, _FAIL = ConnectionHolding.end, ResumableHolding.end, ClaimGrant.done, Hold._fail
_FINISH, _SESSION, _BEGIN_ENTRY = Marks.finish, LockTable.session, WorkBudget.begin_entry


def _nothing(*_: object) -> None:
    """Stand in for a step that is forgotten."""


def _only_sets_lost(self: TaskOwner, grant: TaskGrant, reason: Reason) -> None:
    if grant.lost_signal is not None:
        grant.lost_signal.set(reason)


def _keeps_no_time(self: AgentCore) -> None:
    self._wake_times_ms = [inf]


def _takes_any_end_for_a_hang_up(self: ConnectionHolding, *, hung_up: bool) -> None:
    _END_CONNECTION(self, hung_up=True)


def _releases_at_its_end(self: ResumableHolding, *, hung_up: bool) -> None:
    self.core.group_of(self.name).release_grant(self.name, self.token)
    _END_RESUMABLE(self, hung_up=hung_up)


def _fails_for_certain(self: Hold, error: holdfast.HoldfastError) -> None:
    _FAIL(self, error)
    error.definite = True


async def _releases_if_not_awaited(self: ClaimGrant, *, wait: bool = True) -> None:
    await (_DONE(self) if wait else self.release_or_raise())


def _finishes_without_release(self: Marks, *args: Any, **kwargs: Any) -> Any:
    release, self._release = self._release, SimpleNamespace(release=lambda *_, **__: (0, 0, 0, None))
    try:
        return _FINISH(self, *args, **kwargs)
    finally:
        self._release = release


def _ignores_the_incarnation(self: LockTable, tenant: Any, session: bytes) -> Any:
    return _SESSION(self, tenant, session[:SESSION_ID_BYTES])


def _without_budget(self: WorkBudget, steps_max: int) -> None:
    _BEGIN_ENTRY(self, UNLIMITED)


class _MarkWithFolders(Mark):
    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.folders = {folder: OrderedDict({self: None}) for folder in prefixes_of(self.lock.name)}


def _mutant(name: str, breaks: Promise, apply: Apply, test: str) -> Mutant:
    return Mutant(f"simulated: {name}", breaks, apply, (Selection((f"tests/simulation/test_scenarios.py::{test}",)),))


_CUT_OFF = "test_disconnected_holder_is_notified_of_loss"
_ROUTERS_STOP = "test_http_hold_survives_router_restarts"
_LATE_COPY = "test_late_duplicate_steal_is_rejected_after_router_restart"
_FLOOD = "test_flooding_tenant_stays_within_work_budgets"
_DONE_AT_ONCE = "test_claimed_work_can_be_marked_done_without_waiting_through_an_agent"

MUTANTS = (
    _mutant("lost stays unset", Promise.TOLD, patch(TaskOwner, "notify_loss", _nothing), _CUT_OFF),
    _mutant("on_lost is not called", Promise.TOLD, patch(TaskOwner, "notify_loss", _only_sets_lost), _CUT_OFF),
    _mutant(
        "only the agent reports a loss", Promise.TOLD, patch(AgentCore, "advance", _keeps_no_time),
        "test_holder_is_notified_of_loss_after_agent_is_killed",
    ),
    _mutant(
        "an agent grants from a robbed range", Promise.TOKENS_RISE, patch(delegated, "CONFIRMATION_TTL_MS", 60_000),
        "test_disconnected_agent_stops_granting_a_lock_that_was_stolen_or_broken_immediately",
    ),
    _mutant(
        "a stopping router releases its holds", Promise.ONE_HOLDER,
        patch(ConnectionHolding, "end", _takes_any_end_for_a_hang_up), _ROUTERS_STOP,
    ),
    _mutant(
        "a resumable hold ends with its stream", Promise.ONE_HOLDER,
        patch(ResumableHolding, "end", _releases_at_its_end), _ROUTERS_STOP,
    ),
    _mutant(
        "a release by LockID counts as the holder's", Promise.ONE_HOLDER,
        patch(locks, "RELEASED_ON_BEHALF", RELEASED_BY_HOLDER),
        "test_release_by_a_third_party_revokes_an_http_hold_instead_of_freeing_it",
    ),
    _mutant("request ids are forgotten", Promise.ONCE, patch(RequestIds, "add", _nothing), _LATE_COPY),
    _mutant(
        "the refusal of a steal's copy is definite", Promise.REJECTED,
        patches(
            patch(Hold, "_fail", _fails_for_certain), patch(application, "takes_from_holder", _nothing),
            patch(calls, "_may_have_preempted", _nothing),
        ),
        _LATE_COPY,
    ),
    _mutant(
        "an ended session acts as its successor", Promise.ONE_HOLDER,
        patch(LockTable, "session", _ignores_the_incarnation), "test_ended_session_is_rejected_after_its_id_is_reused",
    ),
    _mutant(
        "Attach swallows a loss", Promise.TOLD, patch(sessions, "_lists_all_lost", lambda view, known: True),
        "test_attached_session_is_notified_of_every_broken_lock",
    ),
    _mutant("entries have no budget", Promise.IN_TURN, patch(WorkBudget, "begin_entry", _without_budget), _FLOOD),
    _mutant("each folder of a mark is stored", Promise.COUNTED, patch(marks, "Mark", _MarkWithFolders), _FLOOD),
    _mutant(
        "done(wait=False) only releases", Promise.WORK, patch(ClaimGrant, "done", _releases_if_not_awaited),
        _DONE_AT_ONCE,
    ),
    _mutant(
        "FINISH keeps the lock", Promise.NOTHING_LEFT, patch(Marks, "finish", _finishes_without_release), _DONE_AT_ONCE
    ),
    Mutant(
        "simulated: a group serves without its raise", Promise.ONE_HOLDER,
        patches(patch(service, "SERVING_LEVEL", OLDEST), patch(group, "SERVING_LEVEL", OLDEST)),
        (Selection(("tests/simulation/test_upgrades.py",)),),
    ),
)  # fmt: skip
