"""Claims, which acquire any one of several names (``docs/internals/locks.md``, Claims)."""

from __future__ import annotations

import pytest

from holdfast_common.protocol import limits
from holdfast_common.protocol.frames import (
    DELETED_VERSION,
    SDK_HELD,
    EventKind,
    Kind,
    MarkKind,
    Options,
    Reason,
    Status,
)
from holdfast_common.protocol.limits import (
    CLAIM_BYTES_MAX,
    CLAIM_NAMES_MAX,
    CLAIM_NAMES_PER_BATCH_MAX,
    CLIENT_IDLE_MS,
    POOLS_MAX,
)
from tests.shard.machine import invariants
from tests.shard.machine.driver import Answer, Client, Cluster, Op


def claim(client: Client, prefix: str, *names: str, wait: int = 0) -> Answer:
    return client.op(Kind.CLAIM, prefix, wait=wait, options=Options(cursor="\n".join(names)))


def offer(client: Client, *names: str) -> None:
    for name in names:
        assert client.mark(name, MarkKind.OFFER).status == Status.OK


def test_claim_takes_the_first_free_lock(one: Client, two: Client) -> None:
    one.shared("b")
    assert [claim(two, "", "b", "c", "a").detail for _ in range(2)] == ["c", "a"]
    assert claim(two, "", "b", "c", "a").status == Status.BUSY


def test_offers_are_claimed_in_order_they_became_free(cluster: Cluster, one: Client) -> None:
    offer(one, "q/3", "q/1", "q/2", "other/1")
    one.release("q/3", claim(one, "q/").token)
    one.release("q/1", one.acquire("q/1").token)
    cluster.restart()
    assert [claim(one, "q/").detail for _ in range(3)] == ["q/2", "q/3", "q/1"]
    assert claim(one, "q/").status == claim(cluster.client(2), "other/").status == Status.BUSY


def test_waiting_acquires_are_served_before_oldest_claim(cluster: Cluster, one: Client) -> None:
    token = one.acquire("q/1").token
    offer(one, "q/1")
    first, second, third, by_name = (cluster.client() for _ in range(4))
    claim(first, "q/", wait=5000)
    claim(second, "", "q/1", wait=5000)
    claim(third, "q/", wait=5000)
    by_name.acquire("q/1", wait=5000)
    cluster.restart()
    for client in (by_name, first, second, third):
        one.release("q/1", token)
        (granted,) = cluster.take_events(EventKind.GRANTED)
        assert (granted.client, granted.name) == (client.number, "q/1")
        token = granted.token


def test_offer_can_be_claimed_again_after_lease_expires(cluster: Cluster, one: Client, two: Client) -> None:
    offer(one, "q/1")
    token = one.op(Kind.CLAIM, "q/", ttl=100).token
    claim(two, "q/", wait=5000)
    cluster.pass_time(100)
    assert cluster.granted() == ["q/1"]
    assert one.op(Kind.WITHDRAW, "q/1", token=token).status == Status.NOT_HELD


def test_offer_that_was_repeated_after_the_grant_survives_a_withdrawal(one: Client, two: Client) -> None:
    offer(two, "q/1")
    token = claim(one, "q/").token
    offer(two, "q/1")
    assert one.op(Kind.WITHDRAW, "q/1", token=token).status == Status.CHANGED
    one.release("q/1", token)
    assert one.op(Kind.WITHDRAW, "q/1", token=claim(one, "q/").token).status == Status.OK
    assert one.view("q/1").marks == ()


def test_offers_can_be_claimed_when_they_fill_quota(cluster: Cluster, one: Client) -> None:
    cluster.allow(held=1)
    offer(one, "q/1")
    assert claim(one, "", "a").status == Status.QUOTA_HELD
    token = claim(one, "q/").token
    one.op(Kind.WITHDRAW, "q/1", token=token)
    assert cluster.machine.counts()["held"] == 1
    assert one.release("q/1", token).status == Status.OK
    assert cluster.machine.counts()["held"] == 0


def test_waiting_claims_are_rejected_when_quota_is_full(cluster: Cluster, one: Client) -> None:
    token = one.acquire("a").token
    for _ in range(2):
        claim(one, "", "a", wait=5000)
    cluster.allow(held=0)
    one.release("a", token)
    assert [(event.name, event.reason) for event in cluster.take_events()] == [("", Reason.REFUSED)] * 2


def test_timed_out_claim_is_not_granted(cluster: Cluster, one: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "FREED_PER_ENTRY_MAX", 1)
    for wait in (100, 100, 100, 100, 5000):
        claim(one, "q/", wait=wait)
    cluster.elapsed += 100
    cluster.entry()
    cluster.restart()
    offer(one, "q/1")
    assert [event.seq for event in cluster.take_events(EventKind.GRANTED)] == [5]


def test_claim_recalls_its_locks_from_agents_and_caches(cluster: Cluster, one: Client, two: Client) -> None:
    one.acquire("a")
    one.op(Kind.ACQUIRE, "b", token=SDK_HELD + 10)
    one.cache("c")
    assert claim(two, "", "a", "b", "c").detail[3] == [1, 2]
    claim(two, "", "a", "b", "c", wait=5000)
    assert [event.name for event in cluster.take_events(EventKind.RECALL)] == ["b", "c"]


def test_offered_locks_are_neither_delegated_nor_cached(one: Client) -> None:
    offer(one, "q/1")
    assert one.cache("q/1").status == Status.BUSY
    one.op(Kind.ACQUIRE, "q/1", token=SDK_HELD + 10)
    assert not one.view("q/1").holders[0].delegated


def test_deleted_tenant_cannot_claim_and_its_offers_are_removed(cluster: Cluster, one: Client) -> None:
    offer(one, "q/1", "q/2")
    one.acquire("q/1", ttl=100, lock_delay_ms=100)
    cluster.allow(held=0, version=DELETED_VERSION)
    assert claim(one, "q/").status == Status.UNREGISTERED
    while cluster.machine.has_backlog:
        cluster.entry()
    cluster.pass_time(limits.TTL_MS_MAX + CLIENT_IDLE_MS)
    assert one.tenant not in cluster.machine.tenant_numbers()
    invariants.check(cluster.machine)


@pytest.mark.parametrize("given", [[""], ["q"], ["\n/"], ["mine/", "mine/1", "theirs/1"], ["", "a", ""]])
def test_claim_with_invalid_prefix_or_names_is_rejected(one: Client, given: list[str]) -> None:
    assert claim(one, *given).status == Status.INVALID


def test_names_in_a_claim_are_limited_in_number_and_size(one: Client) -> None:
    names = [str(number) for number in range(CLAIM_NAMES_MAX)]
    assert [claim(one, "", *names, *more).status for more in ([], ["x"])] == [Status.OK, Status.INVALID]
    names = ["é" * 127 + "x"] * (CLAIM_BYTES_MAX // 256 - 1)
    assert [claim(one, "", *names, "y" * size).status for size in (256, 257)] == [Status.OK, Status.INVALID]


def test_claimed_names_per_batch_are_limited(one: Client) -> None:
    options, count = Options(cursor="\n".join(map(str, range(256)))), CLAIM_NAMES_PER_BATCH_MAX // 256
    answers = one.batch([Op(Kind.CLAIM, options=options) for _ in range(count + 1)])
    assert [answer.status for answer in answers] == [Status.OK] * count + [Status.MOVED]
    assert one.op(Kind.CLAIM, options=options).status == Status.OK


def test_number_of_claim_pools_is_limited(one: Client) -> None:
    answers = one.batch([Op(Kind.CLAIM, name=f"{number}/", wait=5000) for number in range(POOLS_MAX + 1)])
    assert [answer.status for answer in answers] == [Status.QUEUED] * POOLS_MAX + [Status.TOO_MANY_WAITERS]
    assert claim(one, "1/", wait=5000).status == Status.QUEUED
    one.op(Kind.CANCEL, token=1)
    assert claim(one, "new/", wait=5000).status == Status.QUEUED
