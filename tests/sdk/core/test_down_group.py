"""Tests how a client retries while one group is down."""

from __future__ import annotations

from holdfast.core.base_hold import State
from holdfast.core.call import Call
from holdfast.core.lease import BACKGROUND_PAUSE_MS_MAX
from holdfast_common.protocol.errors import Code
from holdfast_common.protocol.frames import Kind
from holdfast_common.protocol.messages import Refusal
from tests.sdk.service import name_in
from tests.sdk.world import Promise, World, held

DOWN = Refusal(Code.UNAVAILABLE, "the group does not respond")
A, B = name_in(1, "a"), name_in(2, "b")


def test_release_of_lost_lock_backs_off_and_resumes_when_leader_is_announced():
    world = World()
    peer = world.peer(timeout_ms=100).register()
    lock = held(peer.lock(A, ttl_ms=1000))
    world.refuse = lambda group, kinds: DOWN
    world.pass_time(1100)
    assert lock.state() == State.LOST
    lock.release()
    world.pass_time(2 * BACKGROUND_PAUSE_MS_MAX)
    sent_ms = []
    world.refuse = lambda group, kinds: sent_ms.append(world.now_ms) or DOWN
    while not sent_ms or world.now_ms < sent_ms[0] + BACKGROUND_PAUSE_MS_MAX / 2:
        world.pass_time(100)
    assert sent_ms[-1] - sent_ms[0] <= 100, "only the copies of one attempt were sent"
    world.refuse = lambda group, kinds: None
    world.elect(1)
    world.settle()
    world.pass_time(20)
    assert world.log.count((1, Kind.RELEASE, A)) == 1
    world.pass_time(BACKGROUND_PAUSE_MS_MAX)
    assert world.log.count((1, Kind.RELEASE, A)) == 1


def test_retries_to_down_group_do_not_delay_retry_to_another_group(world, peer):
    world.refuse = lambda group, kinds: DOWN
    for _ in range(200):
        Call(peer.core, Promise(), int(Kind.GET), A)
        world.settle()
    lock = peer.lock(B)
    lock.acquire()
    world.settle()
    world.refuse = lambda group, kinds: DOWN if group == 1 else None
    world.pass_time(100)
    assert lock.state() == State.HELD
