"""A server's reports are numbered and bounded, and tenants share them fairly."""

from __future__ import annotations

from collections import Counter

import pytest

from holdfast_common.protocol.history import RUN_KINDS, Record, RecordKind, Report, decode_point, decode_report
from holdfast_common.protocol.limits import (
    HISTORY_QUEUE_BYTES,
    HISTORY_RECORD_BYTES,
    HISTORY_RECORDS_MAX,
    HISTORY_TRACES_MAX,
)
from holdfast_common.servers.history import Outbox, ReportQueue
from holdfast_common.servers.settings import SettingError, configure


def report_of(records: list[Record]) -> Report:
    outbox = Outbox("node 1", lambda: 0)
    for record in records:
        if outbox.admit(record.tenant, RecordKind(record.kind)):
            outbox.add_record(record)
    outbox.end_round(10_000, 10_000)
    (report,) = outbox.reports.take()
    return decode_report(report)


@pytest.mark.parametrize(
    ("kind", "limit"),
    [(RecordKind.TRACE, HISTORY_TRACES_MAX), *((kind, HISTORY_RECORDS_MAX) for kind in (RecordKind.LOSS, *RUN_KINDS))],
)
def test_records_beyond_a_tenants_limit_are_counted_as_dropped(kind: RecordKind, limit: int) -> None:
    assert report_of([Record(kind, 1, 0, b"")] * limit).points == {}
    report = report_of([Record(kind, 1, 0, b"")] * (limit + 1))
    assert (len(report.records), decode_point(report.points[1]).counts) == (limit, {f"dropped.{kind.name.lower()}": 1})


def test_tenants_take_turns_in_a_full_report() -> None:
    floods = [Record(RecordKind.LOSS, tenant, 0, bytes(1000)) for tenant in (1, 2) for _ in range(200)]
    report = report_of([*floods, Record(RecordKind.LOSS, 3, 0, bytes(1000))])
    counts = Counter(record.tenant for record in report.records)
    assert (counts[3], abs(counts[1] - counts[2]) <= 1) == (1, True)
    assert 0.9 * HISTORY_RECORD_BYTES < 1000 * len(report.records) <= HISTORY_RECORD_BYTES


def test_successful_runs_of_many_tenants_leave_room_for_a_failed_run_and_a_loss() -> None:
    successes = [Record(RecordKind.RUN, tenant, 0, bytes(1000)) for tenant in range(1, 10_001)]
    troubles = [Record(kind, 10_000, 0, bytes(1000)) for kind in (RecordKind.LOSS, RecordKind.FAILED_RUN)]
    assert report_of([*successes, *troubles]).records[:2] == troubles


def test_full_queue_drops_its_oldest_reports() -> None:
    queue = ReportQueue()
    for letter in (b"a", b"b", b"c"):
        queue.add(letter * (HISTORY_QUEUE_BYTES // 2))
    assert [report[:1] for report in queue.take()] == [b"b", b"c"]


@pytest.mark.parametrize(
    ("text", "size"), [("0", 0), ("1048576", 1 << 20), ("1GiB", 1 << 30), ("1.5 Gi", 3 << 29), ("500mb", 500_000_000)]
)
def test_history_size_accepts_bytes_and_units(text: str, size: int) -> None:
    assert configure("node", {"history_size": text}, {}).values["history_size"] == size


@pytest.mark.parametrize("text", ["-1", "1048575", "0.5", "big", "1 GiBs", "9999999999T"])
def test_invalid_history_size_is_rejected(text: str) -> None:
    with pytest.raises(SettingError, match="--history-size: must be"):
        configure("node", {"history_size": text}, {})
