"""Turns successive observations of the cluster into events.

The history stores the structs by position, so later releases may only append fields with defaults.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from holdfast_common.protocol.frames import decoder
from holdfast_common.protocol.history import Count
from holdfast_common.protocol.messages import META_GROUP
from holdfast_common.servers.health import Finding

SEPARATE_MAX: Final = 5
QUIET_MS: Final = 600_000
"""After ``SEPARATE_MAX`` events of a subject, one event counts the rest, until the subject is quiet for this time."""
NAMED_MAX: Final = 6
"""The number of groups, routers or findings that one text names."""
DOWNTIMES_MAX: Final = 64
"""The number of its latest downtimes that one event keeps."""
_LEADERLESS: Final = "leaderless groups"


class Downtime(Struct, array_like=True, frozen=True, gc=False):
    """A period in which holders could not renew their leases. ``to_ms`` is None while it lasts."""

    from_ms: Count
    to_ms: Count | None
    begun_ms: Count
    """The time by which it had begun for certain. Observations are a round apart."""
    groups: tuple[Count, ...]
    """The groups that had no leader, so that their clocks stood still."""
    is_total: bool = False
    """Whether no router served, which affected all other groups too."""


class Event(Struct, array_like=True, frozen=True, gc=False):
    """One version of an event. ``from_ms`` and ``subject`` identify the event."""

    from_ms: Count
    subject: str
    kind: str
    text: str
    to_ms: Count | None = None
    count: Count = 1
    downtimes: tuple[Downtime, ...] = ()
    """The outages that the event stands for. Events that 0.7.0 stored have none."""


class Episode(Struct, array_like=True, frozen=True):
    """The latest event of a subject, and the number of its occurrences since the subject was last quiet."""

    event: Event
    occurrences: Count


class Observation(Struct, array_like=True, frozen=True):
    """The facts whose changes are events."""

    at_ms: Count
    restored_ms: Count
    level: Count
    leaders: dict[Count, Count]
    voters: dict[Count, tuple[Count, ...]]
    nodes: dict[Count, tuple[str, str]]
    """The address and the identity of each node."""
    pids: dict[Count, Count]
    """The process id of each node that has responded."""
    routers: dict[str, str]
    """The name of each running router, by its identity."""
    courier: str = ""
    serving_ms: Count | None = None
    """The identity of the observing router, and the time since which it has been able to serve without a break."""


class State(Struct, array_like=True, frozen=True):
    """All that a courier needs to continue the list of another."""

    observation: Observation
    episodes: dict[str, Episode]


decode_event = decoder(Event)
decode_state = decoder(State)


def advance(
    state: State | None, seen: Observation, findings: Sequence[Finding], round_ms: int, silence_ms: int
) -> tuple[State, list[Event]]:
    """Return the state after an observation, and the versions of events to store.

    ``silence_ms`` is the longest usual time between two observations.
    """
    before = state.observation if state else None
    episodes = _Episodes(dict(state.episodes) if state else {})
    downtimes = _total_downtimes(before, seen, round_ms, silence_ms) if before else ()
    if before is None:
        episodes.occur(_change(seen.at_ms, "start", "the list of events begins"))
    elif seen.at_ms - before.at_ms > silence_ms:
        text = "events are unknown, because no router ran, or none reached the meta group's nodes"
        episodes.occur(Event(before.at_ms, "unobserved", "unobserved", text, seen.at_ms, downtimes=downtimes))
        downtimes = ()
    if seen.restored_ms != (before.restored_ms if before else 0):
        episodes.set_faults({}, before.at_ms if before else 0)
        episodes.occur(_change(seen.restored_ms, "restore", "the cluster was restored from a backup"))
    elif before is not None:
        seen = replace(seen, leaders=before.leaders | seen.leaders, level=max(before.level, seen.level))
        # An outage that is too short to count as unobserved shows as a restart of all routers, or else of nodes.
        outage_kind = "routers" if before.routers.keys().isdisjoint(seen.routers) else "restart"
        for event in _changes(before, seen):
            episodes.occur(replace(event, downtimes=downtimes) if event.kind == outage_kind else event)
    episodes.set_faults({each.subject: each for each in _faults(findings, seen.at_ms)}, seen.at_ms)
    episodes.drop_quiet(seen.at_ms)
    return State(seen, episodes.by_subject), episodes.versions


class _Episodes:
    def __init__(self, by_subject: dict[str, Episode]) -> None:
        self.by_subject = by_subject
        self.versions: list[Event] = []

    def occur(self, event: Event) -> None:
        last = self.by_subject.get(event.subject)
        occurrences = last.occurrences + 1 if last else 1
        if last is not None and occurrences > SEPARATE_MAX + 1:
            downtimes = (*last.event.downtimes, *event.downtimes)[-DOWNTIMES_MAX:]
            event = replace(event, from_ms=last.event.from_ms, count=last.event.count + 1, downtimes=downtimes)
        self._update(Episode(event, occurrences))

    def set_faults(self, faults: dict[str, Event], at_ms: int) -> None:
        """End the open events that are not among ``faults``, and begin those that are new."""
        lasting = {subject: each for subject, each in self.by_subject.items() if each.event.to_ms is None}
        for subject, episode in lasting.items():
            fault = faults.get(subject)
            downtimes = _continue_downtimes(episode.event.downtimes, fault.downtimes if fault else (), at_ms)
            event = replace(episode.event, downtimes=downtimes)
            if fault is None:
                self._update(replace(episode, event=replace(event, to_ms=max(at_ms, event.from_ms))))
            else:
                text = max(event.text, fault.text, key=len)  # The fault may have spread.
                self.by_subject[subject] = replace(episode, event=replace(event, text=text))
        for subject, fault in faults.items():
            if subject not in lasting:
                self.occur(fault)

    def drop_quiet(self, now_ms: int) -> None:
        for subject, episode in list(self.by_subject.items()):
            if episode.event.to_ms is not None and abs(now_ms - episode.event.to_ms) >= QUIET_MS:
                del self.by_subject[subject]
                if episode.event.count > 1:
                    self.versions.append(episode.event)

    def _update(self, episode: Episode) -> None:
        """Change an episode. While it counts repetitions, readers find it in the state."""
        self.by_subject[episode.event.subject] = episode
        if episode.event.count == 1:
            self.versions.append(episode.event)


def _faults(findings: Sequence[Finding], at_ms: int) -> Iterator[Event]:
    """Yield a fault for each server and for the meta group, and one for each kind of finding in the shard groups."""
    texts: dict[tuple[str, str], list[str]] = {}
    for each in findings:
        if each.group is None:
            subject = " ".join(map(str, each.nodes)) or each.router or each.text
        else:
            subject = "meta" if each.group == META_GROUP else "groups"
        texts.setdefault((each.kind, subject), []).append(each.text)
    leaderless = tuple(each.group for each in findings if each.kind == "leaderless" and each.group)
    for (kind, subject), each_text in texts.items():
        event = Event(at_ms, f"{kind} {subject}", kind, _listing(each_text, "; "))
        is_outage = event.subject == _LEADERLESS
        yield replace(event, downtimes=(Downtime(at_ms, None, at_ms, leaderless),)) if is_outage else event


def _continue_downtimes(earlier: Sequence[Downtime], current: Sequence[Downtime], at_ms: int) -> tuple[Downtime, ...]:
    """End the downtimes of the groups that are not in ``current``, and add those of the groups that are new in it."""
    down = {group for each in current for group in each.groups}
    ended = [each for each in earlier if each.to_ms is not None]
    lasting: list[Downtime] = []
    for each in (*earlier, *current):
        if each.to_ms is None:
            if returned := tuple(group for group in each.groups if group not in down):
                ended.append(replace(each, to_ms=at_ms, groups=returned))
            known = {group for other in lasting for group in other.groups}
            if groups := tuple(group for group in each.groups if group in down and group not in known):
                lasting.append(replace(each, groups=groups))
    return (*ended[-DOWNTIMES_MAX:], *lasting)


def _total_downtimes(before: Observation, seen: Observation, round_ms: int, silence_ms: int) -> tuple[Downtime, ...]:
    """Return the outage of all routers between two observations, if there was one.

    Observations are also missing while the history is off or the recorders fail, and if the clock steps forward.
    """
    serving_ms = seen.serving_ms or seen.at_ms
    if seen.at_ms - before.at_ms <= round_ms or serving_ms <= before.at_ms:
        return ()
    has_node_lasted = not before.pids.items().isdisjoint(seen.pids.items())
    if seen.courier not in before.routers and has_node_lasted and not before.routers.keys().isdisjoint(seen.routers):
        return ()  # Only the courier is new.
    end_ms = min(max(seen.at_ms, serving_ms), serving_ms + silence_ms)
    stopped = [group for group, node in before.leaders.items() if seen.pids.get(node) != before.pids.get(node, 0)]
    # The courier observes a little after the end of a round.
    begun_ms = min(before.at_ms + round_ms * 5 // 4, (before.at_ms + end_ms) // 2)
    return (Downtime(before.at_ms, end_ms, begun_ms, tuple(stopped), is_total=True),)


def _changes(before: Observation, seen: Observation) -> Iterator[Event]:
    at_ms = seen.at_ms
    if seen.level > before.level > 0:
        yield _change(at_ms, "upgrade", f"the cluster was upgraded from level {before.level} to {seen.level}")
    for node in sorted(before.nodes.keys() | seen.nodes.keys()):
        if before.nodes.get(node) != seen.nodes.get(node):
            yield _change(at_ms, "members", _node_change(node, before.nodes.get(node), seen.nodes.get(node)), node)
        elif node in before.pids and seen.pids.get(node, before.pids[node]) != before.pids[node]:
            yield _change(at_ms, "restart", f"node {node} has restarted", node)
    for kind, parts in (
        ("leader", _leader_changes(before, seen)),
        ("members", _group_changes(before, seen)),
        ("routers", _router_changes(before, seen)),
    ):
        if text := _listing(list(parts), "; "):
            yield _change(at_ms, kind, text)


def _node_change(node: int, old: tuple[str, str] | None, new: tuple[str, str] | None) -> str:
    if new is None:
        return f"node {node} was removed"
    if old is None:
        return f"node {node} at {new[0]} has joined"
    return f"node {node} has moved to {new[0]}" if old[1] == new[1] else f"node {node} at {new[0]} was replaced"


def _leader_changes(before: Observation, seen: Observation) -> Iterator[str]:
    moves: dict[tuple[int, int], list[int]] = {}
    for group, node in sorted(seen.leaders.items()):
        if before.leaders.get(group, node) != node:
            moves.setdefault((node, before.leaders[group]), []).append(group)
    return (f"node {new} leads {_groups(groups)} instead of node {old}" for (new, old), groups in moves.items())


def _group_changes(before: Observation, seen: Observation) -> Iterator[str]:
    if added := sorted(seen.voters.keys() - before.voters.keys()):
        yield f"the cluster has added {_groups(added)}"
    changes: dict[str, list[int]] = {}
    for group in sorted(seen.voters.keys() & before.voters.keys()):
        old, new = set(before.voters[group]), set(seen.voters[group])
        for node in sorted(old ^ new):
            changes.setdefault(f"node {node} has {'joined' if node in new else 'left'}", []).append(group)
    yield from (f"{change} {_groups(groups)}" for change, groups in changes.items())


def _router_changes(before: Observation, seen: Observation) -> Iterator[str]:
    started = {name for identity, name in seen.routers.items() if identity not in before.routers}
    stopped = {name for identity, name in before.routers.items() if identity not in seen.routers}
    for name in sorted(started | stopped):
        verb = "stopped" if name not in started else "restarted" if name in stopped else "started"
        yield f"router {name} has {verb}"


def _change(at_ms: int, kind: str, text: str, node: int = 0) -> Event:
    return Event(at_ms, f"{kind} {node}", kind, text, at_ms)


def _groups(groups: Sequence[int]) -> str:
    return f"group{'s' if len(groups) > 1 else ''} {_listing(list(map(str, groups)), ', ')}"


def _listing(parts: Sequence[str], separator: str) -> str:
    rest = len(parts) - NAMED_MAX
    return separator.join(parts[:NAMED_MAX]) + (f" and {rest} more" if rest > 0 else "")
