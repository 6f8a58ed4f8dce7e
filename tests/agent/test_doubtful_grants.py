"""After a pause of its machine, the agent renews a waiter's lease before it passes the grant on."""

import pytest

from holdfast.errors import LockLost, Unavailable
from holdfast_common.protocol.errors import Code
from holdfast_common.protocol.frames import Kind
from holdfast_common.protocol.messages import Refusal
from tests.sdk.world import held

from .machine import A

TTL_MS = 60_000


def granted_in_doubt(machine, renews):
    """Return a process's connection. The agent has received the grant for its acquire, and awaits the renewal."""
    world, wire = machine.world, machine.process()
    other = world.peer()
    holder = held(other.lock(A))
    wire.acquire(ttl_ms=TTL_MS, wait_ms=TTL_MS, renews=renews)
    world.settle()
    for lease in machine.peer.core.group_of(A).leases.values():
        lease.distrust_deadline()
    holder.release()
    world.flush()
    world.deliver_up(other)
    world.deliver_down(other)
    world.deliver_down(machine.peer)
    assert wire.process.held
    assert not wire.got
    return wire


def is_free(machine):
    lock = machine.world.peer().lock(A)
    lock.acquire()
    machine.settle()
    return lock.believed


@pytest.mark.parametrize("renews", [False, True])
def test_grant_is_passed_on_after_its_renewal(machine, renews):
    wire = granted_in_doubt(machine, renews)
    machine.settle()
    assert machine.world.held(1, A, wire.answer().token)


@pytest.mark.parametrize("renews", [False, True])
def test_grant_is_released_if_its_renewal_fails_the_acquire(machine, renews):
    wire = granted_in_doubt(machine, renews)
    outage = Refusal(Code.UNAVAILABLE, "no leader")
    machine.world.refuse = lambda group, kinds: outage if Kind.KEEPALIVE in kinds else None
    machine.pass_time(6_000)
    with pytest.raises(Unavailable):
        wire.answer()
    machine.world.refuse = lambda group, kinds: None
    machine.pass_time(2_000)
    assert is_free(machine)


@pytest.mark.parametrize("renews", [False, True])
def test_grant_is_released_if_it_is_stolen_before_its_renewal(machine, renews):
    wire = granted_in_doubt(machine, renews)
    world, thief = machine.world, machine.world.peers[-1]
    stolen = thief.lock(A, wait_ms=TTL_MS, steal=True)
    stolen.acquire()
    world.flush()
    while thief.up:
        world.deliver_up(thief)
    machine.settle()
    with pytest.raises(LockLost):
        wire.answer()
    assert stolen.believed
