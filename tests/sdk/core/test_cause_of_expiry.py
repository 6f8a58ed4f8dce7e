"""A loss by expiry names its cause, but only if the client can tell it."""

from __future__ import annotations

import pytest

from holdfast.core.expiry import NO_ANSWER, NOT_RENEWED, STALL_MS_MIN, stalled_text
from holdfast_common.protocol.errors import Code
from holdfast_common.protocol.limits import CLIENT_IDLE_MS
from holdfast_common.protocol.messages import Refusal
from tests.sdk.world import Lock, World, held

STALLED = stalled_text("this process")


@pytest.fixture(params=["plain", "in a session"])
def lock(request: pytest.FixtureRequest) -> Lock:
    peer = World().peer()
    return held(peer.lock("a", session=None if request.param == "plain" else peer.session()))


def run_unanswered(world: World, ms: int) -> None:
    for _ in range(ms // 20):
        world.step(20)


@pytest.mark.parametrize("stall_ms", [11_000, 2 * CLIENT_IDLE_MS])
@pytest.mark.parametrize("first", ["timer", "notice", "check"])
def test_stall_is_named_however_the_client_finds_the_loss(lock: Lock, first: str, stall_ms: int) -> None:
    world = lock.peer.world
    world.now_ms += stall_ms
    if first == "timer":
        world.step(0)
    elif first == "notice":
        world.run(lock.hold.group.number)
        world.settle()
    else:
        lock.hold.check_expiry()
    assert lock.hold.reason_text == STALLED


def test_stall_with_a_keepalive_in_flight_does_not_blame_the_service(lock: Lock) -> None:
    world = lock.peer.world
    while not lock.peer.up:
        world.step(20)
    world.step(20_000)
    assert lock.hold.reason_text == STALLED


def test_stall_names_the_actor(lock: Lock) -> None:
    lock.peer.core.actor = "the agent"
    lock.peer.world.step(11_000)
    assert lock.hold.reason_text == f"{NOT_RENEWED}, because the agent was paused or its event loop was blocked"


@pytest.mark.parametrize("is_connected", [True, False])
def test_outage_is_named(lock: Lock, is_connected: bool) -> None:
    if not is_connected:
        lock.peer.cut()
    run_unanswered(lock.peer.world, 11_000)
    assert lock.hold.reason_text == NO_ANSWER


@pytest.mark.parametrize(("late_ms", "text"), [(STALL_MS_MIN, NO_ANSWER), (STALL_MS_MIN + 1, NOT_RENEWED)])
def test_outage_followed_by_a_stall_gets_no_cause(lock: Lock, late_ms: float, text: str) -> None:
    world = lock.peer.world
    run_unanswered(world, 8000)
    world.step(lock.peer.due_ms + late_ms - world.now_ms)
    run_unanswered(world, 3000)
    assert lock.hold.reason_text == text


def test_throttled_renewal_gets_no_cause(lock: Lock) -> None:
    world = lock.peer.world
    world.refuse = lambda group, kinds: Refusal(Code.THROTTLED, "too fast", 20_000)
    world.pass_time(11_000)
    assert lock.hold.reason_text == NOT_RENEWED


def test_late_grant_is_not_taken_for_a_stall() -> None:
    world = World()
    lock = world.peer().lock("a", ttl_ms=1000)
    lock.acquire()
    world.flush()
    run_unanswered(world, 980)
    world.settle()
    run_unanswered(world, 100)
    assert lock.hold.reason_text == NOT_RENEWED


def test_lock_that_is_not_renewed_gets_no_cause() -> None:
    world = World()
    lock = held(world.peer().lock("a", renew=False))
    world.step(11_000)
    assert (len(lock.losses), lock.hold.reason_text) == (1, "")
