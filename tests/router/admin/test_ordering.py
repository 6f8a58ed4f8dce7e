"""Tests the lists that are sorted over all groups, against real state machines."""

from random import Random
from types import SimpleNamespace

import msgspec
import pytest

from holdfast_common.protocol.admin.requests import ListLocks
from holdfast_common.protocol.errors import InvalidArgument, Throttled, Unavailable
from holdfast_common.protocol.frames import Answers, Kind, Options, RankedPage, Ranking, SessionPage, Status, encode
from holdfast_common.protocol.limits import SLOTS
from holdfast_router.admin import ordering
from holdfast_router.admin.locks import LockAdmin
from holdfast_router.admission.limiter import ADMIN_BURST_MIN, AdminLimiter
from holdfast_shard.machine.handlers import ranking
from holdfast_shard.machine.handlers.inspection import SLOTS_PER_ROW
from holdfast_shard.machine.table import sorted_keys
from tests.shard.machine.driver import Cluster, Op

GROUPS = [1, 2, 3]


class Groups:
    def __init__(self, monkeypatch):
        self.clients = {group: Cluster().client() for group in GROUPS}
        self.silent, self.prefix, self.seconds = set(), "", 0.0
        monkeypatch.setattr(ordering, "time", SimpleNamespace(monotonic=lambda: self.seconds))
        monkeypatch.setattr(ranking, "ROWS_MAX", 400)
        monkeypatch.setattr(sorted_keys, "RUN_SIZE", 20)

    def acquire(self, names):
        """Acquire the names in this order, a millisecond apart, in random groups."""
        rng = Random(0)
        for name in names:
            self.clients[rng.choice(GROUPS)].acquire(name, ttl=600_000)
            for client in self.clients.values():
                client.cluster.pass_time(1)

    def read(self, kind, shape):
        async def read(group, options):
            if group in self.silent:
                raise Unavailable("no leader")
            return msgspec.convert(self.clients[group].look(kind, self.prefix, options=options).detail, shape)

        return read

    async def page(self, cursor="", limit=20, *, by_age=False):
        read = self.read(Kind.LIST, RankedPage)
        views, cursor, incomplete = await ordering.ordered_locks(GROUPS, read, cursor, limit, by_age=by_age)
        return [view.name for view in views], cursor, incomplete

    async def all_pages(self, **arguments):
        names, cursor, _ = await self.page(**arguments)
        while cursor:
            more, cursor, incomplete = await self.page(cursor, **arguments)
            assert more
            assert not incomplete
            names += more
        return names


@pytest.fixture
def groups(monkeypatch):
    return Groups(monkeypatch)


async def test_pages_list_every_lock_once_by_name_and_by_age(groups):
    names = [f"files/{number:03}" for number in Random(1).sample(range(100), 100)]
    groups.acquire(["a", *names, "z"])
    groups.prefix = "files/"
    assert await groups.all_pages() == sorted(names)
    assert await groups.all_pages(by_age=True) == names


@pytest.mark.parametrize("by_age", [False, True])
async def test_one_large_slot_is_scanned_in_several_bounded_reads(groups, by_age):
    names = [f"{{tag}}/{number:04}" for number in range(1200)]
    for at in range(0, len(names), 200):
        groups.clients[1].batch([Op(Kind.ACQUIRE, name=name) for name in names[::-1][at : at + 200]])
    found, _, incomplete = await groups.page(limit=100, by_age=by_age)
    assert (found, incomplete) == ((names[::-1] if by_age else names)[:100], [])
    answer = groups.clients[1].look(Kind.LIST, options=Options(change=encode(Ranking(1000, by_age))))
    assert answer.detail[1]
    assert answer.token <= SLOTS // SLOTS_PER_ROW + ranking.ROWS_MAX + 2 * sorted_keys.RUN_SIZE + 2


async def test_groups_that_cannot_be_read_completely_are_named(groups, monkeypatch):
    monkeypatch.setattr(sorted_keys, "RUN_SIZE", 1)
    groups.acquire(map(str, range(30)))
    groups.silent = {2}
    assert (await groups.page())[2] == [2]
    monkeypatch.setattr(ranking, "ROWS_MAX", 1)
    monkeypatch.setattr(ordering, "READS_MAX", 2)
    assert (await groups.page())[2] == GROUPS
    groups.silent = set(GROUPS)
    with pytest.raises(Unavailable):
        await groups.page()


@pytest.mark.parametrize(
    ("cursor", "by_age"), [("1/", False), ("name:a", True), ("age:1.2", True), ("age:1.2.3", False)]
)
async def test_cursor_of_another_order_is_rejected(groups, cursor, by_age):
    with pytest.raises(InvalidArgument, match="invalid cursor"):
        await groups.page(cursor, by_age=by_age)


@pytest.mark.parametrize(
    "asked", [b"x", encode(Ranking(0)), encode(Ranking(5, True, "a")), encode(Ranking(5, False, (1, 2)))]
)
def test_malformed_ranking_is_rejected(groups, asked):
    assert groups.clients[1].look(Kind.LIST, options=Options(change=asked)).status == Status.INVALID


async def test_session_pages_are_sorted_and_keep_the_parts_of_a_session_together(groups):
    rng = Random(2)
    parts = [
        (bytes([number]) * 16, group) for number in range(1, 30) for group in rng.sample(GROUPS, rng.randint(1, 3))
    ]
    for session, group in rng.sample(parts, len(parts)):
        groups.clients[group].open(session)
    pages, cursor = [], ""
    while cursor or not pages:
        page, cursor, _ = await ordering.ordered_sessions(GROUPS, groups.read(Kind.SESSIONS, SessionPage), cursor, 10)
        pages.append([(view.session, group) for group, view in page])
    assert [part for page in pages for part in page] == sorted(parts)
    assert [len(dict(page)) for page in pages] == [10, 10, 9]


async def test_list_under_a_tag_continues_at_its_position_in_another_group():
    reads = []

    async def ask(group, *_, options, **__):
        reads.append((group, options.cursor))
        return Answers(bytes([Status.OK]), [0], [0], {0: [[], "7:{t}b"]})

    admin = LockAdmin(
        SimpleNamespace(ask=ask), None, None, lambda tenant: GROUPS, lambda tenant, name: (2, 7), None, list
    )
    cursor = "1/7:{t}a"  # The tag's slot has moved since the previous page.
    for _ in range(2):
        page = await admin.locks(SimpleNamespace(number=1), ListLocks(prefix="{t}", cursor=cursor), charged=False)
        cursor = page.cursor
    assert reads == [(2, "7:{t}a"), (2, "7:{t}b")]


async def test_page_that_needs_many_reads_delays_the_next_sorted_list_of_its_tenant():
    async def ask(*_, options, **__):
        reads = int(options.cursor or 0) + 1
        page = [[], "" if reads > ADMIN_BURST_MIN else str(reads), 0]
        return Answers(bytes([Status.OK]), [0], [0], {0: page})

    clock = SimpleNamespace(seconds=0.0)
    scans = AdminLimiter(dict.fromkeys((7, 8), SimpleNamespace(rate=100, burst=100)), lambda: clock.seconds)
    admin = LockAdmin(SimpleNamespace(ask=ask), None, None, lambda tenant: [1], None, scans, list)

    async def page(tenant, *, charged=True):
        return await admin.locks(SimpleNamespace(number=tenant), ListLocks(order="name"), charged=charged)

    assert (await page(7)).incomplete_groups == []
    with pytest.raises(Throttled) as caught:
        await page(7)
    await page(7, charged=False)
    await page(8)
    clock.seconds += caught.value.retry_after_ms / 1000
    await page(7)
