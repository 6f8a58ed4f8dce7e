"""Tests for the cost and the failures of the renewal that follows a wait."""

from __future__ import annotations

import pytest

from holdfast.core.top_up import TOP_UP_MS_MAX
from holdfast_common.protocol.errors import Code
from holdfast_common.protocol.frames import Kind
from tests.sdk.core.refusals import accept, refuse
from tests.sdk.world import Lock, Peer, World, held


def granted_after(waited_ms: int, lock: Lock, other: Peer) -> Lock:
    """Let the lock wait, and deliver its grant but nothing further."""
    world, blocker = other.world, held(other.lock("a"))
    lock.acquire()
    world.settle()
    world.pass_time(waited_ms)
    blocker.release()
    world.flush()
    world.deliver_up(other)
    world.log.clear()
    world.deliver_down(lock.peer)
    return lock


@pytest.mark.parametrize(
    ("waited_ms", "renew", "kinds"), [(490, False, []), (510, False, [Kind.KEEPALIVE]), (3000, True, [])]
)
def test_only_a_shortened_lease_without_renewals_costs_one_request(
    world: World, peer: Peer, other: Peer, waited_ms: int, renew: bool, kinds: list[Kind]
) -> None:
    lock = granted_after(waited_ms, peer.lock("a", wait_ms=60_000, renew=renew), other)
    world.settle()
    assert (lock.believed, world.kinds()) == (True, kinds)


def test_slow_acquire_without_a_wait_is_not_topped_up(world: World, peer: Peer) -> None:
    peer.lock("a", ttl_ms=1000, wait_ms=60_000, renew=False).acquire()
    world.flush()
    world.step(200)
    world.settle()
    assert world.kinds() == [Kind.ACQUIRE]


@pytest.mark.parametrize("code", [Code.UNAVAILABLE, Code.OVERLOADED, Code.THROTTLED, Code.OUTCOME_UNKNOWN])
def test_repeated_acquire_starts_whole(world: World, peer: Peer, code: Code) -> None:
    lock = peer.lock("a", wait_ms=60_000, renew=False)
    refuse(world, code, retry_after_ms=100)
    lock.acquire()
    world.pass_time(3000)
    accept(world)
    while not lock.promise.done():
        world.pass_time(20)
    assert lock.hold.until_ms - world.now_ms > 9400
    world.check()


@pytest.mark.parametrize("wait_ms", [3100, 60_000])
def test_grant_keeps_its_deadline_if_the_top_up_fails(world: World, peer: Peer, other: Peer, wait_ms: int) -> None:
    sent_ms = world.now_ms
    lock = granted_after(3000, peer.lock("a", wait_ms=wait_ms, renew=False), other)
    peer.cut()
    world.pass_time(TOP_UP_MS_MAX + 20)
    assert (lock.promise.done(), lock.promise.error) == (True, None)
    assert 9800 < lock.hold.until_ms - sent_ms < 10_000


@pytest.mark.parametrize("ending", ["cancel", "close", "exit"])
def test_acquire_that_ends_during_the_top_up_leaves_no_grant(
    world: World, peer: Peer, other: Peer, ending: str
) -> None:
    lock = granted_after(3000, peer.lock("a", wait_ms=60_000, renew=False), other)
    assert not lock.promise.done()
    {"cancel": lock.give_up, "close": peer.core.release_all, "exit": peer.core.release_renewed}[ending]()
    world.pass_time(2 * TOP_UP_MS_MAX)
    assert (lock.believed, world.counts()["held"]) == (False, 0)


def test_grant_that_is_stolen_during_the_top_up_is_awaited_again(world: World, peer: Peer, other: Peer) -> None:
    lock = granted_after(3000, peer.lock("a", wait_ms=60_000, renew=False), other)
    world.deliver_down(other)
    thief = other.lock("a", steal=True)
    thief.acquire()
    world.flush()
    world.deliver_up(other)
    world.pass_time(2 * TOP_UP_MS_MAX)
    assert (thief.believed, lock.promise.done()) == (True, False)
    thief.release()
    world.settle()
    assert lock.believed
