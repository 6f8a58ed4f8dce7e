"""Checks whether the calls for one lock name can be ordered validly within their real-time bounds.

Linearizability is defined by Herlihy and Wing ("Linearizability: a correctness condition for concurrent objects",
TOPLAS 1990). The search is that of Wing and Gong ("Testing and verifying concurrent objects", JPDC 1993) as improved by
Lowe ("Testing for linearizability", CCPE 2017): visited states are not searched again, and operations are ordered only
when one returns ("just in time"). Each lock name is checked separately (Horn and Kroening, "Faster linearizability
checking via P-compositionality", FORTE 2015). No maintained Python library does this: Porcupine is written in Go and
Knossos in Clojure.

A lock differs from a register in these ways:

* A grant is two operations, its start and its end. The end is no earlier than the time until which the holder relied
  on the lock, and no later than an acknowledged release. Without a release, the lease may end at any later time.
* Tokens determine the order in which grants started. The search therefore never branches over the order of grants,
  only over how long to wait.
* A read changes nothing, so it is ordered as soon as it fits. A grant ends as soon as it is allowed to and no pending
  read still has to see it. Ending later gains nothing, and ending sooner would leave that read without a position.
* The only choice is therefore when the next grant starts. The number of states at any moment is about the number of
  pending acquires, and the search is linear in the number of calls.
* A possible grant that its caller never received and that no read shows is ignored. It could only have blocked other
  clients, and this check does not require any client to have been blocked.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from enum import Enum
from math import inf

from .events import Mode


@dataclass(slots=True)
class Grant:
    """A grant that started within [began_min, began_max] and ended within [ended_min, ended_max], in real time."""

    token: int
    mode: Mode
    permits: int
    began_min: float
    began_max: float
    ended_min: float
    ended_max: float


@dataclass(frozen=True, slots=True)
class Read:
    """An observation made at some moment within [began, ended].

    Either the holders were exactly ``exact``, or token ``present`` held the lock, or token ``absent`` did not.
    """

    began: float
    ended: float
    exact: frozenset[int] | None = None
    present: int = 0
    absent: int = 0

    def fits(self, alive: frozenset[int]) -> bool:
        if self.exact is not None:
            return alive == self.exact
        return self.present in alive if self.present else self.absent not in alive

    def __str__(self) -> str:
        if self.exact is not None:
            said = f"that {sorted(self.exact) or 'nobody'} held"
        else:
            said = f"that token {self.present} held" if self.present else f"that token {self.absent} did not hold"
        return f"read [{self.began:.6f}, {self.ended:.6f}] {said}"

    def shows(self, token: int) -> bool:
        return token == self.present or (self.exact is not None and token in self.exact)


_State = tuple[int, frozenset[int], frozenset[int]]
"""A search state: the number of started grants, the active grants, and the pending reads that are already ordered."""


class _Step(Enum):
    BEGIN = "grant"
    END = "end of the grant"
    READ = "read"


@dataclass(frozen=True, slots=True)
class _Return:
    """A grant or read, identified by ``number``, that must be ordered by time ``at``."""

    at: float
    step: _Step
    number: int


def fault_in(grants: Iterable[Grant], reads: Sequence[Read], capacity: int) -> str:
    """Return why the calls are not linearizable, or an empty string if they are. This modifies the bounds of
    ``grants``."""
    return _Search(sorted(grants, key=lambda grant: grant.token), reads, capacity).fault()


class _Search:
    def __init__(self, grants: list[Grant], reads: Sequence[Read], capacity: int) -> None:
        self._grants = grants
        self._by_token = {grant.token: grant for grant in grants}
        self._reads = sorted(reads, key=lambda read: read.began)
        self._capacity = capacity
        self._open: dict[int, Read] = {}
        self._now = 0.0

    def fault(self) -> str:
        unknown = self._tighten()
        if unknown:
            return unknown
        states: set[_State] = {(0, frozenset(), frozenset())}
        opening = 0
        for due in self._returns():
            while opening < len(self._reads) and self._reads[opening].began <= due.at:
                self._open[opening] = self._reads[opening]
                opening += 1
            self._now = due.at
            states = {state for state in self._closure(states) if self._done(state, due)}
            if not states:
                return f"{self._say(due)} fits nowhere up to {due.at:.6f}, in whatever order things happened"
            if due.step == _Step.READ:
                del self._open[due.number]
                states = {(begun, alive, done - {due.number}) for begun, alive, done in states}
        return ""

    def _tighten(self) -> str:
        """Narrow the bounds of each grant that a read shows: it started before the read returned and ended after it
        started."""
        for read in self._reads:
            for token in read.exact or ((read.present,) if read.present else ()):
                grant = self._by_token.get(token)
                if grant is None:
                    return f"token {token} was seen held by a read until {read.ended:.6f}, and was never granted"
                grant.began_max = min(grant.began_max, read.ended)
                grant.ended_min = max(grant.ended_min, read.began)
        return ""

    def _returns(self) -> Iterator[_Return]:
        found = [
            *(_Return(grant.began_max, _Step.BEGIN, number) for number, grant in enumerate(self._grants)),
            *(_Return(grant.ended_max, _Step.END, number) for number, grant in enumerate(self._grants)),
            *(_Return(read.ended, _Step.READ, number) for number, read in enumerate(self._reads)),
        ]
        return iter(sorted((due for due in found if due.at < inf), key=lambda due: due.at))

    def _say(self, due: _Return) -> str:
        if due.step == _Step.READ:
            return f"the {self._reads[due.number]}"
        return f"the {due.step.value} of token {self._grants[due.number].token}"

    def _done(self, state: _State, due: _Return) -> bool:
        begun, alive, done = state
        if due.step == _Step.READ:
            return due.number in done
        if due.number >= begun:
            return False
        return due.step == _Step.BEGIN or self._grants[due.number].token not in alive

    def _closure(self, states: set[_State]) -> set[_State]:
        found = {self._settle(state) for state in states}
        unexplored = list(found)
        while unexplored:
            state = self._begin(unexplored.pop())
            if state is not None and state not in found:
                found.add(state)
                unexplored.append(state)
        return found

    def _begin(self, state: _State) -> _State | None:
        """Return the state after the next grant starts, or None if it cannot start now."""
        begun, alive, done = state
        if begun == len(self._grants):
            return None
        grant = self._grants[begun]
        if grant.began_min > self._now or not self._room(grant, alive):
            return None
        return self._settle((begun + 1, alive | {grant.token}, done))

    def _room(self, grant: Grant, alive: frozenset[int]) -> bool:
        holders = [self._by_token[token] for token in alive]
        if grant.mode == Mode.EXCLUSIVE or any(holder.mode != grant.mode for holder in holders):
            return not holders
        return grant.mode == Mode.SHARED or sum(holder.permits for holder in holders) + grant.permits <= self._capacity

    def _settle(self, state: _State) -> _State:
        """Apply the steps that are always safe: order the reads that fit, and end the grants that no pending read
        needs."""
        begun, alive, done = state
        while True:
            fitting = [n for n, read in self._open.items() if n not in done and read.fits(alive)]
            done = done.union(fitting)
            wanted = [read for n, read in self._open.items() if n not in done]
            over = [
                token
                for token in alive
                if self._by_token[token].ended_min <= self._now and not any(read.shows(token) for read in wanted)
            ]
            if not over:
                return begun, alive, done
            alive = alive.difference(over)
