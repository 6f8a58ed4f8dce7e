"""Tests for the quota usage reports that a group's leader sends to the balancer."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import pytest

from holdfast_common.protocol.frames import DELETED_VERSION, Kind, Options, QuotaShare, Status
from holdfast_common.protocol.limits import TTL_MS_MAX
from holdfast_shard.machine import Genesis, LockMachine
from holdfast_shard.machine.meta_state.quota_shares import Report, Usage
from holdfast_shard.node.quotas import DEMAND_TTL_S, REPEAT_S, REPORT_GAP_S, SCAN_S, SWEPT_PER_SCAN, UsageReporter
from tests.shard.machine.driver import ALL_SLOTS, Cluster, Op, frame, section


class Leader:
    """A fake replica with only the attributes that the reporter reads."""

    def __init__(self) -> None:
        self.ready = True
        self.accepts_proposals = True
        self.leader: int | None = 1
        self.term = 1
        self.applied_index = 1

    def elapsed_ms(self, now: float) -> int:
        return 0


class Reporting:
    def __init__(self, tenants: int = 2) -> None:
        others = (QuotaShare(tenant, 1, 9, 9, 9) for tenant in range(2, tenants + 1))
        genesis = Genesis("cluster", 1, ALL_SLOTS, (QuotaShare(1, 1, 2, 9, 9), *others))
        self.cluster = Cluster(LockMachine(genesis))
        self.replica = Leader()
        self.now = 100.0
        self.heard = True
        self.said: list[Usage] = []
        self.roles_sent_at: list[float] = []
        self.reporter = UsageReporter(
            {1: self.cluster.machine},
            {1: self.replica},
            send=self._send,
            send_roles=lambda: self.roles_sent_at.append(self.now),
            now=lambda: self.now,
        )

    def _send(self, report: Report) -> bool:
        assert report.group == 1
        self.said += report.uses
        return self.heard

    def allot(self, version: int, held: int) -> None:
        """Set the quota share of tenant 2."""
        op = Op(Kind.ALLOT, options=Options(quota_share=QuotaShare(2, version, held, 9, 9)))
        self.cluster.entry(frame(0, section(0, 0, [op])))

    async def scan(self) -> list[Usage]:
        """Run a scan now, and return the reported usage."""
        self.reporter._schedule_scan(0.0)
        for _ in range(3):
            await asyncio.sleep(0)
        return self.take()

    async def begin(self) -> list[Usage]:
        self.reporter.report_all()
        return await self.scan()

    def look(self, later_s: float = REPORT_GAP_S) -> list[Usage]:
        self.now += later_s
        self.reporter.after_turn()
        return self.take()

    def take(self) -> list[Usage]:
        said, self.said = self.said, []
        return sorted(said, key=lambda use: use.tenant)


@pytest.fixture
async def reporting() -> AsyncIterator[Reporting]:
    made = Reporting()
    yield made
    made.reporter.close()


def use(tenant: int, held: int, wanted: int = 0, version: int = 1) -> Usage:
    return Usage(tenant, version, (held, 0, 0), (wanted, 0, 0))


async def test_new_balancer_gets_full_report_and_then_only_changes(reporting: Reporting) -> None:
    assert await reporting.begin() == [use(1, 0), use(2, 0)]
    assert await reporting.scan() == []
    reporting.cluster.client().acquire("a")
    assert reporting.look() == [], "an ordinary change waits for the next scan"
    assert await reporting.scan() == [use(1, 1)]
    assert await reporting.begin() == [use(1, 1), use(2, 0)]


async def test_small_change_within_large_share_is_not_reported(reporting: Reporting) -> None:
    """Otherwise every scan of a busy group would add an entry to the meta group's log."""
    reporting.allot(2, 64)
    client = reporting.cluster.client(tenant=2)
    assert use(2, 0, version=2) in await reporting.begin()
    tokens = [client.acquire(f"name-{number}").token for number in range(3)]
    assert await reporting.scan() == []
    client.acquire("one more")
    assert await reporting.scan() == [use(2, 4, version=2)]
    client.release("name-0", tokens[0])
    assert await reporting.scan() == []
    tokens = [client.acquire(f"many-{number}").token for number in range(45)]
    assert await reporting.scan() == [use(2, 48, version=2)], "three quarters"
    client.acquire("beyond")
    assert await reporting.scan() == [use(2, 49, version=2)], "nearly used up"
    reporting.allot(3, 40)
    assert await reporting.scan() == [use(2, 49, version=3)]
    client.release("many-0", tokens[0])
    assert await reporting.scan() == [use(2, 48, version=3)], "usage above the share is reported exactly"


async def test_exhausted_quota_share_is_reported_promptly_and_its_demand_expires_later(reporting: Reporting) -> None:
    await reporting.begin()
    client = reporting.cluster.client()
    statuses = [client.acquire(name).status for name in "abcd"]
    assert statuses[2:] == [Status.QUOTA_HELD] * 2
    assert reporting.look(0.0) == [], "reports are at least REPORT_GAP_S apart"
    assert reporting.look() == [use(1, 2, wanted=2)]
    assert await reporting.scan() == []
    reporting.now += DEMAND_TTL_S
    assert await reporting.scan() == [use(1, 2)]


async def test_new_quota_share_is_confirmed_promptly(reporting: Reporting) -> None:
    await reporting.begin()
    reporting.allot(2, 5)
    assert reporting.look() == [use(2, 0, version=2)]


async def test_deleted_tenant_is_confirmed_and_then_forgotten(reporting: Reporting) -> None:
    await reporting.begin()
    client = reporting.cluster.client(2)
    client.acquire("a", ttl=1000)
    reporting.allot(DELETED_VERSION, 0)
    assert reporting.look() == [use(2, 1, version=DELETED_VERSION)]
    reporting.cluster.pass_time(1000)
    assert await reporting.scan() == [use(2, 0, version=DELETED_VERSION)]
    for _ in range(3):
        reporting.cluster.pass_time(TTL_MS_MAX)
    assert await reporting.scan() == []
    (group,) = reporting.reporter._groups.values()
    assert not group._reported
    assert await reporting.begin() == [use(1, 0)]


async def test_only_ready_leader_reports_and_new_term_sends_full_report(reporting: Reporting) -> None:
    await reporting.begin()
    client = reporting.cluster.client()
    for name in "abc":
        client.acquire(name)
    reporting.replica.ready = False
    assert reporting.look() == []
    assert await reporting.scan() == []
    reporting.replica.ready, reporting.replica.term = True, 3
    assert await reporting.scan() == [use(1, 2), use(2, 0)], "rejections from an earlier term are not demand"


async def test_reporting_pauses_without_balancer_and_resumes_on_reconnect(reporting: Reporting) -> None:
    await reporting.begin()
    reporting.heard = False
    client = reporting.cluster.client()
    client.acquire("a")
    await reporting.scan()
    client.acquire("b")
    client.acquire("c")
    assert reporting.look(SCAN_S) == []
    reporting.heard = True
    assert await reporting.begin() == [use(1, 2, wanted=1), use(2, 0)]


async def test_lost_report_is_repeated_after_a_repeated_share_or_a_while(reporting: Reporting) -> None:
    reporting.cluster.client(tenant=2).acquire("a")
    await reporting.begin()
    for _ in range(2):
        reporting.allot(2, 5)
        assert reporting.look() == [use(2, 1, version=2)]
    reporting.now += REPEAT_S
    assert await reporting.scan() == [use(1, 0), use(2, 1, version=2)]


async def test_new_balancer_learns_of_many_tenants_in_steps_and_of_used_ones_first() -> None:
    tenants = 2 * SWEPT_PER_SCAN + 1
    reporting = Reporting(tenants)
    reporting.cluster.client(tenants).acquire("a")
    steps = [await reporting.begin(), *[await reporting.scan() for _ in range(3)]]
    reporting.reporter.close()
    assert [len(step) for step in steps] == [SWEPT_PER_SCAN, SWEPT_PER_SCAN, 1, 0]
    assert use(tenants, 1) in steps[0]
    assert len({usage.tenant for step in steps for usage in step}) == tenants


async def test_roles_are_repeated_while_the_node_leads_a_group(reporting: Reporting) -> None:
    await reporting.begin()
    for is_leading in (True, True, False, False):
        reporting.replica.ready = is_leading
        reporting.now += REPEAT_S / 2
        await reporting.scan()
    assert reporting.roles_sent_at == [100.0, 100.0 + REPEAT_S]
