"""A lazy release shares a batch with the next write to its group, and waits for that write for a limited time."""

from __future__ import annotations

import pytest

from holdfast.core.base_hold import State
from holdfast.core.delegated import DelegatedHold
from holdfast.errors import ClientClosed, LockTimeout, Unavailable
from holdfast_common.protocol.errors import Code
from holdfast_common.protocol.frames import Kind, Mode
from holdfast_common.protocol.messages import Refusal
from tests.sdk.core.refusals import accept, refuse
from tests.sdk.service import name_in
from tests.sdk.world import Lock, Peer, World, held

A, B, ELSEWHERE = name_in(1, "a"), name_in(1, "b"), name_in(2, "c")


def released(lock: Lock, within_ms: float = 5.0) -> Lock:
    held(lock).hold.release_lazily(within_ms)
    assert sent(lock.peer) == []
    return lock


def sent(peer: Peer) -> list[list[tuple[int, str]]]:
    peer.world.flush()
    return [list(zip(batch.kinds, batch.names, strict=True)) for batch in peer.sent]


@pytest.mark.parametrize("name", [A, B])
@pytest.mark.parametrize("in_session", [False, True])
def test_release_precedes_the_next_acquire_in_one_batch(world: World, peer: Peer, name: str, in_session: bool) -> None:
    session = peer.session() if in_session else None
    released(peer.lock(A, session=session))
    lock = peer.lock(name, session=session)
    lock.acquire()
    assert sent(peer) == [[(Kind.RELEASE, A), (Kind.ACQUIRE, name)]]
    world.settle()
    assert (lock.state(), peer.core.deferred_channels, peer.core.can_save) == (State.HELD, {}, True)
    world.check()


def test_hold_is_idle_at_once_and_can_be_acquired_again(world: World, peer: Peer) -> None:
    lock = released(peer.lock(A))
    token = lock.hold.token
    assert (lock.state(), lock.believed) == (State.IDLE, False)
    assert held(lock).hold.token > token
    world.pass_time(100)
    world.check()


def test_later_release_and_write_to_another_group_do_not_move_the_limit(world: World, peer: Peer) -> None:
    second = held(peer.lock(B))
    released(peer.lock(A))
    world.step(4)
    second.hold.release_lazily(5.0)
    held(peer.lock(ELSEWHERE))
    assert sent(peer) == []
    world.step(1)
    assert sent(peer) == [[(Kind.RELEASE, A), (Kind.RELEASE, B)]]


def test_limit_holds_when_another_timer_fires_first(world: World, peer: Peer) -> None:
    released(peer.lock(A))
    peer.core.after(1.0, lambda: None)
    world.step(1)
    world.step(4)
    assert sent(peer) == [[(Kind.RELEASE, A)]]


@pytest.mark.parametrize("ending", ["release_all", "release_renewed", "send_deferred"])
def test_release_is_sent_at_once_when_the_client_ends(world: World, peer: Peer, ending: str) -> None:
    released(peer.lock(A))
    assert (peer.core.needs_exit_cleanup, peer.core.can_save) == (True, False)
    getattr(peer.core, ending)()
    assert sent(peer) == [[(Kind.RELEASE, A)]]
    world.settle()
    assert (peer.core.needs_exit_cleanup, peer.core.can_save) == (False, True)


def test_recall_ends_the_wait(world: World, peer: Peer, other: Peer) -> None:
    lock = peer.lock(A)
    lock.hold = DelegatedHold(peer.core, A, 10_000, 0, None, True, 1)
    released(lock, 50.0)
    held(other.lock(A))


def test_steal_ends_the_wait(world: World, peer: Peer, other: Peer) -> None:
    released(peer.lock(A))
    held(other.lock(A, wait_ms=1000, steal=True))


def test_lost_lock_is_released_without_delay(world: World, peer: Peer, other: Peer) -> None:
    lock = held(peer.lock(A))
    thief = other.lock(A, wait_ms=1000, steal=True)
    thief.acquire()
    world.settle()
    assert lock.state() == State.LOST
    lock.hold.release_lazily(5.0)
    world.settle()
    assert thief.state() == State.HELD


def test_release_survives_a_lost_connection(world: World, peer: Peer, other: Peer) -> None:
    released(peer.lock(A))
    peer.cut()
    world.pass_time(100)
    peer.connect()
    world.settle()
    held(other.lock(A))


def rejected_release(world: World, lock: Lock) -> None:
    """Let the wait of a lazy release end, and reject the release once."""
    released(lock)
    refusals = [Refusal(Code.OVERLOADED, "not now", 200)]
    world.refuse = lambda group, kinds: refusals.pop() if refusals else None
    world.pass_time(5)
    assert not refusals


@pytest.mark.parametrize("options", [{}, {"mode": Mode.PERMITS, "permits": 1, "capacity": 1}])
@pytest.mark.parametrize("in_session", [False, True])
def test_acquire_does_not_overtake_a_rejected_release(
    world: World, peer: Peer, in_session: bool, options: dict
) -> None:
    lock = peer.lock(A, session=peer.session() if in_session else None, **options)
    rejected_release(world, lock)
    promise = lock.acquire()
    world.pass_time(1000)
    assert (promise.error, lock.state()) == (None, State.HELD)
    world.check()


@pytest.mark.parametrize(("wait_ms", "error"), [(0, Unavailable), (1000, LockTimeout)])
@pytest.mark.parametrize("in_session", [False, True])
def test_time_behind_a_release_counts_towards_the_deadline_of_an_acquire(
    world: World, peer: Peer, in_session: bool, wait_ms: int, error: type[Exception]
) -> None:
    lock = released(peer.lock(A, 60_000, wait_ms, session=peer.session(60_000) if in_session else None))
    refuse(world, Code.UNAVAILABLE)
    world.pass_time(2000)
    promise = lock.acquire()
    world.pass_time(wait_ms + peer.core.timeout_ms - 100)
    assert not promise.done()
    world.pass_time(120)
    assert isinstance(promise.error, error)
    accept(world)
    world.pass_time(2000)
    assert world.counts()["held"] == 0


def test_deadline_of_a_cancelled_acquire_does_not_end_the_next_one(world: World, peer: Peer) -> None:
    lock = released(peer.lock(A, 60_000))
    refuse(world, Code.UNAVAILABLE)
    world.pass_time(20)
    lock.acquire()
    world.pass_time(4000)
    lock.give_up()
    promise = lock.acquire()
    world.pass_time(2000)
    accept(world)
    world.pass_time(2000)
    assert (promise.error, lock.state()) == (None, State.HELD)


def test_acquire_that_is_cancelled_behind_a_release_is_never_sent(world: World, peer: Peer, other: Peer) -> None:
    lock = peer.lock(A)
    rejected_release(world, lock)
    lock.acquire()
    lock.give_up()
    world.pass_time(1000)
    held(other.lock(A))


def test_acquire_behind_a_release_fails_when_the_client_closes(world: World, peer: Peer) -> None:
    lock = peer.lock(A)
    rejected_release(world, lock)
    promise = lock.acquire()
    peer.core.close()
    assert isinstance(promise.error, ClientClosed)
