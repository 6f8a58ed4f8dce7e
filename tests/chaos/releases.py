"""Checks that released locks with long leases become free, and decides which exits of agents may leave locks behind."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from math import inf
from typing import Final

from holdfast._transport.base import CLOSE_TIMEOUT_S

from .events import LENT, LONG, Absent, Op, Outcome
from .history import Call, History

RECOVERED_S: Final = 4.0
"""The time after the repair of a fault within which clients and agents reach every group again."""
DELIVERED_S: Final = 8.0
"""The time without faults within which a release that has failed must take effect in the background."""
HANDED_OVER_S: Final = 2.5
"""The time without faults within which a client or its agent hands over a lock whose deadline has passed."""
STALL_S: Final = CLOSE_TIMEOUT_S / 2
"""The duration of a write at which an agent's shutdown may time out, because its last write waits for another."""

Period = tuple[float, float]


def _overlaps(periods: Iterable[Period], began: float, ended: float) -> bool:
    return any(since <= ended and began <= until for since, until in periods)


def stalls(history: History, starved: Sequence[Period]) -> list[Period]:
    """Return the periods in which a starved machine delayed an uncontended call that used no agent."""
    names = {call.name for call in history.calls.values() if call.way == LONG and not call.agent}
    periods = ((call.began, call.ended) for call in history.calls.values() if call.name in names)
    return [
        (began, ended)
        for began, ended in periods
        if began + STALL_S <= ended < inf and _overlaps(starved, began, ended)
    ]


def _outages(history: History, agent: int) -> list[Period]:
    """Return the periods in which a client, or this agent, may have been unable to reach the service."""
    own = [(each.began, each.ended) for each in history.absences if each.agent == agent and not each.exited_at]
    return [(began, ended + RECOVERED_S) for began, ended in history.outages + own] + history.starved


def _exits(history: History, agent: int) -> list[Absent]:
    return [each for each in history.absences if each.exited_at and each.agent == agent]


def unclean_exits(history: History, agent: int, began: float, ended: float) -> list[Absent]:
    """Return the exits within a period at which the agent was killed or could not reach the service."""
    met = (each for each in _exits(history, agent) if each.began <= ended and began <= each.exited_at)
    return [each for each in met if each.killed or _overlaps(_outages(history, agent), each.began, each.exited_at)]


def is_orphan_of_shutdown(history: History, acquire: Call, token: int, read: Call) -> bool:
    """Return whether a read has shown a grant that no caller got, with an agent's shutdown as the only explanation."""
    if token == acquire.token or not acquire.agent:
        return False
    exits = _exits(history, acquire.agent)
    met = [each for each in exits if each.began <= acquire.ended and acquire.began <= each.exited_at < read.began]
    if not met or (not acquire.granted and read.began < acquire.ended + HANDED_OVER_S):
        return False  # The acquire's cancellation may be on its way.
    kills = [(each.began, each.ended) for each in exits if each.killed]
    return not _overlaps(_outages(history, acquire.agent) + history.pauses + kills, acquire.began, read.ended)


def released_is_free(calls: list[Call], history: History) -> Iterator[str]:
    """Check the calls on a name of a long holder, which begin with its only acquire."""
    acquire, release = calls[0], next((call for call in calls if call.op == Op.RELEASE), None)
    if release is None:
        return
    renewed_at = max((call.ended for call in calls if call.op == Op.RENEW), default=acquire.ended)
    exits = ((each.began, each.exited_at) for each in _exits(history, acquire.agent))
    if release.by_id and _overlaps(exits, acquire.began, renewed_at):
        return  # A new agent cannot hand over a lock that was renewed after the old one had stopped.
    for read in calls:
        is_shown = read.began > release.ended and any(shown.token == acquire.token for shown in read.shown)
        if is_shown and _must_be_free(acquire, release, read.began, history):
            yield f"a released lock stayed held: {acquire}, {release}{' by LockID' * release.by_id}; {read}"
            return


def _must_be_free(acquire: Call, release: Call, at: float, history: History) -> bool:
    is_answered = release.outcome == Outcome.OK
    if unclean_exits(history, acquire.agent, acquire.began, release.ended if is_answered else at):
        return False
    restarts = [(each.began, each.ended) for each in _exits(history, acquire.agent)]
    faults = _outages(history, acquire.agent) + history.pauses + restarts
    if release.by_id:  # It is not retried, and only revokes the lock if it overtakes the hand-over.
        return is_answered and not _overlaps(faults, release.began - HANDED_OVER_S, release.began)
    if is_answered and acquire.way != LENT:  # The release of an expired lock does not wait for the service.
        return True
    return release.ended <= at - DELIVERED_S and not _overlaps(faults, at - DELIVERED_S, at)
