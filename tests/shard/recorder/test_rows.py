"""Tests how a recorder stores, returns, copies and evicts rows."""

from __future__ import annotations

import pytest

from holdfast_common.protocol.history import (
    Erase,
    FindRates,
    Gap,
    Point,
    Prune,
    Record,
    RecordKind,
    Report,
    Span,
    Write,
)
from holdfast_common.protocol.limits import HISTORY_CONTENDED_MAX
from holdfast_shard.recorder import copies, service
from holdfast_shard.recorder.retention import DAY_MS, HOUR_MS

from .store import OWNER, ROUND_MS, START_MS, Refused, Store, admitted

LOSS, TRACE, USAGE = RecordKind.LOSS, RecordKind.TRACE, RecordKind.USAGE


def test_points_of_all_sources_and_writers_are_summed(store: Store) -> None:
    store.report(1, {1: Point({"admitted": 20}, {"request": {3: 2}}), 2: Point({"admitted": 99})})
    store.restart()
    store.report(1, {1: Point({"admitted": 10}, {"request": {3: 1, 4: 1}})}, "router b")
    (step,) = store.series().steps
    assert (step.at_ms, step.covered_ms) == (START_MS, ROUND_MS)
    assert step.point == Point({"admitted": 30}, {"request": {3: 3, 4: 1}})
    assert store.ask(FindRates(0, [OWNER, (3, 5)]), list[dict[str, float]]) == [{"admitted": 3}, {}]


def test_peak_is_the_highest_sum_over_nodes_in_one_round(store: Store) -> None:
    for number, (one, other) in enumerate([(5, 1), (3, 4), (0, 6)], start=1):
        store.report(number, {1: Point(use=(one, 0, 0, one))}, "node 1")
        store.report(number, {1: Point(use=(other, 0, 0, other))}, "node 2")
    store.now_ms += 2 * HOUR_MS
    assert [step.point.use for step in store.series().steps] == [(7, 0, 0, 7)]


def peaks_by_tier(store: Store) -> list[float | None]:
    return [store.series(since_ms=START_MS - earlier_ms).peak_rate for earlier_ms in (0, DAY_MS, 7 * DAY_MS)]


def test_peaks_sum_the_servers_of_a_round_even_if_one_is_late_and_last_in_every_tier(store: Store) -> None:
    for source, count in (("a", 600), ("b", 400)):
        for number in (1, 2, 3):
            store.report(number, admitted(count // number), f"router {source}")
            store.report(number, {1: Point(use=(count // number, 0, 0, 0))}, f"node {source}")
    assert peaks_by_tier(store) == [100, 100, 100]
    store.report(3 * DAY_MS // ROUND_MS, {})
    assert (store.series().peak_rate, store.series().steps[0].point.use) == (100, (1000, 0, 0, 0))


def test_peak_rate_of_a_round_that_two_writers_share_does_not_fall_in_a_longer_range(store: Store) -> None:
    store.report(1, admitted(600))
    store.restart()
    store.report(1, admitted(400), "router b")
    assert peaks_by_tier(store) == [100, 100, 100]


def test_peak_rate_sums_the_charges_of_new_routers_and_the_operations_of_older_ones(store: Store) -> None:
    store.report(1, {1: Point({"surcharged": 700})}, "router watched")
    store.report(1, {1: Point({"admitted": 5000, "uncharged": 4900})}, "router stalled")
    store.report(1, admitted(200), "router older")
    assert peaks_by_tier(store) == [100, 100, 100]
    store.report(3 * DAY_MS // ROUND_MS, {})
    assert store.series().peak_rate == 100


def test_round_that_repeats_after_the_clock_was_set_back_does_not_double_the_use(store: Store) -> None:
    for number in (1, 2, 1):
        store.report(number, {1: Point(use=(5, 0, 0, 5))}, "node 1")
    assert store.series().steps[0].point.use == (5, 0, 0, 5)


@pytest.mark.parametrize("waited", [HISTORY_CONTENDED_MAX - 1, HISTORY_CONTENDED_MAX], ids=["at", "beyond the limit"])
def test_short_waits_do_not_hide_a_polled_lock_in_any_tier(store: Store, waited: int) -> None:
    for number in (1, 2):
        store.report(
            number, {1: Point(contended={"polled": (0, 0, 4000)} | {f"{n}": (1, 1, 0) for n in range(waited)})}
        )
    for since_ms in (START_MS, START_MS - 7 * DAY_MS):
        contended = list(store.series(since_ms=since_ms).contended.values())
        assert contended == [(2, 2, 0)] * (HISTORY_CONTENDED_MAX - 1) + [(0, 0, 8000)]


@pytest.mark.parametrize(
    ("age_ms", "step_ms", "count"),
    [(HOUR_MS, 10_000, 3), (2 * DAY_MS, 300_000, 3), (14 * DAY_MS, HOUR_MS, 3), (15 * DAY_MS, HOUR_MS, 0)],
)
def test_older_ranges_have_coarser_steps(store: Store, age_ms: int, step_ms: int, count: int) -> None:
    store.report(1, admitted(3))
    store.report(age_ms // ROUND_MS, {})
    assert (store.series().step_ms, store.operations()) == (step_ms, count)


def test_contended_names_are_ranked_over_the_range_and_filtered_by_prefix(store: Store) -> None:
    store.report(1, {1: Point(contended={"a/1": (1, 10, 0), "b/1": (1, 15, 0)})})
    store.report(2, {1: Point(contended={"a/1": (2, 10, 1)})})
    assert list(store.series().contended.items()) == [("a/1", (3, 20, 1)), ("b/1", (1, 15, 0))]
    assert list(store.series(prefix="b/").contended) == ["b/1"]


def test_missing_reports_and_failed_servers_are_gaps_but_a_shutdown_is_not(store: Store) -> None:
    store.report(1, {}, "node 1")
    store.report(1, {}, "node 2", is_final=True)
    for number in (1, 2, 4, 5, 6):
        store.report(number, {})
    store.report(7, {}, silent=("node",))
    rounds = [("node", 1, 3), ("all", 2, 3), ("router", 2, 3), ("node", 6, 7)]
    assert store.series().gaps == [Gap(START_MS + a * ROUND_MS, START_MS + b * ROUND_MS, why) for why, a, b in rounds]


def test_time_before_the_first_report_is_no_gap(store: Store) -> None:
    store.report(1, {})
    assert store.series(since_ms=START_MS - DAY_MS).gaps == []


def test_tenant_with_a_reused_number_sees_no_rows_of_its_predecessor(store: Store) -> None:
    store.report(1, admitted(1))
    store.add([Record(LOSS, 1, START_MS, b"", "a")])
    assert (store.operations((1, 6)), store.names(LOSS, owner=(1, 6))) == (0, [])


def test_records_are_paged_in_order_and_found_by_prefix_and_key(store: Store) -> None:
    names = ["a%", "ab", "é/1", "b", "a_"]
    store.add(Record((LOSS, TRACE)[at % 2], 1, START_MS + at, b"", name, f"k{at}") for at, name in enumerate(names))
    first = store.page(LOSS, TRACE, limit=2)
    assert ([each.record.name for each in first.records], first.has_more) == (["a_", "b"], True)
    assert store.names(LOSS, TRACE, after=first.records[-1].position) == ["é/1", "ab", "a%"]
    assert store.names(LOSS, TRACE, oldest_first=True, owner=None) == names
    assert [store.names(LOSS, TRACE, prefix=prefix) for prefix in ("a%", "é", "A")] == [["a%"], ["é/1"], []]
    assert (store.names(TRACE, key="k1"), store.names(TRACE, key="k1", owner=(2, 5))) == (["ab"], [])


def test_deleted_tenant_loses_its_records_but_not_its_usage(store: Store) -> None:
    store.add(Record(kind, tenant, START_MS, b"", str(tenant)) for kind in (LOSS, USAGE) for tenant in (1, 2))
    store.add([Record(LOSS, 3, START_MS, b"", "too new to be listed")], created_ms=100)
    store.ask(Prune([OWNER], before_ms=100))
    assert sorted(store.names(LOSS, owner=None)) == ["1", "too new to be listed"]
    assert sorted(store.names(USAGE, owner=None)) == ["1", "2"]


def test_records_expire_by_kind(store: Store) -> None:
    store.add(Record(kind, 1, START_MS, b"", kind.name) for kind in (LOSS, USAGE))
    store.report(15 * DAY_MS // ROUND_MS, {})
    assert store.names(LOSS, USAGE) == ["USAGE"]


def test_wrong_clock_of_the_recorders_node_deletes_nothing(store: Store) -> None:
    store.report(1, admitted(3))
    store.add([Record(USAGE, 1, START_MS, b"", "usage")])
    store.now_ms += 1000 * DAY_MS
    store.add([Record(LOSS, 1, START_MS, b"", "loss")])
    store.now_ms -= 1000 * DAY_MS
    assert (store.operations(), store.names(USAGE)) == (3, ["usage"])


@pytest.mark.parametrize(("lasted_ms", "names"), [(DAY_MS - 1, ["loss"]), (DAY_MS, [])])
def test_rows_expire_by_a_clock_that_has_stepped_forward_only_after_a_day(
    store: Store, lasted_ms: int, names: list[str]
) -> None:
    store.report(1, {})
    store.add([Record(LOSS, 1, START_MS, b"", "loss")])
    store.now_ms += 100 * DAY_MS
    span = Span("router a", START_MS, 2, 2, store.now_ms - lasted_ms, store.now_ms, ROUND_MS)
    store.ask(Write([Report(span, {}, [])], [], {}))
    assert store.names(LOSS) == names


def test_router_that_starts_with_a_wrong_clock_deletes_nothing(store: Store) -> None:
    store.report(1, admitted(3))
    store.add([Record(USAGE, 1, START_MS, b"", "usage")])
    store.now_ms += 1000 * DAY_MS
    span = Span("router b", store.now_ms - ROUND_MS, 1, 1, store.now_ms - ROUND_MS, store.now_ms, ROUND_MS)
    store.ask(Write([Report(span, {}, [])], [], {}))
    store.now_ms -= 1000 * DAY_MS
    assert (store.operations(), store.names(USAGE)) == (3, ["usage"])


def test_reports_from_before_the_clock_was_set_back_are_neither_the_present_nor_a_gap(store: Store) -> None:
    span = Span("router a", START_MS + DAY_MS, 1, 1, START_MS + DAY_MS, START_MS + DAY_MS + ROUND_MS, ROUND_MS)
    store.ask(Write([Report(span, {}, [])], [], {}))
    store.report(1, admitted(30), "router b")
    store.now_ms += 3000
    assert (store.series().through_ms, store.series().gaps) == (START_MS + ROUND_MS, [])
    assert store.ask(FindRates(0, [OWNER]), list[dict[str, float]]) == [{"admitted": 3}]


def test_copies_agree_after_outages_and_a_wiped_file(new_store, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(copies, "COPY_BYTES", 200)
    one, other, wiped = new_store(), new_store(), new_store()
    for number in range(1, 13):
        target, behind = (one, other) if number % 4 < 2 else (other, one)
        target.report(number, admitted(number))
        target.add([Record(LOSS, 1, target.now_ms, b"", str(number))])
        if number % 3 == 0:
            behind.copy_from(target)
    for target, source in ((one, other), (other, one), (wiped, other), (one, wiped)):
        source.now_ms = START_MS + 12 * ROUND_MS
        target.copy_from(source)
    assert one.series() == other.series() == wiped.series()
    assert (wiped.operations(), wiped.series().gaps, len(wiped.names(LOSS))) == (78, [], 12)


def test_retired_recorder_erases_its_file_only_once_it_has_been_copied(store: Store) -> None:
    store.report(1, admitted(1))
    store.ask(Erase(store.marks))
    store.replicas = 0
    store.ask(Erase({}))
    assert store.operations() == 1
    store.ask(Erase(store.marks))
    assert (store.recorder.is_erased, store.disk_bytes) == (True, 0)


def test_full_file_loses_its_finest_points_first_and_stays_within_its_size(new_store) -> None:
    store = new_store(1 << 20)
    point = Point({"admitted": 1}, contended={"x" * 200: (1, 1, 1)})
    for number in range(1, 121):
        store.report(number, dict.fromkeys(range(1, 21), point))
        assert store.disk_bytes <= store.size_bytes
    assert (store.series().step_ms, store.operations()) == (300_000, 120)
    assert store.series(since_ms=store.now_ms - 300_000).step_ms == 10_000


def test_flood_of_records_evicts_neither_other_tenants_nor_other_kinds(new_store) -> None:
    store = new_store(1 << 20)
    store.add([Record(TRACE, 2, START_MS, b"", "neighbour"), Record(LOSS, 1, START_MS, b"", "loss")])
    for number in range(100):
        store.add(Record(TRACE, 1, START_MS + number, bytes(2000), str(number)) for _ in range(10))
        assert store.disk_bytes <= store.size_bytes
    assert (store.names(TRACE, owner=(2, 5)), store.names(LOSS)) == (["neighbour"], ["loss"])
    assert store.names(TRACE)[0] == "99"
    assert "0" not in store.names(TRACE)


def test_file_shrinks_to_a_lower_size_and_shows_the_evicted_time_as_a_gap(store: Store) -> None:
    point = Point({"admitted": 1}, contended={"x" * 500: (1, 1, 1)})
    for number in range(1, 61):
        store.report(number, dict.fromkeys(range(1, 41), point), round_ms=HOUR_MS)
    store.size_bytes = 1 << 20
    store.restart()
    assert store.disk_bytes > 2 * store.size_bytes
    store.ask(None)
    assert store.disk_bytes <= store.size_bytes
    (gap,) = store.series().gaps
    assert (gap.cause, gap.from_ms, store.operations()) == ("size", START_MS, (store.now_ms - gap.to_ms) // HOUR_MS)


def test_slow_query_is_ended_and_the_file_stays_usable(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    store.report(360, admitted(1))
    with monkeypatch.context() as patch:
        patch.setattr(service, "HISTORY_QUERY_S", -1)
        patch.setattr(service, "INSTRUCTIONS_PER_CHECK", 100)
        with pytest.raises(Refused, match="shorter range"):
            store.series()
    assert (store.operations(), store.warnings) == (1, [])


def test_tenant_that_has_used_up_its_time_is_throttled_alone(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(service, "TENANT_SHARE", 1e-9)
    monkeypatch.setattr(service, "TENANT_BURST_S", 0)
    store.series()
    with pytest.raises(Refused, match="too much time"):
        store.series()
    assert store.series((2, 5)).steps == []


def test_backlog_ends_a_tenants_burst_and_spares_other_tenants(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(service, "TENANT_SHARE", 1e-9)
    monkeypatch.setattr(service, "BACKLOG_BURST_S", 0)
    store.series()
    store.series()
    store.waited_s = 2 * service.BACKLOG_S
    with pytest.raises(Refused, match="too much time"):
        store.series()
    monkeypatch.setattr(service, "BACKLOG_BURST_S", 1)
    assert store.series((2, 5)).steps == []


def test_abandoned_query_is_skipped_but_a_late_report_is_stored(store: Store) -> None:
    store.waited_s = 60
    store.report(1, admitted(1))
    with pytest.raises(Refused, match="no longer waits"):
        store.series()
    store.waited_s = 0
    assert store.operations() == 1


def test_only_traces_are_found_by_the_start_of_their_key(store: Store) -> None:
    keys = ["0123abcc" + "f" * 24, "0123abcd" + "f" * 24, "0123abce" + "0" * 24]
    store.add(Record(kind, 1, START_MS, b"", key, key) for key in keys for kind in (TRACE, USAGE))
    assert store.names(TRACE, key="0123abcd") == store.names(TRACE, key=keys[1]) == [keys[1]]
    assert store.names(TRACE, key="0123abc") == store.names(USAGE, key="0123abcd") == []
