"""Executes the requests to a recorder."""

from __future__ import annotations

import sqlite3
import time
from contextlib import suppress
from typing import Final

from holdfast_common.protocol import history
from holdfast_common.protocol.frames import DECODE_ERRORS
from holdfast_common.protocol.history import Failure, Request, decode_history_request, failure, success
from holdfast_common.protocol.limits import HISTORY_QUERY_S, HISTORY_RESPONSE_S

from . import copies, queries, retention
from .file import HistoryFile, Unusable
from .integrity import BILLED_KINDS

BUFFER_BYTES: Final = 2 << 20
"""The size of the reports that may wait for the next tick. Writing a round's reports together changes each row once."""
TENANT_SHARE: Final = 0.1
TENANT_BURST_S: Final = 2.0
"""The part of the time that one tenant's queries may take, and the CPU time that they may take at once."""
BACKLOG_S: Final = 0.5
BACKLOG_BURST_S: Final = 0.2
"""A query that has waited for ``BACKLOG_S`` gets only this CPU time, and so does its tenant's burst. Otherwise, one
burst would delay the queries of other tenants until their routers give up."""
INSTRUCTIONS_PER_CHECK: Final = 20_000

_Query = history.FindPoints | history.FindRates | history.FindRecords | history.FindOwners


class Recorder:
    def __init__(self, file: HistoryFile) -> None:
        self._file = file
        self._writes: list[history.Write] = []
        self._buffered_bytes = 0
        self._is_retired = False
        self._early_records = 0
        self._paid_until_s: dict[int, float] = {}
        """The time at which each tenant will have paid for its queries."""
        self.is_erased = False

    def handle(self, body: bytes, now_ms: int, replicas: int, waited_s: float = 0) -> bytes:
        """Execute a request or a tick (see ``REQUEST_HEADER``), and return the encoded reply."""
        self._file.now_ms, self._is_retired, self._file.is_sole_copy = now_ms, not replicas, replicas <= 1
        try:
            if not body:
                self._flush()
                self._file.maintain()
                return success(None)
            return self._execute(decode_history_request(body), len(body), waited_s)
        except DECODE_ERRORS as error:
            return failure(Failure.REJECTED, f"invalid request: {error}")
        except Unusable as error:
            return failure(Failure.REJECTED, str(error))

    def _execute(self, request: Request, size: int, waited_s: float) -> bytes:
        if isinstance(request, history.Write):
            return self._write(request, size)
        if isinstance(request, history.Probe):
            if request.with_marks and (self._is_retired or not request.keeps_buffer):
                self._flush()
            return success(self._progress(with_marks=request.with_marks))
        if isinstance(request, _Query) and waited_s > HISTORY_RESPONSE_S:
            return failure(Failure.REJECTED, "the router no longer waits for this query")
        self._flush()
        if isinstance(request, _Query):
            return self._query(request, is_late=waited_s > BACKLOG_S)
        result: object = None
        if isinstance(request, history.Export):
            with self._file.use() as writer:
                result = copies.export(writer.db, request)
        elif isinstance(request, history.ExportRecords):
            with self._file.use() as writer:
                result = copies.export_records(writer.db, request)
        elif isinstance(request, history.Erase):
            self._erase(request.marks)
        else:
            self._change(request)
        return success(result)

    def _write(self, write: history.Write, size: int) -> bytes:
        """Buffer reports. If they are lost, so are their spans, which leaves a gap."""
        if self._is_retired:
            return failure(Failure.REJECTED, "this node has no replica of the meta group")
        for report in write.reports:
            for body in report.points.values():
                history.decode_point(body)  # Later, an invalid point would look like damage to the file.
        with self._file.use():
            self._writes.append(write)
            self._buffered_bytes += size
        if write.records or self._buffered_bytes > BUFFER_BYTES:
            self._flush()
        return success(None)

    def _flush(self) -> None:
        writes, self._writes, self._buffered_bytes = self._writes, [], 0
        if writes:
            with self._file.use() as writer:
                writer.write(writes)
                retention.expire(writer.db, self._file.now_ms)
            self._maintain()

    def _change(self, request: history.Import | history.ImportRecords | history.Prune) -> None:
        if isinstance(request, history.Import):
            copy = copies.parse_copy(request.rows)
            with self._file.use() as writer:
                copies.store(writer.db, copy)
                retention.expire(writer.db, self._file.now_ms)
        elif isinstance(request, history.ImportRecords):
            rows = copies.decode_records(request.rows)
            with self._file.use() as writer:
                self._early_records += copies.store_records(writer.db, rows)
        else:
            with self._file.use() as writer:
                retention.prune(writer.db, set(request.tenants), request.before_ms)
        self._maintain()

    def _maintain(self) -> None:
        with suppress(Unusable):  # The change has been committed, so its request must not count as rejected.
            self._file.maintain()

    def _progress(self, *, with_marks: bool) -> history.Progress:
        with self._file.use() as writer:
            marks, sizes = copies.marks(writer.db), retention.bytes_by_kind(writer.db)
            changes = sum(marks.values())
        return history.Progress(changes, self._is_retired, marks if with_marks else {}, self._early_records, sizes)

    def _erase(self, copied: history.Marks) -> None:
        marks = self._progress(with_marks=True).marks
        if self._is_retired and all(mark <= copied.get(writer, 0) for writer, mark in marks.items()):
            self._file.erase()
            self.is_erased = True

    def _query(self, query: _Query, *, is_late: bool) -> bytes:
        """Run a query within its deadline, and charge its caller for the CPU time."""
        burst_s, limit_s = (BACKLOG_BURST_S, BACKLOG_BURST_S) if is_late else (TENANT_BURST_S, HISTORY_QUERY_S)
        now_s, started_s = time.monotonic(), time.process_time()
        self._paid_until_s = {caller: until_s for caller, until_s in self._paid_until_s.items() if until_s > now_s}
        paid_until_s = self._paid_until_s.get(query.caller, now_s)
        if paid_until_s - now_s > burst_s / TENANT_SHARE:
            return failure(Failure.THROTTLED, "this tenant's queries of the history take too much time: send fewer")
        try:
            with self._file.use() as writer:
                kinds = query.kinds if isinstance(query, history.FindRecords | history.FindOwners) else ()
                if self._file.is_refilling and BILLED_KINDS.intersection(kinds):
                    return failure(Failure.REJECTED, "the file was damaged, and may still lack usage readings")
                return success(self._find(writer.db, query, started_s + limit_s))
        except TimeoutError:
            return failure(Failure.THROTTLED, f"the query took more than {limit_s:g} s: choose a shorter range")
        finally:
            self._paid_until_s[query.caller] = paid_until_s + (time.process_time() - started_s) / TENANT_SHARE

    def _find(self, db: sqlite3.Connection, query: _Query, deadline_s: float) -> object:
        db.set_progress_handler(lambda: time.process_time() > deadline_s, INSTRUCTIONS_PER_CHECK)
        try:
            if isinstance(query, history.FindPoints):
                return queries.find_points(db, query, self._file.now_ms)
            if isinstance(query, history.FindRates):
                return queries.find_rates(db, query, self._file.now_ms)
            if isinstance(query, history.FindOwners):
                return queries.find_owners(db, query)
            return queries.find_records(db, query)
        finally:
            db.set_progress_handler(None, 0)

    def close(self) -> None:
        with suppress(Unusable):
            self._flush()
        self._file.close()
