"""Executes ``lock.lost``, ``lock.timeouts`` and ``job.runs``."""

from __future__ import annotations

import hmac
import struct
from collections.abc import Callable, Sequence
from hashlib import blake2b
from typing import Final

from msgspec.structs import replace

from holdfast_common.protocol.admin.history import HistoryGap, resolve_range
from holdfast_common.protocol.admin.jobs import JobRun, ListRuns, RunList
from holdfast_common.protocol.admin.records import ListLockRecords, ListLosses, LockRecord, LockRecords
from holdfast_common.protocol.errors import InvalidArgument
from holdfast_common.protocol.history import (
    DROPPED,
    RUN_KINDS,
    FoundRecord,
    Position,
    Record,
    RecordKind,
    RecordPage,
    Series,
)
from holdfast_common.protocol.levels import RUN_RECORDS_LEVEL
from holdfast_common.protocol.messages import GroupRole
from holdfast_common.protocol.names import check_name
from holdfast_common.protocol.records import (
    Incident,
    Party,
    decode_incident,
    decode_stored_run,
    key_of_job,
    key_of_name,
)
from holdfast_common.protocol.relay import RouterState
from holdfast_common.protocol.tenants import Principal

from ..meta.directory import Directory
from ..peers import Peers
from ..turns import Lane, loop_turns
from .episodes import Observation
from .events import EventLog
from .outages import Outages, is_unrenewed
from .recorders import Recorders
from .scope import Scope, scope_of, tenant_id_of
from .stats import gaps_of

DEFAULT_RANGE_MS: Final = 86_400_000
RUNS_RANGE_MS: Final = 14 * DEFAULT_RANGE_MS
KEPT_MS: Final = RUNS_RANGE_MS + 60_000
"""The age beyond which records are gone. The margin is for callers that ask for two weeks by their own clocks."""
# The layout of a cursor, which a router of another release may read, so it never changes.
_POSITION: Final = struct.Struct(">3Q")


class IncidentReader:
    def __init__(
        self, directory: Directory, recorders: Recorders, events: EventLog, peers: Peers, secret: str,
        roles: Callable[[], list[GroupRole]],
    ) -> None:  # fmt: skip
        self._roles = roles
        self._events = events
        self._peers = peers
        self._directory = directory
        self._recorders = recorders
        self._cursors = _Cursors(secret)
        self._turns = loop_turns()

    async def list_records(self, principal: Principal, request: ListLockRecords) -> LockRecords:
        kind = RecordKind.LOSS if isinstance(request, ListLosses) else RecordKind.TIMEOUT
        scope = scope_of(self._directory, principal, request.tenant, _prefix_of(request), allow_all=True)
        now_ms = self._directory.cluster_clock.now_ms()
        since_ms, until_ms = resolve_range(request.since_ms, request.until_ms, now_ms, DEFAULT_RANGE_MS)
        key, after = request.name and key_of_name(request.name), self._cursors.decode(request.cursor)
        query = scope.find_records([kind], since_ms, until_ms, request.limit, key=key, after=after)
        page = await self._recorders.query(query, RecordPage)
        records = await self._convert(scope.caller, page.records, principal.prefix)
        cursor = self._cursors.encode(page.records[-1].position) if page.has_more else ""
        if after is not None:
            return LockRecords(records, cursor, None, [])
        return LockRecords(records, cursor, *await self._find_missing(scope, [kind], since_ms, until_ms))

    async def list_runs(self, principal: Principal, request: ListRuns) -> RunList:
        scope = scope_of(self._directory, principal, request.tenant, _prefix_of(request))
        assert scope.tenant is not None
        kinds = (RecordKind.FAILED_RUN,) if request.failed else RUN_KINDS
        now_ms = self._directory.cluster_clock.now_ms()
        since_ms, until_ms = resolve_range(request.since_ms, request.until_ms, now_ms, RUNS_RANGE_MS)
        key, after = (
            request.name and key_of_job(scope.tenant.number, request.name),
            self._cursors.decode(request.cursor),
        )
        query = scope.find_records(kinds, since_ms, until_ms, request.limit, key=key, after=after)
        page = await self._recorders.query(query, RecordPage)
        await self._turns.wait(scope.caller, len(page.records), Lane.BULK)
        runs = [_run_of(found.record) for found in page.records]
        cursor = self._cursors.encode(page.records[-1].position) if page.has_more else ""
        groups = self._directory.groups_of(scope.tenant.number)
        is_recording = all(role.level >= RUN_RECORDS_LEVEL for role in self._roles() if role.group in groups)
        if after is not None:
            return RunList(runs, cursor, None, [], is_recording)
        from_ms = page.records[-1].record.at_ms if page.has_more else since_ms
        return RunList(runs, cursor, *await self._find_missing(scope, kinds, from_ms, until_ms), is_recording)

    async def _convert(self, caller: int, page: Sequence[FoundRecord], key_prefix: str) -> list[LockRecord]:
        """Return the records of the tenants that still exist, and add the outages that have caused losses."""
        outages, seen = None, None
        records = []
        for found in page:
            await self._turns.wait(caller, 1, Lane.BULK)
            if not (tenant := tenant_id_of(self._directory, found)):
                continue
            incident = decode_incident(found.record.body)
            record = _record_of(tenant, found, incident, key_prefix)
            if is_unrenewed(incident):
                if outages is None:
                    downtimes, seen = await self._events.find_downtimes(caller, page[-1].record.at_ms, record.at_ms)
                    outages = Outages(downtimes)
                if seen is not None and self._awaits_observation(seen, record.at_ms):
                    continue
                group = incident.group or self._directory.locate(found.record.tenant, record.name)[0]
                record = replace(record, outage=outages.find(incident, record.at_ms, group))
            records.append(record)
        return records

    def _awaits_observation(self, seen: Observation, at_ms: int) -> bool:
        """Return whether a loss may belong to an outage of all routers that the courier is about to record.

        The courier delivers the losses a moment before it observes the cluster.
        """
        if at_ms <= seen.at_ms:
            return False
        routers = (self._peers.own_record, *self._peers.others())
        return not any(each.identity in seen.routers and each.state is RouterState.UP for each in routers)

    async def _find_missing(
        self, scope: Scope, kinds: Sequence[RecordKind], since_ms: int, until_ms: int
    ) -> tuple[int | None, list[HistoryGap]]:
        """Return the number of dropped records, if the caller may see it, and the periods that may lack records."""
        series = await self._recorders.query(scope.find_points(since_ms, until_ms), Series)
        dropped = sum(step.point.counts.get(DROPPED + kind.name.lower(), 0) for step in series.steps for kind in kinds)
        gaps = [gap for gap in gaps_of(series) if gap.cause in ("node", "all")]
        # A range that only begins before the first report has no gap, or every new cluster would show one.
        is_before_history = not series.steps and not gaps and until_ms <= series.through_ms
        start_ms = until_ms if is_before_history else min(self._directory.cluster_clock.now_ms() - KEPT_MS, until_ms)
        if since_ms < start_ms:
            gaps.insert(0, HistoryGap(since_ms, start_ms, "age"))
        return dropped if scope.sees_totals and scope.tenant is not None else None, gaps


def _prefix_of(request: ListLockRecords) -> str:
    if request.name and request.prefix:
        raise InvalidArgument("specify either a name or a prefix, not both")
    if request.name:
        check_name(request.name)
    return request.name or request.prefix


def _record_of(tenant: str, found: FoundRecord, incident: Incident, key_prefix: str) -> LockRecord:
    record = found.record
    # A tree lock may have waited for a name that the API key cannot read.
    is_visible = (incident.holder_lock or record.name).startswith(key_prefix)
    holder, token = (incident.holder, incident.token) if is_visible else (Party(), 0)
    waiter = incident.waiter
    return LockRecord(
        tenant=tenant,
        name=record.name,
        at_ms=record.at_ms,
        reason=incident.reason,
        detail=incident.detail,
        took_ms=incident.took_ms,
        holder=holder.description,
        token=token,
        holder_client=holder.client,
        holder_key=holder.key,
        waiter=waiter.description,
        waiter_client=waiter.client,
        waiter_key=waiter.key,
        trace_id=incident.trace_id,
    )


def _run_of(record: Record) -> JobRun:
    run = decode_stored_run(record.body)
    return JobRun(
        record.name, run.outcome, run.window_ms or None, max(record.at_ms - run.took_ms, 0), run.took_ms, run.host,
        run.holder.description, run.token, run.detail,
    )  # fmt: skip


class _Cursors:
    """Turns positions into opaque cursors, because a recorder's change numbers reveal other tenants' activity."""

    def __init__(self, secret: str) -> None:
        self._key = blake2b(secret.encode(), digest_size=32, person=b"holdfast records").digest()

    def encode(self, position: Position) -> str:
        packed = _POSITION.pack(*position)
        tag = self._digest(b"tag", packed)
        return (tag + self._mask(tag, packed)).hex()

    def decode(self, cursor: str) -> Position | None:
        if not cursor:
            return None
        try:
            data = bytes.fromhex(cursor)
            tag = data[: _POSITION.size]
            packed = self._mask(tag, data[_POSITION.size :])
        except ValueError:
            tag = packed = b""
        if not hmac.compare_digest(tag, self._digest(b"tag", packed)):
            raise InvalidArgument("cursor must come from the previous page of this list")
        at_ms, writer, change = _POSITION.unpack(packed)
        return at_ms, writer, change

    def _mask(self, tag: bytes, data: bytes) -> bytes:
        return bytes(byte ^ pad for byte, pad in zip(data, self._digest(b"mask", tag), strict=True))

    def _digest(self, purpose: bytes, data: bytes) -> bytes:
        return blake2b(data, key=self._key, digest_size=_POSITION.size, person=purpose).digest()
