"""The runs of jobs stay within their bounds, and no flood of them erases the records that matter."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from holdfast_common.protocol.history import RUN_KINDS, Point, Record, RecordKind
from holdfast_common.protocol.limits import HISTORY_RUNS_MAX
from holdfast_common.protocol.records import key_of_job
from holdfast_shard.recorder import retention

from .store import START_MS, Store

RUN, FAILED_RUN = RUN_KINDS


def run_of(kind: int, name: str, at: int = 0, tenant: int = 1, size: int = 0) -> Record:
    return Record(kind, tenant, START_MS + at, bytes(size), name, key_of_job(tenant, name))


@pytest.mark.parametrize("excess", [0, 1], ids=["at", "beyond the limit"])
@pytest.mark.parametrize(("kind", "other_kind"), [RUN_KINDS, RUN_KINDS[::-1]])
def test_frequent_job_loses_only_its_own_oldest_runs_of_one_kind(
    new_store: Callable[..., Store], kind: int, other_kind: int, excess: int
) -> None:
    store, copy = new_store(), new_store()
    store.add([run_of(kind, "rare"), run_of(other_kind, "frequent"), run_of(kind, "frequent", tenant=2)])
    for times in (range(10), range(10, HISTORY_RUNS_MAX + excess)):
        store.add(run_of(kind, "frequent", at) for at in times)
        store.ask(None)
        copy.copy_from(store)
    for each in (store, copy):
        kept = each.page(kind, key=key_of_job(1, "frequent")).records
        assert (len(kept), kept[-1].record.at_ms) == (HISTORY_RUNS_MAX, START_MS + excess)
        assert "rare" in each.names(kind)
        assert each.names(other_kind) == each.names(kind, owner=(2, 5)) == ["frequent"]
        assert each.warnings == []


@pytest.mark.parametrize("flood", [*RUN_KINDS, RecordKind.LOSS])
def test_flood_stays_within_the_file_and_spares_other_kinds_and_tenants(
    new_store: Callable[..., Store], flood: int
) -> None:
    store, others = new_store(1 << 20), {*RUN_KINDS, RecordKind.LOSS} - {flood}
    store.add([run_of(flood, "neighbour", tenant=2), *(run_of(kind, "own") for kind in others)])
    for number in range(60):
        store.add(run_of(flood, f"job/{number}", number, size=2000) for _ in range(10))
        assert store.disk_bytes <= store.size_bytes
    assert (store.names(flood, owner=(2, 5)), store.names(*others)) == (["neighbour"], ["own", "own"])
    assert "job/0" not in store.names(flood)


def test_runs_take_their_room_from_the_points(store: Store) -> None:
    for number in range(1, 21):
        store.report(number, dict.fromkeys(range(1, 21), Point({"admitted": 1})))
    with store.recorder._file.use() as writer:
        limit_bytes = int(retention.bytes_by_kind(writer.db)[retention.POINTS] / 0.6) + 1
        assert not retention.evict(writer.db, limit_bytes, is_full=False)
    store.add([run_of(RUN, "job"), run_of(FAILED_RUN, "job")])
    assert store.names(*RUN_KINDS) == ["job", "job"]
    with store.recorder._file.use() as writer:
        assert retention.evict(writer.db, limit_bytes, is_full=False)
    assert store.names(*RUN_KINDS) == ["job", "job"]
