"""A page of a list costs the same however many names share its slot, and however many sessions the tenant has."""

from __future__ import annotations

from random import Random

import msgspec
import pytest

from holdfast_common.protocol.batches import ranking_options
from holdfast_common.protocol.frames import Kind, LockPage, MarkKind, Options, RankedPage, Ranking, SessionPage
from holdfast_common.protocol.limits import SESSION_ID_BYTES
from holdfast_common.protocol.names import slot_of
from holdfast_shard.machine import LockMachine
from holdfast_shard.machine.handlers import ranking
from holdfast_shard.machine.table import sorted_keys
from holdfast_shard.machine.table.sorted_keys import SMALL_SIZE, KeyOrder
from tests.shard.machine.driver import GENESIS, Client, Cluster, Op


def acquire_all(client: Client, names: list[str]) -> dict[str, int]:
    tokens = {}
    for at in range(0, len(names), 1000):
        batch = names[at : at + 1000]
        answers = client.batch([Op(Kind.ACQUIRE, 0, name, ttl=60_000) for name in batch])
        tokens.update({name: answer.token for name, answer in zip(batch, answers, strict=True)})
    return tokens


def listed(client: Client, kind: Kind = Kind.LIST, prefix: str = "") -> tuple[list, int]:
    """Return the names or session ids of all pages, and the number of rows that the tenant was charged for."""
    found, rows, cursor = [], 0, ""
    while True:
        answer = client.look(kind, prefix, options=Options(cursor=cursor, limit=200))
        rows += answer.token
        if kind == Kind.LIST:
            page = msgspec.convert(answer.detail, LockPage)
            found += [view.name for view in page.locks]
        else:
            page = msgspec.convert(answer.detail, SessionPage)
            found += [view.session for view in page.sessions]
        cursor = page.cursor
        if not cursor:
            return found, rows


@pytest.mark.parametrize("count", [1200, 6000])
def test_list_under_one_tag_scans_each_name_a_few_times(count: int) -> None:
    client = Cluster(LockMachine(GENESIS)).client()
    names = [f"{{site}}/{number}" for number in Random(1).sample(range(count), count)]
    acquire_all(client, names)
    found, rows = listed(client)
    assert found == sorted(names)
    assert count <= rows < 5 * count


def test_narrow_prefix_under_a_large_tag_scans_only_its_own_names() -> None:
    client = Cluster(LockMachine(GENESIS)).client()
    acquire_all(client, [f"{{site}}/{number}" for number in range(3000)])
    found, rows = listed(client, prefix="{site}/123")
    assert found == ["{site}/123", *(f"{{site}}/123{digit}" for digit in range(10))]
    assert rows < 500


def test_list_under_a_large_tag_follows_releases_and_a_restore_from_a_snapshot() -> None:
    cluster = Cluster(LockMachine(GENESIS))
    client = cluster.client()
    tokens = acquire_all(client, [f"{{site}}/{number}" for number in range(2500)])
    for step in range(3):
        gone = list(tokens)[:800]
        client.batch([Op(Kind.RELEASE, 0, name, token=tokens.pop(name)) for name in gone])
        tokens |= acquire_all(client, [f"{{site}}/{step}/late"])
        assert listed(client)[0] == sorted(tokens)
        if step == 0:
            cluster.restart()


def test_repeated_list_by_prefix_scans_only_its_own_names_and_the_changes() -> None:
    client = Cluster(LockMachine(GENESIS)).client()
    acquire_all(client, ["mine/1", *(f"other/{number}" for number in range(6000))])
    found, base_rows = listed(client, prefix="{mine}/")
    assert (found, base_rows < 300) == ([], True)
    assert listed(client, prefix="mine/")[0] == ["mine/1"]
    for name, token in acquire_all(client, [f"brief/{number}" for number in range(300)]).items():
        client.release(name, token)
    client.acquire("mine/2")
    found, rows = listed(client, prefix="mine/")
    assert sorted(found) == ["mine/1", "mine/2"]
    assert rows < base_rows + 30


def first_names(client: Client, prefix: str, query: Ranking) -> list[str]:
    """Return the first names of a sorted list, like a router."""
    ranks: list[tuple[object, str]] = []
    cursor = None
    while cursor != "":
        options = ranking_options(query, cursor=cursor or "", limit=0)
        page = msgspec.convert(client.look(Kind.LIST, prefix, options=options).detail, RankedPage)
        ranks += [(view.holders[0].token if query.by_age else view.name, view.name) for view in page.locks]
        cursor = page.cursor
    return [name for _, name in sorted(ranks)[: query.count]]


def test_first_page_by_name_sorts_no_runs_while_locks_change_too_fast(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sorted_keys, "CHANGES_MAX", 30)
    client, names = Cluster(LockMachine(GENESIS)).client(), [f"{{{number % 40}}}{number}" for number in range(4000)]
    acquire_all(client, names)

    def rows() -> int:
        answer = client.look(Kind.LIST, options=ranking_options(Ranking(5, False), cursor="", limit=0))
        assert [view.name for view in msgspec.convert(answer.detail, RankedPage).locks] == sorted(names)[:5]
        return answer.token

    sorting, searching = rows(), rows()
    for turn in range(2):
        acquire_all(client, [f"{{z}}{turn}/{number}" for number in range(40)])
        assert rows() < sorting / 3
    assert rows() >= sorting, "the changes have stopped"
    assert rows() <= searching + 10


@pytest.mark.parametrize("by_age", [False, True])
@pytest.mark.parametrize("prefix", ["", "{t}"])
def test_sorted_read_is_bounded_among_marks_and_locks_with_many_holders(
    prefix: str, by_age: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ranking, "ROWS_MAX", 100)
    monkeypatch.setattr(sorted_keys, "RUN_SIZE", 50)
    client, names = Cluster(LockMachine(GENESIS)).client(), [f"{prefix}a{number:02}" for number in range(40)]
    for name in names:
        for _ in range(20):
            client.shared(name)
    for number in range(2 * SMALL_SIZE):
        client.mark(f"{prefix}z{number}", MarkKind.OFFER)
    query = Ranking(40, by_age)
    assert first_names(client, prefix, query) == names
    for cursor in ("", f"{slot_of(1, '{t}')}:{{t}}z"):
        answer = client.look(Kind.LIST, prefix, options=ranking_options(query, cursor=cursor, limit=0))
        assert answer.token < 7 * ranking.ROWS_MAX


@pytest.mark.parametrize(("seed", "tagged"), [(0, 0), (1, 30), (2, 2 * SMALL_SIZE - 10)])
def test_lists_match_a_full_scan_while_locks_change_and_leave_the_snapshot_alone(
    seed: int, tagged: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ranking, "ROWS_MAX", 150)
    monkeypatch.setattr(sorted_keys, "RUN_SIZE", 8)
    monkeypatch.setattr(sorted_keys, "CHANGES_MAX", 30)
    cluster, rng = Cluster(LockMachine(GENESIS)), Random(seed)
    client, holds = cluster.client(), []
    acquire_all(client, [f"a{{t}}/{number}" for number in range(tagged)])
    for _ in range(30):
        for _ in range(rng.choice([1, 5, 10, 40])):
            name = rng.choice(["a", "ab", "b/", "a{t}"]) + str(rng.randrange(40))
            if holds and rng.random() < 0.35:
                client.release(*holds.pop(rng.randrange(len(holds))))
            elif rng.random() < 0.1:
                client.mark(name, MarkKind.OFFER)
            else:
                holds.append((name, client.shared(name, ttl=rng.choice([1000, 50_000])).token))
        cluster.pass_time(rng.choice([0, 1, 600]))
        names, snapshot = sorted(listed(client)[0]), b"".join(cluster.machine.export())
        prefix = rng.choice(["", "a", "ab1", "b/", "a{t}", "a{t}1", "c"])
        under = [name for name in names if name.startswith(prefix)]
        assert sorted(listed(client, prefix=prefix)[0]) == under
        after = rng.choice(["", *under])
        assert first_names(client, prefix, Ranking(25, False, after)) == [name for name in under if name > after][:25]
        grants = sorted((each.token, name) for name in under for each in client.view(name).holders[:1])
        assert first_names(client, prefix, Ranking(60, True)) == [name for _, name in grants[:60]]
        assert b"".join(cluster.machine.export()) == snapshot


def test_list_of_many_sessions_scans_each_session_about_once() -> None:
    cluster, rng = Cluster(LockMachine(GENESIS)), Random(2)
    client = cluster.client()
    ids = [rng.randbytes(SESSION_ID_BYTES) for _ in range(2000)]
    client.batch([Op(Kind.OPEN, 0, ttl=60_000, options=Options(session=each)) for each in ids])
    cluster.restart()
    client.op(Kind.END, lease=1)
    found, rows = listed(client, Kind.SESSIONS)
    assert found == sorted(ids[1:])
    assert len(found) <= rows < 2 * len(ids)


def test_key_order_matches_a_table_that_grows_and_shrinks_past_its_thresholds() -> None:
    order, table, rng = KeyOrder(), set(), Random(3)
    for size in (
        8 * SMALL_SIZE,
        3 * SMALL_SIZE,
        9 * SMALL_SIZE,
        SMALL_SIZE + 1,
        3 * SMALL_SIZE,
        SMALL_SIZE - 1,
        2 * SMALL_SIZE,
        0,
    ):
        for key in sorted(table)[size // 2 :][: max(len(table) - size, 0)]:
            table.remove(key)
            order.on_removed(1, 0, table, key)
        while len(table) < size:
            table.add(key := rng.randbytes(8))
            order.on_added(1, 0, table, key)
        for lowest in (b"", rng.randbytes(8), max(table, default=b""), b"\xff" * 9):
            keys, scanned = order.starting_at(1, 0, table, lowest)
            assert list(keys) == sorted(key for key in table if key >= lowest)
            assert scanned < 2 * SMALL_SIZE
