"""Bugs in the recipes. The simulator runs first, starting at a seed that is known to reveal the bug."""

from __future__ import annotations

from contextlib import nullcontext
from typing import Any

from msgspec.structs import replace

from holdfast._client import factories
from holdfast._client.recipes import lock_set
from holdfast._client.recipes.base import RecipeGrant
from holdfast._client.recipes.claims import Claim
from holdfast._client.recipes.election import Election, Leadership, LeadershipGrant, Observing
from holdfast._client.recipes.lock_set import LockSetGrant
from holdfast._client.recipes.once import OnceGrant
from holdfast._steps import claims, gate, once
from holdfast._steps.base import WaitLimit, names_of
from holdfast._steps.election import Leader
from holdfast._steps.parallel import Parallel, request_each
from holdfast._steps.schedule import Schedule
from holdfast.core.base_hold import HELD
from holdfast.core.batch import NO_CALLER
from holdfast.core.call import Answer
from holdfast.core.finish import Finish
from holdfast.core.pending import Attempt
from holdfast.errors import HoldfastError
from holdfast_common.protocol.frames import Kind, MarkKind, Mode, Options, Reason, Status

from .mutant import Apply, Mutant, Promise, Selection, Simulation, patch, patches

_MARK, _START = once.JobStart.mark, once.JobStart.run
_LEAVE = OnceGrant.exit_block
_WAIT_IN_ALL = claims.Claiming._wait_in_all
_CANDIDATES, _NEXT, _SEND = Election.candidates, Observing.__anext__, Finish._send


def _nothing(*_: object) -> None:
    """Do nothing, in place of a required step."""


async def _skipped(*_: object) -> None:
    """Do nothing, in place of a required asynchronous step."""


async def _trusts_its_look(self: once.JobStart, *arguments: Any) -> None:
    await _MARK(self, *arguments)


class _LastMarkFailed(Exception):
    """Carries the error of a mark past the code that would ignore it, or make it indefinite."""


async def _needs_last_mark(self: once.JobStart, acquirer: Any, window_ms: int, *more: Any, **named: Any) -> int | None:
    try:
        return await _MARK(self, acquirer, window_ms, *more, **named)
    except HoldfastError as error:
        if self.has_used_window and window_ms:
            raise _LastMarkFailed(error) from None
        raise


async def _raises_error_of_last_mark(self: once.JobStart, *arguments: Any) -> None:
    try:
        await _START(self, *arguments)
    except _LastMarkFailed as failure:
        raise failure.args[0] from None


def _tolerates_half_of_the_gap(self: Schedule, start_ms: int) -> int:
    return start_ms - min(self.tolerance_ms, (start_ms - self.start_at(start_ms - 1)) // 2)


async def _only_releases(self: Claim, **_: object) -> None:
    await self.release()


async def _records_failures(self: OnceGrant, *, lost_for_certain: bool = False) -> object:
    self.succeeded = True
    return await _LEAVE(self, lost_for_certain=lost_for_certain)


def _stays_in_one_window(self: once.JobStart, _: object) -> None:
    self._called_ms = self.window_ms = self._windows.every_ms


def _withdraws_without_a_token(self: Finish) -> None:
    if self._record.kind == MarkKind.OFFER:
        self._core.group_of(self._name).writes.call(NO_CALLER, int(Kind.WITHDRAW), self._name)
    _SEND(self)


async def _waits_in_one_group(
    self: claims.Claiming, parallel: Parallel, attempts: Any, routing: Any, limit: WaitLimit
) -> None:
    del routing.requests[1:]
    await _WAIT_IN_ALL(self, parallel, attempts, routing, limit)


async def _marks_expire(link: Any, kind: Kind, names: list[str], **more: Any) -> list[Answer]:
    return await request_each(link, kind, names, **more | {"ttl_ms": 250})


def _forgets_attempts(attempts: list[Attempt], kept: int) -> None:
    del attempts[kept:]


def _hears_of_one_name(self: LockSetGrant, reason: Reason, text: str) -> None:
    if self.hold.state is not HELD:
        RecipeGrant.hold_lost(self, reason, text)


async def _campaigns_once(self: LeadershipGrant, limit: WaitLimit) -> None:
    await self.acquire_by_name(limit)


async def _tells_of_new_terms_only(self: Observing) -> Leader | None:
    before = self._succession.leader
    while (leader := await _NEXT(self)) and before and leader.token == before.token:
        pass
    return leader


async def _lists_the_latest_first(self: Election) -> list[bytes]:
    return (await _CANDIDATES(self))[::-1]


async def _takes_any_answer(*arguments: Any, **more: Any) -> list[Answer]:
    return [(int(Status.OK), token, detail) for _, token, detail in await request_each(*arguments, **more)]


async def _acquires_shared(self: RecipeGrant, *arguments: Any) -> None:
    self.options = replace(self.options or Options(), mode=int(Mode.SHARED))
    await RecipeGrant.acquire_by_name(self, *arguments)


def _without_tree(name: str, options: Options | None) -> Options | None:
    return options


def _mutant(name: str, breaks: Promise, apply: Apply) -> Mutant:
    tests = _TESTS[name.partition(":")[0]]
    return Mutant(name, breaks, apply, (Simulation("recipes"), Selection((f"tests/sdk/recipes/{tests}", _FAILURES))))


def _job_mutant(name: str, breaks: Promise, apply: Apply, test: str) -> Mutant:
    return Mutant(name, breaks, apply, (Selection((f"tests/simulation/test_jobs.py::{test}",)), Simulation("recipes")))


_FAILURES = "tests/sdk/recipes/test_failures.py"
_TIMERS = (Selection(("tests/sdk/recipes/test_schedulers.py",)),)
_TESTS = {
    "once": "test_once.py", "claim": "test_claims.py", "lock_all": "test_lock_set.py", "election": "test_election.py",
    "tree": "test_trees_and_gates.py", "gate": "test_trees_and_gates.py",
}  # fmt: skip

MUTANTS = (
    _mutant("once: a refused mark is ignored", Promise.WINDOW, patch(once.JobStart, "mark", _trusts_its_look)),
    _mutant("once: the mark ends too soon", Promise.WINDOW, patch(once, "mark_ttl_ms", lambda _: 250)),
    _mutant("once: success is not recorded", Promise.WINDOW, patch(OnceGrant, "done", OnceGrant.release_or_raise)),
    _mutant("once: a failure counts as success", Promise.WINDOW, patch(OnceGrant, "exit_block", _records_failures)),
    _mutant(
        "once: the window never moves on", Promise.WINDOW, patch(once.JobStart, "_find_window", _stays_in_one_window)
    ),
    _mutant("once: runs share the lock", Promise.ONE_HOLDER, patch(OnceGrant, "acquire_by_name", _acquires_shared)),
    _mutant(
        "once: a skipped run keeps the lock", Promise.NOTHING_LEFT, patch(OnceGrant, "cancel_or_release", _nothing)
    ),
    Mutant(
        "once: an early call is skipped",
        Promise.WINDOW,
        patch(once.JobStart, "_wait_if_early", _skipped),
        _TIMERS,
        undoes_default=True,
    ),
    _job_mutant(
        "once: a refused last mark costs the run",
        Promise.WINDOW,
        patches(
            patch(once.JobStart, "mark", _needs_last_mark), patch(once.JobStart, "run", _raises_error_of_last_mark)
        ),
        "test_job_whose_tenant_reaches_its_rate_at_any_step_loses_no_run",
    ),
    _job_mutant(
        "once: an error after a used window is definite",
        Promise.REJECTED,
        patch(once, "after_a_change", nullcontext),
        "test_job_that_loses_its_lease_and_its_quota_after_its_mark_gets_an_indefinite_error",
    ),
    _job_mutant(
        "once: a late call takes the next window",
        Promise.WINDOW,
        patch(Schedule, "_earliest_call_ms", _tolerates_half_of_the_gap),
        "test_late_call_of_a_schedule_keeps_its_window",
    ),
    _mutant("claim: done only releases", Promise.WORK, patch(Claim, "done", _only_releases)),
    _mutant("claim: done ends a newer offer", Promise.WORK, patch(Finish, "_send", _withdraws_without_a_token)),
    _mutant("claim: offers expire", Promise.WORK, patch(claims, "request_each", _marks_expire)),
    _mutant("claim: waits in one group", Promise.FREE, patch(claims.Claiming, "_wait_in_all", _waits_in_one_group)),
    _mutant(
        "claim: other grants are kept",
        Promise.NOTHING_LEFT,
        patch(claims.Claiming, "_cancel_or_release_others", _nothing),
    ),
    _mutant("lock_all: names are not sorted", Promise.ALL, patch(factories, "sorted_names", names_of)),
    _mutant(
        "lock_all: a name is left out",
        Promise.ALL,
        patch(factories, "sorted_names", lambda names: sorted(names)[:3]),
    ),
    _mutant(
        "lock_all: higher names are kept",
        Promise.ALL,
        patch(lock_set, "_cancel_or_release_from", _forgets_attempts),
    ),
    _mutant(
        "lock_all: held while its first name is",
        Promise.TOLD,
        patches(
            patch(LockSetGrant, "hold_lost", _hears_of_one_name),
            patch(LockSetGrant, "remaining_s", RecipeGrant.remaining_s),
            patch(LockSetGrant, "is_valid", RecipeGrant.is_valid),
        ),
    ),
    _mutant(
        "lock_all: one name is released", Promise.NOTHING_LEFT, patch(LockSetGrant, "_release_others", lambda *_: [])
    ),
    _mutant(
        "election: leaders share the lock", Promise.LEADER, patch(LeadershipGrant, "acquire_by_name", _acquires_shared)
    ),
    _mutant(
        "election: an outage ends a campaign", Promise.LEADER, patch(LeadershipGrant, "_run_steps", _campaigns_once)
    ),
    _mutant("election: a new value is not sent", Promise.LEADER, patch(Leadership, "proclaim", _skipped)),
    _mutant(
        "election: observers miss values",
        Promise.TOLD_OF_CHANGES,
        patch(Observing, "__anext__", _tells_of_new_terms_only),
    ),
    _mutant(
        "election: candidates are reversed",
        Promise.IN_ORDER,
        patch(Election, "candidates", _lists_the_latest_first),
    ),
    _mutant("tree: sent as an ordinary lock", Promise.TREE, patch(factories, "tree_options_of", _without_tree)),
    _mutant("gate: a refusal is ignored", Promise.GATE, patch(gate, "request_each", _takes_any_answer)),
    _mutant("gate: forgets too soon", Promise.GATE, patch(gate, "request_each", _marks_expire)),
)
