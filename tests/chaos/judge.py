"""The history checker. Each rule takes the calls for one lock name and yields a description of each violation.

1. At most one client relies on an exclusive lock, and shared locks and semaphores respect their limits. A call with
   ``now`` exempts the one holder that it took the lock from, but no grant that was requested after it.
2. The calls are linearizable (see ``linearizable``).
3. Tokens increase, and none is granted twice.
4. No acknowledged grant is lost while its holder relies on it.
5. A call that definitely failed had no effect, and no call took effect twice.
6. An acquire of a free lock is not refused.
7. A holder that waits for notifications learns of its loss no later than when another client gets the lock.
8. Work whose ``done`` was acknowledged is not started again.
9. A released lock with a long lease becomes free (see ``releases``).
10. A renewal reports that its lock was released only if someone has tried to release it.

Agents have the documented exceptions. The locks of a killed process are free immediately. A name that is delegated to
an agent may be unavailable while a fault makes the agent unresponsive, and so may a name that was held through a killed
agent. If an agent exits during an acquire, the SDK resends it. The agent's own request may be granted as well, but only
if the agent was killed or could not reach the service.

A router that must recall an agent or a negative cache before it creates a Redis key first holds the name itself. A read
may show that hold, which has its own metadata, only if an acquire of a Redis client explains it.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from itertools import pairwise
from math import inf

from holdfast_common.protocol.frames import Reason
from holdfast_common.protocol.limits import DELEGATED_TOKENS_MAX
from holdfast_router.operations.redis_keys.procedure import RECALL_METADATA

from .events import LENT, LISTENING_S, LONG, REDIS_PY, Absent, Mode, Op, Outcome, Shown
from .history import Call, History, believed_until
from .linearizable import Grant, Read, fault_in
from .releases import is_orphan_of_shutdown, released_is_free, unclean_exits

RECALL = RECALL_METADATA.decode()
"""The ``Shown.call`` of the hold that a router replaces with a Redis key."""
EXCUSED_S = 60.0
"""The time for which an unreleased lock may block other clients. It is longer than any lease."""
KEPT_S = 2.5
"""The longest time for which an agent keeps an unused lock: a third of the longest TTL, plus its one-second check
interval."""
BACK_S = 4.0
"""The time after a fault within which an agent responds again or the longest lease of a run expires."""
CLOSED_S = 10.0
"""The time within which a killed agent's leases expire, even if an election extends them."""
SILENCES_MAX = round(1.0 / LISTENING_S)
"""The number of ``Silent`` events allowed after a loss, since a report can take a second on a busy machine.

The events are counted rather than timed, because a paused process records none.
"""


@dataclass(slots=True)
class Belief:
    """A successful ``acquire`` whose holder relied on the lock until at least ``until_s``."""

    acquire: Call
    until_s: float
    release: Call | None
    closed_until_s: float
    """The time before which a release is not required to free the lock."""


def violations(history: History) -> list[str]:
    """Return a description of every violation in the history."""
    return [found for calls in history.by_name().values() for found in _of_name(calls, history)]


def overlaps(history: History) -> list[str]:
    """Return only the violations of the first rule, for a history without calls that use ``now``."""
    return [found for calls in history.by_name().values() for found in _one_holder(_beliefs(calls, history), [])]


def _of_name(calls: list[Call], history: History) -> Iterator[str]:
    beliefs = _beliefs(calls, history)
    forced = [call for call in calls if call.now and call.takes and call.outcome != Outcome.FAILED]
    yield from _one_holder(beliefs, forced)
    yield from _tokens_rise(beliefs)
    yield from _losses_reported(beliefs)
    yield from _no_invented_release(beliefs, calls)
    yield from _done_once(beliefs)
    yield from _grants_kept(beliefs, calls, forced)
    if calls[0].way in (LONG, LENT):
        yield from released_is_free(calls, history)
    closed = list(_closed_by_agents(calls, beliefs, history.absences))
    claimed = [(belief.acquire.ended, belief.closed_until_s) for belief in beliefs if belief.closed_until_s > -inf]
    resent = [belief.acquire for belief in beliefs if _exits_during(belief.acquire, history)]
    yield from _free_is_free(calls, closed + claimed + [(call.began, call.ended + CLOSED_S) for call in resent])
    name, capacity = calls[0].name, max(call.capacity for call in calls)
    # A delegated hold does not say who holds, so such a read has no place in the order.
    vague = {call.id: call for call in calls if any(shown.delegated for shown in call.shown)}
    for read in vague.values():
        if len(read.shown) > 1 or not _meets(read, closed):
            yield f"{read} showed a delegated hold that no absent agent can have had"
    calls = [call for call in calls if call.id not in vague]
    yield from _no_effect_of_failures(calls, history)
    fault = fault_in(_grants(beliefs, calls, forced), list(_reads(calls)), capacity)
    if fault:
        yield f"{name!r} is not linearizable: {fault}"


def _beliefs(calls: list[Call], history: History) -> list[Belief]:
    """Return the periods in which holders relied on the lock, ordered by token."""
    # A steal that got nothing may have made a holder let go all the same.
    takers = [call for call in calls if call.takes and (call.op == Op.ACQUIRE or call.outcome != Outcome.FAILED)]
    releases: dict[str, Call] = {}
    for call in calls:
        if call.op == Op.RELEASE:
            releases.setdefault(call.hold, call)
    found = []
    for call in calls:
        if call.granted:
            release = releases.get(call.id)
            last = max((until for _, until in call.looks), default=call.ended)
            taken = any(taker is not call and taker.began <= last and taker.ended >= call.began for taker in takers)
            until_s = believed_until(call, release, taken=taken, killed=history.killed.get(call.process, inf))
            found.append(Belief(call, until_s, release, _closed_until(call, release, takers, history.absences)))
    return sorted(found, key=lambda belief: belief.acquire.token)


def _closed_until(acquire: Call, release: Call | None, takers: list[Call], absences: list[Absent]) -> float:
    """Return how long a reclaimed lock may stay unavailable after its release: until the old lease expires.

    That applies if its agent was killed, or if the lock was stolen or broken while the agent restarted.
    """
    if acquire.way in (LONG, LENT):
        return inf  # The ninth rule decides.
    if not acquire.agent or release is None:
        return -inf
    met = [
        absent.ended
        for absent in absences
        if absent.agent == acquire.agent and acquire.ended <= absent.ended and absent.began <= release.ended
        if absent.killed or _is_taken_before_reclaim(takers, acquire, release, absent)
    ]
    return max(met, default=-inf) + CLOSED_S


def _is_taken_before_reclaim(takers: list[Call], acquire: Call, release: Call, absent: Absent) -> bool:
    began, ended = max(acquire.began, absent.began), min(release.ended, absent.ended + BACK_S)
    return bool(absent.exited_at) and any(taker.began <= ended and began <= taker.ended for taker in takers)


def _closed_by_agents(
    calls: list[Call], beliefs: list[Belief], absences: list[Absent]
) -> Iterator[tuple[float, float]]:
    """Yield the intervals in which an agent may have held this name without responding to a recall."""
    released = {belief.acquire.id: belief.release.ended for belief in beliefs if belief.release is not None}
    asked = [call for call in calls if call.agent and call.mode == Mode.EXCLUSIVE and call.outcome != Outcome.FAILED]
    for absent in absences:
        for call in asked:
            kept_until = released.get(call.id, call.ended) + KEPT_S
            if call.agent == absent.agent and call.began <= absent.ended and absent.began <= kept_until:
                yield max(absent.began, call.began), absent.ended + (CLOSED_S if absent.killed else BACK_S)
                break


def _meets(call: Call, times: list[tuple[float, float]]) -> bool:
    return any(since <= call.ended and call.began <= until for since, until in times)


def _one_holder(beliefs: list[Belief], forced: list[Call]) -> Iterator[str]:
    """Check for conflicting holders by sweeping over the holds in the order in which they started."""
    believing: list[Belief] = []
    victims: dict[str, Belief] = {}
    for belief in sorted(beliefs, key=lambda belief: belief.acquire.ended):
        acquire = belief.acquire
        believing = [other for other in believing if other.until_s > acquire.ended]
        if belief.until_s <= acquire.ended:
            continue
        believing.append(belief)
        for other in believing[:-1]:
            if {acquire.mode, other.acquire.mode} in ({Mode.SHARED}, {Mode.PERMITS}):
                continue
            if not _excused(other, belief, forced, victims):
                yield (
                    f"two holders of {acquire.name!r}: {other.acquire} believed until {other.until_s:.6f}, "
                    f"{acquire} from {acquire.ended:.6f}"
                )
        used = sum(other.acquire.permits for other in believing)
        if acquire.mode == Mode.PERMITS and used > acquire.capacity:
            yield f"{used} of {acquire.capacity} permits of {acquire.name!r} believed held at {acquire.ended:.6f}"


def _excused(one: Belief, other: Belief, forced: list[Call], victims: dict[str, Belief]) -> bool:
    """Return whether a call with ``now`` may have taken the lock from the earlier of the two holders.

    Such a call takes the lock from at most one exclusive holder, even if its outcome is unknown. ``victims`` records
    which one.
    """
    first, second = sorted((one, other), key=lambda belief: belief.acquire.token)
    robbers = [call for call in forced if call.ended >= first.acquire.began and call.began <= second.acquire.ended]
    if first.acquire.mode != Mode.EXCLUSIVE:
        return bool(robbers)
    if any(victims.get(call.id) is first for call in robbers):
        return True
    unused = [call for call in robbers if call.id not in victims]
    if unused:
        victims[min(unused, key=lambda call: call.ended).id] = first
    return bool(unused)


def _losses_reported(beliefs: list[Belief]) -> Iterator[str]:
    """Check that losses were reported in time. Listening holders use exclusive locks that no call takes with
    ``now``."""
    for belief, following in pairwise(beliefs):
        late = [at for at in belief.acquire.silences if at > following.acquire.ended]
        if len(late) > SILENCES_MAX:
            yield f"the loss of {belief.acquire} was not reported until {late[-1]:.6f}, after {following.acquire}"


def _no_invented_release(beliefs: list[Belief], calls: list[Call]) -> Iterator[str]:
    released = {belief.acquire.id: belief.release.began for belief in beliefs if belief.release is not None}
    for call in calls:
        if call.op == Op.RENEW and call.loss == Reason.RELEASED and call.ended < released.get(call.hold, inf):
            yield f"{call} reported a release that nobody had asked for"


def _done_once(beliefs: list[Belief]) -> Iterator[str]:
    """Check that finished work is not restarted. Each name is offered once, and a job succeeds once per window."""
    done: dict[float, Call] = {}
    for belief in beliefs:
        acquire, release = belief.acquire, belief.release
        if acquire.way and acquire.window in done:
            yield f"{acquire} started work again that was done by {done[acquire.window]}"
        if release is not None and release.finishes and release.outcome == Outcome.OK:
            done[acquire.window] = release


def _tokens_rise(beliefs: list[Belief]) -> Iterator[str]:
    """Check that tokens are unique and increase. Only grants whose calls do not overlap in real time are compared."""
    by_token: dict[int, Call] = {}
    for belief in beliefs:
        acquire = belief.acquire
        twin = by_token.setdefault(acquire.token, acquire)
        if twin is not acquire:
            yield f"token {acquire.token} of {acquire.name!r} was granted twice: {twin}, {acquire}"
    highest: Call | None = None
    had = sorted((belief.acquire for belief in beliefs), key=lambda call: call.ended)
    asked = sorted(had, key=lambda call: call.began)
    position = 0
    for call in asked:
        while had[position].ended < call.began:
            if highest is None or had[position].token > highest.token:
                highest = had[position]
            position += 1
        if highest is not None and call.token <= highest.token:
            yield f"token of {call.name!r} fell from {highest.token} to {call.token}: {highest}, then {call}"


def _grants_kept(beliefs: list[Belief], calls: list[Call], forced: list[Call]) -> Iterator[str]:
    """Check that reads show every grant that a holder relies on, by sweeping over the reads in order of their start."""
    coming = sorted(beliefs, key=lambda belief: belief.acquire.ended, reverse=True)
    believing: list[Belief] = []
    for read in calls:
        if read.op not in (Op.CHECK, Op.GET) or read.outcome != Outcome.OK:
            continue
        while coming and coming[-1].acquire.ended <= read.began:
            believing.append(coming.pop())
        believing = [belief for belief in believing if belief.until_s >= read.began]
        for belief in believing:
            if belief.until_s >= read.ended and _misses(read, belief.acquire):
                taken = any(call.began <= read.ended and call.ended >= belief.acquire.began for call in forced)
                if not taken:
                    yield f"a believed grant was lost: {belief.acquire}, believed until {belief.until_s:.6f}; {read}"


def _misses(read: Call, grant: Call) -> bool:
    if read.op == Op.CHECK:
        return read.token == grant.token and not read.holds
    return not any(
        0 <= grant.token - shown.token < (DELEGATED_TOKENS_MAX if shown.delegated and grant.agent else 1)
        for shown in read.shown
    )


def _no_effect_of_failures(calls: list[Call], history: History) -> Iterator[str]:
    acquires = {call.id: call for call in calls if call.op == Op.ACQUIRE}
    later_tokens: dict[str, set[int]] = {}
    for read in calls:
        for shown in read.shown:
            acquire = acquires.get(shown.call)
            if acquire is None:
                if not any(_is_recall_for(call, shown, read) for call in acquires.values()):
                    yield f"{read} showed a holder (token {shown.token}, {shown.call!r}) that nobody had asked for"
            elif shown.is_key != (acquire.way == REDIS_PY):
                yield f"{read} showed {acquire} as {'a Redis key' if shown.is_key else 'an ordinary hold'}"
            elif acquire.outcome == Outcome.FAILED and acquire.ended < read.began:
                yield f"{acquire} ({acquire.error}) failed for certain, but {read} showed it under token {shown.token}"
            elif acquire.granted and acquire.token < shown.token:
                later_tokens.setdefault(acquire.id, set()).add(shown.token)
                if len(later_tokens[acquire.id]) > len(_exits_during(acquire, history)):
                    yield f"{acquire} was granted again, under token {shown.token}, as {read} showed"
            elif is_orphan_of_shutdown(history, acquire, shown.token, read):
                yield f"the shutdown of its agent left token {shown.token} of {acquire} behind, as {read} showed"


def _exits_during(acquire: Call, history: History) -> list[Absent]:
    """Return the exits of its agent that may have left a request of this acquire behind."""
    return unclean_exits(history, acquire.agent, acquire.began, acquire.ended)


def _is_recall_for(acquire: Call, shown: Shown, read: Call) -> bool:
    """Return whether a read may have shown the hold that a router took in order to create the key of ``acquire``.

    The key replaces that hold. If the key was not created, the router releases the hold after its reply, or it expires.
    """
    if shown.call != RECALL or shown.is_key or shown.mode != Mode.EXCLUSIVE:
        return False
    if acquire.way != REDIS_PY or read.ended < acquire.began:
        return False
    if acquire.granted:
        return read.began <= acquire.ended and shown.token < acquire.token
    return read.began <= acquire.ended + EXCUSED_S


def _free_is_free(calls: list[Call], closed: list[tuple[float, float]]) -> Iterator[str]:
    """Check that every refused non-blocking acquire may have conflicted with a holder or a waiter."""
    released: dict[str, float] = {}
    for call in calls:
        if call.op == Op.RELEASE and call.outcome == Outcome.OK:
            released[call.hold] = min(call.ended, released.get(call.hold, inf))
    coming = [call for call in reversed(calls) if call.op == Op.ACQUIRE]
    until = -inf
    refusals = [call for call in calls if call.tries and call.error == "LockTimeout"]
    for refused in sorted(refusals, key=lambda call: call.ended):
        while coming and coming[-1].began <= refused.ended:
            call = coming.pop()
            if not (call.tries and call.outcome == Outcome.FAILED):
                until = max(until, _in_the_way_until(call, released))
        if until < refused.began and not _meets(refused, closed):
            yield f"{refused} was refused, and nobody held or awaited the lock"


def _in_the_way_until(acquire: Call, released: dict[str, float]) -> float:
    if acquire.outcome == Outcome.FAILED:
        return acquire.ended
    deadline = max((until for _, until in acquire.looks), default=min(acquire.ended, acquire.began + EXCUSED_S))
    return min(deadline + EXCUSED_S, released.get(acquire.id, inf))


def _grants(beliefs: list[Belief], calls: list[Call], forced: list[Call]) -> list[Grant]:
    """Return the acknowledged grants and those that only a read revealed."""
    grants: dict[int, Grant] = {}
    for belief in beliefs:
        acquire, ended_min = belief.acquire, belief.until_s
        if acquire.looks and all(deadline <= at for at, deadline in acquire.looks):
            ended_min = acquire.began  # the caller read its grant after the deadline, and never relied on it
        for taker in forced:
            if taker is not acquire and taker.ended >= acquire.began:
                ended_min = min(ended_min, max(taker.began, acquire.began))
        release = belief.release
        answered = release is not None and release.outcome == Outcome.OK
        ended_max = max(release.ended, belief.closed_until_s) if release is not None and answered else inf
        grants[acquire.token] = Grant(
            acquire.token, acquire.mode, acquire.permits, acquire.began, acquire.ended, ended_min, ended_max
        )
    acquires = {call.id: call for call in calls if call.op == Op.ACQUIRE}
    for read in calls:
        for shown in read.shown:
            if shown.token not in grants:
                grants[shown.token] = _unanswered(shown, acquires.get(shown.call), read)
    return list(grants.values())


def _unanswered(shown: Shown, acquire: Call | None, read: Call) -> Grant:
    began = acquire.began if acquire is not None else -inf
    over = acquire.ended if acquire is not None and acquire.outcome == Outcome.FAILED else inf
    return Grant(shown.token, shown.mode, shown.permits, began, read.ended, read.began, over)


def _reads(calls: Iterable[Call]) -> Iterator[Read]:
    """Yield the responses that reveal who held the lock at some moment during the call."""
    for call in calls:
        began, ended = call.began, call.ended
        if call.outcome == Outcome.OK and call.op == Op.GET:
            yield Read(began, ended, exact=frozenset(shown.token for shown in call.shown))
        elif call.outcome == Outcome.OK and (call.op == Op.RENEW or (call.op == Op.CHECK and call.holds)):
            yield Read(began, ended, present=call.token)
        elif call.outcome == Outcome.OK and call.op == Op.CHECK:
            yield Read(began, ended, absent=call.token)
        elif _nobody_held(call):
            yield Read(began, ended, absent=call.token) if call.token else Read(began, ended, exact=frozenset())


def _nobody_held(call: Call) -> bool:
    """Return whether the service rejected the call because the token, or any client at all, did not hold the lock."""
    return call.op in (Op.RELEASE, Op.FORCE) and call.outcome == Outcome.FAILED and call.error == "NotHeld"
