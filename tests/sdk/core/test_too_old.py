"""A client refuses to use a group below the serving level, and tells such a group from one without a leader."""

from __future__ import annotations

import pytest

from holdfast.core.call import Call, CoordinatingCall
from holdfast.core.claim import ClaimHold
from holdfast.errors import Unavailable, VersionMismatch
from holdfast_common.protocol.frames import Kind, Options, encode
from holdfast_common.protocol.levels import SERVING_LEVEL
from holdfast_common.protocol.messages import GroupRole, Msg
from tests.sdk.service import name_in
from tests.sdk.world import Promise, held

NAME = name_in(1)


def announce(peer, level):
    peer.core.message(Msg.ROLES, 0, 0, encode([GroupRole(1, 9, 1, True, level)]))


def start(peer, operation):
    if operation == "acquire":
        return peer.lock(NAME).acquire()
    if operation == "session":
        return peer.lock(NAME, session=peer.session()).acquire()
    promise = Promise()
    if operation == "claim":
        ClaimHold(peer.core, peer.core.group(1), "jobs/", 10_000, 0, Options()).acquire(promise, None)
    elif operation == "read":
        Call(peer.core, promise, Kind.GET, NAME)
    else:
        CoordinatingCall(peer.core, promise, Kind.WITHDRAW, NAME)
    return promise


@pytest.mark.parametrize("operation", ["acquire", "session", "claim", "read", "withdraw"])
@pytest.mark.parametrize("level", [1, SERVING_LEVEL - 1])
def test_group_below_the_serving_level_gets_no_operation_until_it_has_risen(world, operation, level):
    peer = world.peer()
    announce(peer, level)
    promise = start(peer, operation)
    world.pass_time(100)
    assert isinstance(promise.error, VersionMismatch)
    assert promise.error.definite
    assert f"at level {level}" in str(promise.error)
    assert "upgrading.md" in str(promise.error)
    assert not world.log
    announce(peer, SERVING_LEVEL)
    held(peer.lock(NAME))


def test_holder_in_a_group_below_the_serving_level_loses_its_lock_without_a_busy_loop(world):
    peer = world.peer()
    kept, released = held(peer.lock(NAME)), held(peer.lock(name_in(1, "released")))
    announce(peer, SERVING_LEVEL - 1)
    promise = released.release()
    for _ in range(600):
        world.pass_time(20)
        world.flush()
        assert not peer.flushing
    assert promise.done()
    assert not kept.believed


@pytest.mark.parametrize("operation", ["acquire", "claim", "withdraw"])
def test_write_in_a_group_without_a_leader_fails_definitely(world, operation):
    peer = world.peer()
    peer.core.group(1).level = 0
    promise = start(peer, operation)
    world.flush()
    world.step(peer.core.timeout_ms + 100)  # The router keeps a request until its deadline, so its refusal is late.
    assert isinstance(promise.error, Unavailable)
    assert promise.error.definite
