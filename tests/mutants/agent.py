"""Bugs in the agent's responses to processes and in its handling of their exits."""

from __future__ import annotations

from holdfast.agent import idle
from holdfast.agent.core import Process
from holdfast.agent.idle import IdleLocks
from holdfast.agent.key_client import Outlet, Reply, Upstream
from holdfast.agent.locks import AdoptedLock, HeldLock, Holder, OwnLock
from holdfast.core.agent_hold import AgentHold
from holdfast.core.call import Call, NullWaiter
from holdfast.core.delegated import DelegatedHold
from holdfast.core.grant import HELD
from holdfast.protocol.agent import Claim, ClaimedHold
from holdfast.protocol.frames import Kind, Reason

from .mutant import Mutant, Promise, Selection, patch, patches

_RULES = Selection(("tests/agent/test_core.py", "tests/agent/test_delegation.py", "tests/agent/test_restart.py"))
_READS = Selection(("tests/agent/test_reads.py",))
_SCHEDULES = Selection(("tests/agent/test_schedules.py",))

_TOLD = Reply.send_held
_DISCONNECTED = Process.disconnected
_ADOPTED, _ASKS = AdoptedLock.__init__, IdleLocks.start_acquire
_BELIEVE = AgentHold.set_deadline


def _counts_from_the_answer(self: Reply, token: int, until_ms: float, quiet_ms: float | None = None) -> float:
    self.arrived_ms = self.upstream.core.clock()
    return _TOLD(self, token, until_ms, quiet_ms)


def _counts_from_before_the_request(self: Reply, token: int, until_ms: float, quiet_ms: float | None = None) -> float:
    return _TOLD(self, token, until_ms + 500.0, quiet_ms)


def _takes_a_closed_connection_for_an_end(self: Process, outlet: Outlet, *, unread: bool = False) -> None:
    _DISCONNECTED(self, outlet, unread=unread)
    for lock in self.held.values():
        lock.on_process_exit()
    self.held.clear()


def _releases_what_is_lost_at_once(self: OwnLock, reason: Reason, text: str) -> None:
    self.note_loss()
    self.release_if_lost()


def _releases_what_processes_hold(self: OwnLock) -> None:
    if self.hold.state is HELD:
        self.hold.release(None)


def _brings_released_locks_back(self: Process, claim: Claim, claimed: ClaimedHold) -> HeldLock | None:
    key = (claimed.name, claimed.token)
    if key not in self.held:
        self.held[key] = AdoptedLock(self, self.upstream, claimed)
        self.upstream.adopted_grants.add(key)
    return self.held[key]


def _tells_a_deadline_of_its_own(self: Reply, token: int, until_ms: float, quiet_ms: float | None = None) -> float:
    return _TOLD(self, token, max(until_ms, self.arrived_ms + 30_000.0), quiet_ms)


def _believes_who_has_let_go(self: AdoptedLock, process: Holder, upstream: Upstream, claimed: ClaimedHold) -> None:
    claimed.is_released = False
    _ADOPTED(self, process, upstream, claimed)


def _passes_those_who_wait(self: IdleLocks, name: str) -> int:
    tokens = _ASKS(self, name)
    del self._pending_acquires[name]
    return tokens


def _was_asked_for_nothing(self: IdleLocks, name: str) -> None:
    pass


def _keeps_delays_to_itself(self: IdleLocks, hold: DelegatedHold, delay_ms: int) -> None:
    self._core.after(delay_ms, hold.cancel_or_release)


def _counts_from_reading(self: AgentHold, asked_ms: float, remaining_ms: int) -> None:
    _BELIEVE(self, self.core.clock(), remaining_ms)


def _clears_up_after_the_dead(self: AdoptedLock, process: Holder, upstream: Upstream, claimed: ClaimedHold) -> None:
    _ADOPTED(self, process, upstream, claimed)
    core = upstream.core
    core.after(0.0, lambda: Call(core, NullWaiter(), int(Kind.RELEASE), self.name, self.token))


def _frees_what_others_hold(self: Process, outlet: Outlet, *, unread: bool = False) -> None:
    _DISCONNECTED(self, outlet, unread=unread)
    for other in [*self._agent.processes.values()]:
        if other is not self:
            other.on_exit()


MUTANTS = (
    Mutant(
        "an agent that counts a lease from its own answer", Promise.FULL_TIME,
        patch(Reply, "send_held", _counts_from_the_answer), (_RULES,),
    ),
    Mutant(
        "an agent that tells more than is left of a lease", Promise.ONE_HOLDER,
        patch(Reply, "send_held", _counts_from_before_the_request), (_SCHEDULES,),
    ),
    Mutant(
        "an agent that takes a closed connection for the end of a process", Promise.ONE_HOLDER,
        patch(Process, "disconnected", _takes_a_closed_connection_for_an_end), (_RULES,),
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
        "an agent that grants what is claimed a second time", Promise.ONE_HOLDER,
        patch(Process, "_reclaimed_lock", _brings_released_locks_back), (_RULES,),
    ),
    Mutant(
        "an agent that tells a deadline of its own", Promise.ONE_HOLDER,
        patch(Reply, "send_held", _tells_a_deadline_of_its_own), (_RULES,),
    ),
    Mutant(
        "a new agent that believes whoever has let go", Promise.ONE_HOLDER,
        patch(AdoptedLock, "__init__", _believes_who_has_let_go), (_RULES,),
    ),
    Mutant(
        "an agent whose processes pass those who wait at the service", Promise.IN_ORDER,
        patches(
            patch(IdleLocks, "start_acquire", _passes_those_who_wait),
            patch(IdleLocks, "finish_acquire", _was_asked_for_nothing),
        ),
        (_RULES,),
    ),
    Mutant(
        "an agent that gives what is left of a lease to who lets it run out", Promise.FULL_TIME,
        patch(idle, "FULL_TTL_FRACTION", 0.0), (_RULES,),
    ),
    Mutant(
        "an agent that confirms a renewal which extended nothing", Promise.FULL_TIME,
        patch(OwnLock, "is_lease_short", False), (_RULES,),
    ),
    Mutant(
        "an agent that leaves to anybody at its end what processes hold", Promise.ONE_HOLDER,
        patch(DelegatedHold, "disown_for_reclaim", DelegatedHold.disown), (_RULES,),
    ),
    Mutant(
        "an agent that forgets at its end who has died just now", Promise.ONE_HOLDER,
        patch(IdleLocks, "release_later", _keeps_delays_to_itself), (_RULES,),
    ),
    Mutant(
        "an agent that says \"not held\" without a look at the entry's lease", Promise.FRESH_READS,
        patch(
            Upstream, "is_cached_free",
            lambda self, name: self.idle_locks.is_key_accepted and name in self.cache._entries,
        ),
        (_READS,),
    ),
    Mutant(
        "a process that believes a late grant", Promise.ONE_HOLDER,
        patch(AgentHold, "set_deadline", _counts_from_reading),
        (Selection(("tests/agent/test_threads.py::test_grant_read_after_its_deadline_is_not_relied_on",)),),
    ),
    Mutant(
        "a new agent that releases what the dead one had", Promise.FULL_TIME,
        patch(AdoptedLock, "__init__", _clears_up_after_the_dead), (_RULES,),
    ),
    Mutant(
        "a closed connection that frees the locks of other processes", Promise.ONE_HOLDER,
        patch(Process, "disconnected", _frees_what_others_hold), (_RULES,),
    ),
)  # fmt: skip
