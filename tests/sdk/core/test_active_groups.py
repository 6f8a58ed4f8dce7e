"""A client's flushes and timers visit only the groups that have work."""

from __future__ import annotations

from tests.sdk.service import name_in
from tests.sdk.world import Peer, World, held


def test_group_is_active_only_while_it_has_a_request(world: World, peer: Peer) -> None:
    held(peer.lock(name_in(1, "a")))
    peer.lock(name_in(2, "b")).acquire()
    world.flush()
    assert list(peer.core.active_groups) == [2]
    world.settle()
    peer.core.flush()
    assert (peer.core.active_groups, peer.core.busy) == ({}, False)


def test_lock_in_inactive_group_is_renewed(world: World, peer: Peer) -> None:
    lock = held(peer.lock(name_in(1, "a")))
    peer.core.flush()
    assert not peer.core.active_groups
    world.pass_time(3 * lock.hold.ttl_ms)
    assert lock.believed
    world.check()
