"""Bugs in the agent and in the SDK's agent client."""

from __future__ import annotations

from collections.abc import Callable
from math import inf

from holdfast.core.agent.client import AgentCore
from holdfast.core.agent.hold import AgentHold
from holdfast.core.base_hold import HELD
from holdfast.core.confirmations import Confirmations
from holdfast.core.lease import GroupClient
from holdfast_agent.key_client import Reply
from holdfast_agent.own_lock import OwnLock
from holdfast_agent.quiet import QuietGrants
from holdfast_common.protocol.frames import Reason

from .mutant import Mutant, Promise, Selection, Simulation, patch

_SCHEDULES = Selection(("tests/agent/test_schedules.py",))

_TOLD = Reply.send_held


def _counts_from_before_the_request(self: Reply, token: int, until_ms: float, quiet_ms: float | None = None) -> float:
    return _TOLD(self, token, until_ms + 500.0, quiet_ms)


def _releases_what_is_lost_at_once(self: OwnLock, reason: Reason, text: str) -> None:
    self.note_loss()
    self.release_if_lost()


def _releases_what_processes_hold(self: OwnLock) -> None:
    if self.hold.state is HELD:
        self.hold.release(None)


_CLIENT_CORE = Selection(("tests/sdk/core/agent/test_client.py",))

_QUIET_RELEASE = Selection(("tests/agent/test_quiet_release.py",))


def _settles_at_once(self: QuietGrants, then: Callable[[], None]) -> None:
    self.is_ending = self.is_over = True
    then()


_IDLE_LOCKS = Selection(
    ("tests/simulation/test_scenarios.py::test_disconnected_agent_stops_granting_locks_that_were_confirmed_together",)
)
_REQUEST = Confirmations.request


def _does_not_wait_for_the_response(self: Confirmations) -> bool:
    now_ms = self._group.runtime.clock()
    self._continue_series(now_ms, now_ms)
    return _REQUEST(self)


_RELEASES = (Selection(("tests/simulation/test_releases.py",)), Simulation("releases"))
_SEND_LATER = AgentCore._send_later


def _retries_without_the_hold(self: AgentCore, kind: int, body: bytes, hold: AgentHold | None) -> None:
    _SEND_LATER(self, kind, body, None)


MUTANTS = (
    Mutant(
        "releases: an agent sweeps away a lock that was renewed by its LockID", Promise.ONE_HOLDER,
        patch(OwnLock, "abandon", OwnLock.release_if_lost), _RELEASES,
    ),
    Mutant(
        "releases: an expired lock is not handed over", Promise.NOTHING_LEFT,
        patch(GroupClient, "hand_over", lambda self, name, token: None), _RELEASES,
    ),
    Mutant(
        "releases: a restart of the agent drops a release", Promise.NOTHING_LEFT,
        patch(AgentCore, "_send_later", _retries_without_the_hold), _RELEASES,
    ),
    Mutant(
        "an agent that tells more than is left of a lease", Promise.ONE_HOLDER,
        patch(Reply, "send_held", _counts_from_before_the_request), (_SCHEDULES,),
    ),
    Mutant(
        "an agent that releases a lost lock on which its process relies", Promise.ONE_HOLDER,
        patch(OwnLock, "hold_lost", _releases_what_is_lost_at_once), (_SCHEDULES,),
    ),
    Mutant(
        "an agent that releases at its end what processes hold", Promise.ONE_HOLDER,
        patch(OwnLock, "disown_for_reclaim", _releases_what_processes_hold), (_SCHEDULES,),
    ),
    Mutant(
        "an agent's client that waits for the agent to report a loss", Promise.TOLD,
        patch(AgentHold, "expiry_ms", property(lambda self: inf)), (Simulation(), _CLIENT_CORE),
    ),
    Mutant(
        "an agent that settles a quiet grant without ATTEND", Promise.FREE,
        patch(QuietGrants, "end", _settles_at_once), (Simulation(), _QUIET_RELEASE),
    ),
    Mutant(
        "idle locks: a request counts as a confirmation", Promise.TOKENS_RISE,
        patch(Confirmations, "request", _does_not_wait_for_the_response), (_IDLE_LOCKS,),
    ),
)  # fmt: skip
