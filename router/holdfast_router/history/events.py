"""Records the cluster's events, and executes ``cluster.events``."""

from __future__ import annotations

import re
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from holdfast_common.protocol.admin.events import ClusterEvent, EventList, ListEvents
from holdfast_common.protocol.admin.history import resolve_range
from holdfast_common.protocol.errors import Forbidden, HoldfastError, InvalidArgument
from holdfast_common.protocol.frames import encode
from holdfast_common.protocol.history import Failure, FindRecords, Record, RecordKind, RecordPage, Write
from holdfast_common.protocol.limits import LIST_PAGE_MAX, TOKEN_MAX
from holdfast_common.protocol.messages import MetaRecord
from holdfast_common.protocol.redact import quoted
from holdfast_common.protocol.relay import RouterState
from holdfast_common.protocol.security.permissions import check_permission
from holdfast_common.protocol.status import ClusterStatus
from holdfast_common.protocol.tenants import OPERATOR, KeyRole, Principal
from holdfast_common.servers.health import Finding, find_cpu_shortage, find_problems

from ..meta.directory import Directory
from ..peers import Peers
from .episodes import Downtime, Event, Observation, State, advance, decode_event, decode_state
from .readings import DAY_MS, HOUR_MS
from .recorders import COURIER, Recorders

DEFAULT_RANGE_MS: Final = 7 * DAY_MS
UNSTORED_MAX: Final = 1000
"""The number of versions that wait while no recorder works. Most have less than 1 KiB."""
SILENT_ROUNDS: Final = 2
SILENT_MS: Final = 8000
"""The rounds and the further time without an observation that count as an outage."""
LONG_MS: Final = HOUR_MS
DOWNTIME_PAGES_MAX: Final = 8
"""The pages of events that are searched for the outages of one page of losses."""
_LONG: Final = "long event"
"""The key of the events that have lasted ``LONG_MS``. A query finds them although they began before its range."""
_CURSOR: Final = re.compile(r"([0-9]{1,15})\.(.+)")
"""The start and the subject of the last event of the previous page."""


class EventLog:
    """Observes the cluster. The stored state passes from one courier to the next."""

    def __init__(self, directory: Directory, recorders: Recorders) -> None:
        self._directory = directory
        self._recorders = recorders
        self._state: State | None = None
        self._version = 0
        """The ``at_ms`` of the last state that this router has loaded or sent. It rises even if the clock falls."""
        self._unstored: deque[Event] = deque(maxlen=UNSTORED_MAX)

    async def record(self, seen: Observation, findings: Sequence[Finding], round_ms: int) -> None:
        """Store the events that an observation shows. While no recorder works, they wait in memory."""
        if not await self._load() and self._state is None:
            return
        if self._state is not None and 0 <= self._state.observation.at_ms - seen.at_ms <= round_ms:
            return  # Another courier has recorded this round.
        silence_ms = SILENT_ROUNDS * round_ms + SILENT_MS
        self._state, versions = advance(self._state, seen, findings, round_ms, silence_ms)
        self._unstored += versions
        version = max(seen.at_ms, self._version + 1)
        state = Record(RecordKind.CLUSTER_STATE, OPERATOR, version, encode(self._state))
        failure = await self._recorders.write(Write([], [*map(_record_of, self._unstored), state], {OPERATOR: 0}))
        if failure is not Failure.REJECTED:
            self._version = version
        if failure is Failure.NONE:
            self._unstored.clear()

    async def _load(self) -> bool:
        """Adopt the stored state if another courier has advanced it. Return whether a recorder has responded."""
        try:
            version, state = await self._stored_state(COURIER) if self._recorders.working else (-1, None)
        except HoldfastError:
            return False
        if version > self._version:
            # A router that was cut off has seen only its own outage.
            self._version, self._state = version, state
            self._unstored.clear()
        return version >= 0

    async def _stored_state(self, caller: int) -> tuple[int, State | None]:
        query = FindRecords(caller, [RecordKind.CLUSTER_STATE], None, 0, TOKEN_MAX, 1)
        found = (await self._recorders.query(query, RecordPage)).records
        return (found[0].record.at_ms, decode_state(found[0].record.body)) if found else (0, None)

    async def list_events(self, principal: Principal, request: ListEvents) -> EventList:
        if principal.tenant != OPERATOR:
            raise Forbidden("only the operator may make this request: use an operator key")
        check_permission(principal, KeyRole.READ, "")
        now_ms = self._directory.cluster_clock.now_ms()
        since_ms, until_ms = resolve_range(request.since_ms, request.until_ms, now_ms, DEFAULT_RANGE_MS)
        end = min(_parse_cursor(request.cursor), (until_ms, "")) if request.cursor else (until_ms, "")
        versions, complete_ms = await self._versions(OPERATOR, since_ms, min(end[0] + 1, TOKEN_MAX))
        _, state = await self._stored_state(OPERATOR)
        events = [
            each
            for each in _latest_versions(versions, state)
            if (complete_ms, "") <= (each.from_ms, each.subject) < end and (each.to_ms or TOKEN_MAX) >= since_ms
        ]
        page = events[: request.limit]
        cursor = f"{page[-1].from_ms}.{page[-1].subject}" if page and (complete_ms or len(events) > len(page)) else ""
        return EventList([ClusterEvent(e.from_ms, e.to_ms, e.kind, e.text, e.count) for e in page], cursor)

    async def find_downtimes(
        self, caller: int, since_ms: int, until_ms: int
    ) -> tuple[list[Downtime], Observation | None]:
        """Return the downtimes that may have caused the losses in a range, and the latest observation."""
        _, state = await self._stored_state(caller)
        versions: list[Event] = []
        # A loss follows its downtime by at most the length of that, and a short downtime may be dated at its end.
        since_ms, until_ms = since_ms - LONG_MS, until_ms + LONG_MS
        for _ in range(DOWNTIME_PAGES_MAX):
            page, until_ms = await self._versions(caller, since_ms, until_ms)
            versions += (each for each in page if each.downtimes)
            if not until_ms:
                break
        downtimes = [each for event in _latest_versions(versions, state) for each in _downtimes_of(event)]
        return downtimes, state.observation if state else None

    async def _versions(self, caller: int, since_ms: int, until_ms: int) -> tuple[list[Event], int]:
        """Return the latest versions that may overlap a range, and the start from which all are there, or else 0."""
        start_ms = max(since_ms - LONG_MS, 0)
        query = FindRecords(caller, [RecordKind.EVENT], None, start_ms, until_ms, LIST_PAGE_MAX)
        page = await self._recorders.query(query, RecordPage)
        found = page.records
        if not page.has_more:
            page = await self._recorders.query(
                replace(query, since_ms=0, until_ms=min(start_ms, until_ms), key=_LONG), RecordPage
            )
            found += page.records
        return [decode_event(each.record.body) for each in found], found[-1].record.at_ms + 1 if page.has_more else 0


class Observer:
    """Collects the observations. :meth:`observe` is a duty of the courier."""

    def __init__(
        self,
        events: EventLog,
        directory: Directory,
        peers: Peers,
        status: Callable[[], Awaitable[dict[str, Any]]],
        round_ms: Callable[[], int],
        serving_ms: Callable[[], int],
    ) -> None:
        self._events = events
        self._directory = directory
        self._peers = peers
        self._status = status
        self._round_ms = round_ms
        self._serving_ms = serving_ms
        self._cut_off_ms = 0
        """The last time at which no node responded. The connections may outlast such a silence."""

    async def observe(self) -> None:
        round_ms = self._round_ms()
        # Two couriers date an event alike, so that it is listed once.
        at_ms = self._directory.cluster_clock.now_ms() // round_ms * round_ms
        cluster = msgspec.convert(await self._status(), ClusterStatus)
        if not any(node.up for node in cluster.nodes):
            # This router may be cut off, or have just resumed. The next observation shows the outage.
            self._cut_off_ms = self._directory.cluster_clock.now_ms()
            return
        if self._directory.record is not None and self._directory.is_confirmed:
            seen = self._observation(at_ms, cluster, self._directory.record)
            await self._events.record(seen, [*find_problems(cluster), *find_cpu_shortage(cluster)], round_ms)

    def _observation(self, at_ms: int, cluster: ClusterStatus, record: MetaRecord) -> Observation:
        routers = (self._peers.own_record, *self._peers.others())
        return Observation(
            at_ms=at_ms,
            restored_ms=self._directory.restored_ms,
            level=max((group.level for node in cluster.nodes for group in node.groups), default=0),
            leaders=cluster.leaders(),
            voters={each.group: each.members for each in record.groups},
            nodes={each.node: (each.address, each.identity) for each in record.nodes},
            pids={each.node: each.pid for each in cluster.nodes if each.up},
            routers={each.identity: self._peers.name_of(each) for each in routers if each.state is RouterState.UP},
            courier=self._peers.own_record.identity,
            serving_ms=max(self._serving_ms(), self._cut_off_ms),
        )


def _record_of(event: Event) -> Record:
    is_long = event.to_ms is not None and event.to_ms - event.from_ms >= LONG_MS
    return Record(RecordKind.EVENT, OPERATOR, event.from_ms, encode(event), key=_LONG if is_long else "")


def _latest_versions(versions: Iterable[Event], state: State | None) -> list[Event]:
    """Return each event once, latest start first. Only the state can keep an event open."""
    ended = (each if each.to_ms else replace(each, to_ms=each.from_ms) for each in versions)
    current = [each.event for each in state.episodes.values()] if state else []
    ordered = [*sorted(ended, key=lambda each: (each.count, each.to_ms)), *current]
    events = {(each.from_ms, each.subject): each for each in ordered}
    return [events[key] for key in sorted(events, reverse=True)]


def _downtimes_of(event: Event) -> list[Downtime]:
    """Return an event's downtimes. None outlasts it, even if 0.7.0 has stored its end."""
    return [replace(each, to_ms=each.to_ms or event.to_ms) for each in event.downtimes]


def _parse_cursor(cursor: str) -> tuple[int, str]:
    match = _CURSOR.fullmatch(cursor)
    if match is None:
        raise InvalidArgument(f"cursor must be the cursor of the previous page, got {quoted(cursor)}")
    return int(match[1]), match[2]
