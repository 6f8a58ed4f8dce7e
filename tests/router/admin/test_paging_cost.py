"""Tests that paging by name or by age costs each page the same, and stays right while the locks change."""

from random import Random

import msgspec
import pytest

from holdfast_common.protocol.frames import Kind, RankedPage
from holdfast_common.protocol.limits import SLOTS
from holdfast_router.admin.ordering import ordered_locks
from holdfast_shard.machine.handlers import ranking
from holdfast_shard.machine.handlers.inspection import SLOTS_PER_ROW
from holdfast_shard.machine.table import sorted_keys
from tests.shard.machine.driver import Cluster, Op


class Groups:
    def __init__(self, *names_by_group):
        self.clients, self.tokens = [Cluster().client() for _ in names_by_group], {}
        self.rows = self.views = 0
        for client, names in zip(self.clients, names_by_group, strict=True):
            for at in range(0, len(names), 200):
                answers = client.batch([Op(Kind.ACQUIRE, name=name, ttl=600_000) for name in names[at : at + 200]])
                self.tokens.update(zip(names[at:], (answer.token for answer in answers), strict=False))

    async def read(self, group, options):
        answer = self.clients[group].look(Kind.LIST, options=options)
        page = msgspec.convert(answer.detail, RankedPage)
        self.rows, self.views = self.rows + answer.token, self.views + len(page.locks)
        return page

    async def pages(self, limit=100, *, by_age=False):
        cursor = None
        while cursor != "":
            groups = list(range(len(self.clients)))
            views, cursor, incomplete = await ordered_locks(groups, self.read, cursor or "", limit, by_age=by_age)
            assert not incomplete
            yield [view.name for view in views]

    async def names(self, *, by_age=False):
        return [name async for page in self.pages(by_age=by_age) for name in page]


@pytest.mark.parametrize("prefix", ["", "{tag}"])
@pytest.mark.parametrize("by_age", [False, True])
async def test_rows_read_for_a_whole_list_are_a_small_multiple_of_its_locks(prefix, by_age):
    names = [f"{prefix}{number:04}" for number in range(6000)]
    groups = Groups(names)
    assert await groups.names(by_age=by_age) == names
    page_rows = SLOTS // SLOTS_PER_ROW  # Every page is charged for the slots, although it skips them.
    assert groups.rows - page_rows * len(names) // 100 < 3 * len(names)
    groups.rows = 0
    await anext(groups.pages(by_age=by_age))
    assert groups.rows - page_rows < 3 * 100, "the first page again"


async def test_groups_send_little_more_than_their_share_of_a_page():
    names = [f"{number:04}" for number in range(3000)]
    groups = Groups(*(names[group::10] for group in range(10)))
    assert await groups.names() == names
    assert groups.views < 4 * len(names)


async def test_group_that_has_whole_pages_is_read_again():
    names = [f"{number:04}" for number in range(1000)]
    assert await Groups(names[:450], names[450:460], [], names[460:]).names() == names


async def test_locks_released_between_two_reads_of_a_page_hide_no_other_groups_locks():
    first, released, kept = ([f"{letter}{number:03}" for number in range(100)] for letter in "abc")
    between = [[f"b{letter}{number}" for number in range(25)] for letter in "xy"]
    groups = Groups([*first, *released], kept, *between, *[[]] * 6)
    read, counts = groups.read, []

    async def release_before_second_read(group, options):
        counts.append(group)
        if len(counts) > 2 * len(groups.clients) and group == 0:
            while released:
                groups.clients[0].release(released[-1], groups.tokens[released.pop()])
        return await read(group, options)

    groups.read = release_before_second_read
    assert set(kept) <= set(await groups.names())
    assert not released


async def test_pages_follow_changes_while_the_index_is_built_used_and_expired(monkeypatch):
    monkeypatch.setattr(ranking, "ROWS_MAX", 50)
    monkeypatch.setattr(sorted_keys, "RUN_SIZE", 20)
    groups, rng, last = Groups([f"{number:03}" for number in range(0, 1000, 2)]), Random(0), ""
    (client,) = groups.clients
    async for page in groups.pages(10):
        assert page == sorted(name for name in groups.tokens if name > last)[:10]
        last = page[-1]
        client.cluster.pass_time(ranking.LISTING_TTL_MS + 1 if "500" < last < "530" else 1)
        for name in (f"{rng.randrange(990):03}" for _ in range(20)):
            if name in groups.tokens:
                client.release(name, groups.tokens.pop(name))
            else:
                groups.tokens[name] = client.acquire(name, ttl=600_000).token
    assert last == "998"
