"""The meta machine sums router reports exactly once, with bounded memory, from level 4 on."""

from __future__ import annotations

import msgspec
import pytest

from holdfast_common.protocol.changes import Action, Change, DeleteTenant, SuspendTenant
from holdfast_common.protocol.frames import Kind, Options, Status, decode_answer_list, encode
from holdfast_common.protocol.levels import CALL_COUNTS_LEVEL, COORDINATING_LEVEL, DELEGATING_LEVEL, HARDENED_LEVEL
from holdfast_common.protocol.usage import (
    ADDRESSES_MAX,
    NO_COUNTS,
    REPORTERS_MAX,
    REVOKED_KEYS_MAX,
    ROUTER_FAILURE_CAUSES,
    WITH_KEYS,
    CallTenantReport,
    FullTenantReport,
    KeyCounts,
    ReportedUsage,
    RouterReport,
    TenantReport,
)
from holdfast_shard.machine import MetaMachine, build_entry
from holdfast_shard.machine.meta_state.key_use import RATE_VALID_MS
from tests.shard.machine.driver import Op, frame, section
from tests.support.tenants import TENANTS, meta_of

OPERATORS, KEY = (tenant.keys[0].id for tenant in TENANTS)
ONE_READ = (1, *NO_COUNTS[1:])


class Meta:
    def __init__(self, level: int = COORDINATING_LEVEL) -> None:
        self.machine = MetaMachine(meta_of(), level)
        self.now_ms = 0

    def write(self, kind: Kind, what: object) -> int:
        request = frame(0, section(0, 0, [Op(kind, options=Options(change=encode(what)))]))
        result = self.machine.apply(self.machine.applied_index + 1, 1, build_entry(1, self.now_ms, [request]))
        return decode_answer_list(result.answers[0])[0].statuses[0]

    def report(self, seq: int, router: str = "a", key: str = KEY, host: str = "here") -> int:
        return self.write(
            Kind.METER, RouterReport(router, seq, [TenantReport(1, 10, [KeyCounts(key, ONE_READ, {host: seq})])])
        )

    def read(self) -> ReportedUsage:
        answers = self.machine.read(frame(0, section(0, 0, [Op(Kind.USAGE, lease=WITH_KEYS, token=1)])))
        return msgspec.convert(decode_answer_list(answers)[0].details[0], ReportedUsage)


def test_duplicate_report_counts_once_even_after_a_restore_from_a_snapshot() -> None:
    meta, restored = Meta(), Meta()
    assert [meta.report(1), meta.report(1), meta.report(2), meta.report(1, "b")] == [Status.OK] * 4
    chunks, digest = meta.machine.export(), meta.machine.rows_digest()
    meta.report(3)
    restored.machine.restore(chunks)
    assert restored.machine.rows_digest() == digest != meta.machine.rows_digest()
    for seq in (1, 2, 3):
        restored.report(seq)
    assert restored.read() == meta.read()
    assert meta.read().counts[0] == 4
    assert (meta.machine.record, meta.machine.tenancy.audit.seq) == (meta_of(), 0)


def test_rate_is_sum_over_routers_that_still_report() -> None:
    meta = Meta()
    meta.report(1, "a")
    meta.report(1, "b")
    assert meta.read().rate == 20
    meta.now_ms = RATE_VALID_MS
    meta.report(2, "b")
    assert meta.read().rate == 10


def test_meta_group_keeps_time_until_the_last_rate_has_expired_even_after_a_restore() -> None:
    meta, restored = Meta(), Meta()
    assert not meta.machine.has_running_timers
    meta.report(1)
    restored.machine.restore(meta.machine.export())
    for machine in (meta.machine, restored.machine):
        for elapsed_ms in (RATE_VALID_MS - 1, RATE_VALID_MS):
            assert machine.has_running_timers
            machine.apply(machine.applied_index + 1, 1, build_entry(1, elapsed_ms, []))
        assert not machine.has_running_timers


def test_total_counts_all_use_although_only_the_latest_addresses_and_revoked_keys_are_kept() -> None:
    meta = Meta()
    for seq in range(1, 21):
        meta.report(seq, "a", host=str(seq))
        meta.report(seq, "b", key=str(seq))
    valid, *revoked = meta.read().keys
    assert list(map(int, valid.addresses)) == list(range(21 - ADDRESSES_MAX, 21))
    assert [int(each.key) for each in revoked] == list(range(21 - REVOKED_KEYS_MAX, 21))
    assert meta.read().counts[0] == 40


@pytest.mark.parametrize(("others", "reads"), [(REPORTERS_MAX - 1, 1), (REPORTERS_MAX, 2)])
def test_least_recently_reporting_router_is_evicted(others: int, reads: int) -> None:
    meta = Meta()
    meta.report(1)
    for other in range(others):
        meta.write(Kind.METER, RouterReport(str(other), 1, []))
    meta.report(1)
    assert meta.read().counts[0] == reads


def test_deleted_tenant_leaves_no_usage_even_after_late_report() -> None:
    meta = Meta()
    meta.report(1)
    actions: list[Action] = [SuspendTenant("tenant1"), DeleteTenant("tenant1")]
    for at, action in enumerate(actions):
        assert meta.write(Kind.CHANGE, Change(bytes([at]) * 16, OPERATORS, "", 0, action)) == Status.OK
    meta.report(2)
    assert meta.read() == ReportedUsage(NO_COUNTS, 0, [])


def test_report_is_rejected_if_malformed_or_below_level_4() -> None:
    assert Meta(DELEGATING_LEVEL).report(1) == Status.INVALID
    for counts, addresses in (((1,), {"a": 1}), ((-1, *NO_COUNTS[1:]), {"a": 1}), (ONE_READ, {})):
        report = RouterReport("a", 1, [TenantReport(1, 0, [KeyCounts(KEY, counts, addresses)])])
        assert Meta().write(Kind.METER, report) == Status.INVALID


def test_refusals_without_a_key_are_stored_from_level_5_on_and_survive_a_snapshot() -> None:
    refusals = (1,) * len(ROUTER_FAILURE_CAUSES)
    report = RouterReport("a", 1, [FullTenantReport(1, 0, [], refusals)])
    assert Meta().write(Kind.METER, report) == Status.INVALID
    meta, restored = Meta(HARDENED_LEVEL), Meta(HARDENED_LEVEL)
    assert [meta.write(Kind.METER, report), meta.report(2)] == [Status.OK] * 2
    restored.machine.restore(meta.machine.export())
    assert restored.read().refusals == refusals


def test_refusals_by_quotas_are_stored_from_level_10_on_and_survive_a_snapshot() -> None:
    used = KeyCounts(KEY, NO_COUNTS, {"here": 1})
    report = RouterReport("a", 1, [CallTenantReport(1, 0, [used], quota_refusals={KEY: (1, 2, 3, 4)})])
    assert Meta(CALL_COUNTS_LEVEL - 1).write(Kind.METER, report) == Status.INVALID
    meta, restored = Meta(CALL_COUNTS_LEVEL), Meta(CALL_COUNTS_LEVEL)
    assert [meta.write(Kind.METER, report), meta.report(2)] == [Status.OK] * 2
    restored.machine.restore(meta.machine.export())
    assert (restored.read().quota_refusals, restored.read().quota_refusals_by_key) == ((1, 2, 3, 4), {KEY: 10})
