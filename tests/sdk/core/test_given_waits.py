"""A wait that the caller has given covers outages and overload."""

from __future__ import annotations

from math import inf

import pytest

from holdfast.core.base_hold import State
from holdfast.core.call import Call
from holdfast.core.delegated import DelegatedHold
from holdfast.errors import ClientClosed, LockTimeout, OutcomeUnknown, Throttled, Unavailable
from holdfast_common.protocol.errors import Code
from holdfast_common.protocol.frames import Kind, Mode, Reason, Status
from holdfast_common.protocol.limits import CLIENT_IDLE_MS, WAIT_MS_MAX
from holdfast_common.protocol.messages import Refusal
from tests.sdk.core.refusals import accept, refuse
from tests.sdk.service import name_in
from tests.sdk.world import Promise, held

A, B = name_in(1, "a"), name_in(2, "b")
TTL_MS = 10_000
OUTAGES = ("no router", "response lost", "no leader", "no majority")
KINDS = {
    "exclusive": {},
    "shared": {"mode": int(Mode.SHARED)},
    "permits": {"mode": int(Mode.PERMITS), "permits": 1, "capacity": 1},
    "steal": {"steal": True},
    "not renewed": {"renew": False},
}


def wait(world, ms):
    world.pass_time(ms, grain_ms=max(ms / 300, 100))


def begin(outage, world, peer):
    """Start an outage that hits the requests which the client has just issued."""
    if outage == "response lost":
        world.flush()
        while peer.up:
            world.deliver_up(peer)
    if outage in ("no router", "response lost"):
        peer.cut()
    else:
        refuse(world, Code.UNAVAILABLE if outage == "no leader" else Code.OUTCOME_UNKNOWN, outage)


def end(world, peer):
    accept(world)
    peer.connect()
    wait(world, 1500)


def assert_only_grant(world, lock):
    assert (lock.promise.done(), lock.promise.error) == (True, None)
    assert lock.hold.until_ms > world.now_ms + TTL_MS / 4
    world.check()
    assert (world.counts()["held"], world.counts()["waiters"]) == (1, 0)
    lock.release()
    world.settle()
    assert world.counts()["held"] == 0


@pytest.mark.parametrize("outage", OUTAGES)
@pytest.mark.parametrize("outage_ms", [6000, 9500, 25_000, CLIENT_IDLE_MS + 60_000])
@pytest.mark.parametrize("holder", ["plain", "agent", "new session", "open session"])
def test_acquire_outlasts_an_outage_and_has_one_grant(world, peer, holder, outage_ms, outage):
    session = peer.session(TTL_MS) if "session" in holder else None
    if holder == "open session":
        held(peer.lock(A, session=session)).release()
        world.settle()
    lock = peer.lock(A, TTL_MS, 3_600_000, session=session)
    if holder == "agent":
        lock.hold = DelegatedHold(peer.core, A, TTL_MS, 3_600_000, None, True, 16)
    promise = lock.acquire()
    begin(outage, world, peer)
    wait(world, outage_ms)
    assert not promise.done()
    end(world, peer)
    assert_only_grant(world, lock)
    assert session is None or session.losses == []


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("outage_ms", [6000, 25_000])
def test_every_kind_of_lock_outlasts_an_outage(world, peer, kind, outage_ms):
    lock = peer.lock(A, TTL_MS, 60_000, **KINDS[kind])
    lock.acquire()
    begin("response lost", world, peer)
    wait(world, outage_ms)
    end(world, peer)
    assert_only_grant(world, lock)


def test_request_that_may_have_been_applied_is_resent_unchanged(world, peer):
    lock = peer.lock(A, 60_000, 60_000)
    lock.acquire()
    begin("response lost", world, peer)
    wait(world, 20_000)
    end(world, peer)
    assert lock.believed
    assert world.kinds().count(Kind.ACQUIRE) == 2
    assert world.copies[0] == world.copies[1]


@pytest.mark.parametrize("in_session", [False, True])
def test_queued_waiter_outlasts_an_outage_that_is_longer_than_its_lease(world, peer, other, in_session):
    first = held(other.lock(A, 60_000))
    lock = peer.lock(A, TTL_MS, 60_000, session=peer.session(TTL_MS) if in_session else None)
    lock.acquire()
    world.settle()
    peer.cut()
    wait(world, 25_000)
    end(world, peer)
    assert lock.state() == State.WAITING
    first.release()
    world.settle()
    assert_only_grant(world, lock)


def test_session_that_loses_a_lock_in_the_outage_ends_its_waits(world, peer):
    session = peer.session(TTL_MS)
    kept = held(peer.lock(name_in(1, "kept"), session=session))
    promise = peer.lock(A, wait_ms=60_000, session=session).acquire()
    peer.cut()
    wait(world, 11_000)
    assert kept.losses == [promise.error.reason] == [Reason.EXPIRED]


@pytest.mark.parametrize("outage", OUTAGES)
@pytest.mark.parametrize("in_session", [False, True])
def test_wait_that_ends_in_an_outage_names_it_and_leaves_nothing_behind(world, peer, in_session, outage):
    promise = peer.lock(A, 60_000, 12_000, session=peer.session(60_000) if in_session else None).acquire()
    begin(outage, world, peer)
    wait(world, 11_800)
    assert not promise.done()
    wait(world, 400)
    assert isinstance(promise.error, Unavailable)
    assert str(promise.error).endswith(f"within 12 s: {outage if peer.core.connected else 'the connection was cut'}")
    end(world, peer)
    assert (world.counts()["held"], world.counts()["waiters"]) == (0, 0)


@pytest.mark.parametrize("cause", [LockTimeout, Throttled])
def test_wait_that_outlasts_an_outage_ends_with_the_later_cause(world, peer, other, cause):
    held(other.lock(A, 60_000))
    promise = peer.lock(A, 60_000, 20_000).acquire()
    begin("no leader", world, peer)
    wait(world, 8000)
    if cause is Throttled:
        refuse(world, Code.THROTTLED, "too fast", 1000)
    else:
        accept(world)
    wait(world, 17_000)
    assert isinstance(promise.error, cause)


@pytest.mark.parametrize("outage", ["no leader", "no majority"])
@pytest.mark.parametrize("wait_ms", [0, 1000, WAIT_MS_MAX])
def test_outage_is_reported_after_the_timeout_without_a_longer_given_wait(world, peer, wait_ms, outage):
    promise = peer.lock(A, wait_ms=wait_ms).acquire()
    begin(outage, world, peer)
    wait(world, 4800)
    assert not promise.done()
    wait(world, 400)
    assert isinstance(promise.error, Unavailable)


@pytest.mark.parametrize("wait_ms", [60_000, WAIT_MS_MAX])
@pytest.mark.parametrize("in_session", [False, True])
@pytest.mark.parametrize("delay_ms", [2000, 7500])
def test_waiting_caller_outlasts_an_overload_and_obeys_its_retry_delay(world, peer, delay_ms, in_session, wait_ms):
    times = []
    world.refuse = lambda group, kinds: times.append(world.now_ms) or Refusal(Code.OVERLOADED, "busy", delay_ms)
    lock = peer.lock(A, TTL_MS, wait_ms, session=peer.session(TTL_MS) if in_session else None)
    lock.acquire()
    wait(world, 30_000)
    assert min(times[index + 1] - times[index] for index in range(len(times) - 1)) >= delay_ms
    wait(world, 100)
    accept(world)
    wait(world, 8000)
    assert_only_grant(world, lock)


@pytest.mark.parametrize("outage", ["no leader", "no majority"])
def test_wait_without_a_limit_ends_when_an_overload_turns_into_an_outage(world, peer, outage):
    refuse(world, Code.OVERLOADED, "busy", 1000)
    promise = peer.lock(A, wait_ms=WAIT_MS_MAX).acquire()
    wait(world, 12_000)
    begin(outage, world, peer)
    wait(world, 12_000)
    assert isinstance(promise.error, Unavailable)


@pytest.mark.parametrize("code", [Code.OVERLOADED, Code.UNAVAILABLE, Code.OUTCOME_UNKNOWN])
def test_client_of_a_router_fails_after_its_timeout(world, peer, code):
    peer.core.waits_out_outages = peer.core.waits_out_overload = False
    refuse(world, code)
    promise = peer.lock(A, wait_ms=60_000).acquire()
    wait(world, 5200)
    assert isinstance(promise.error, Unavailable)


def test_release_keeps_its_timeout_while_an_acquire_waits(world, peer):
    lock = held(peer.lock(name_in(1, "kept"), 60_000, 60_000))
    acquiring = peer.lock(A, wait_ms=60_000).acquire()
    releasing = lock.release()
    begin("no majority", world, peer)
    wait(world, 5200)
    assert isinstance(releasing.error, OutcomeUnknown)
    assert not acquiring.done()


@pytest.mark.parametrize("outage", OUTAGES)
@pytest.mark.parametrize("in_session", [False, True])
def test_close_ends_a_wait_in_an_outage(world, peer, in_session, outage):
    promise = peer.lock(A, wait_ms=60_000, session=peer.session() if in_session else None).acquire()
    begin(outage, world, peer)
    wait(world, 8000)
    peer.core.close()
    assert isinstance(promise.error, ClientClosed)


@pytest.mark.parametrize("outage", OUTAGES)
@pytest.mark.parametrize("kind", [Kind.GET, Kind.MARK])
def test_step_of_a_waiting_call_outlasts_an_outage(world, peer, kind, outage):
    promise = Promise()
    Call(peer.core, promise, int(kind), B, ttl_ms=60_000, wait_end_ms=world.now_ms + 60_000)
    begin(outage, world, peer)
    wait(world, 20_000)
    end(world, peer)
    assert promise.result[0] in (Status.OK, Status.NOT_HELD)


def test_step_of_a_call_without_a_time_limit_fails_in_an_outage(world, peer):
    promise = Promise()
    Call(peer.core, promise, int(Kind.GET), B, wait_end_ms=inf)
    peer.cut()
    wait(world, 5200)
    assert isinstance(promise.error, Unavailable)


def test_acquire_is_sent_once_if_its_session_opens_during_the_retry_delay(world, peer):
    peer.register()
    promise = (lock := peer.lock(A, wait_ms=60_000, session=peer.session(60_000), reentrant=True)).acquire()
    world.flush()
    while lock.hold.attempt < 2:
        world.step(5)
    world.step(5001)  # The second attempt has also waited for the session in vain.
    while peer.up:
        world.deliver_up(peer)
    while peer.down:
        world.deliver_down(peer)
    world.step(20)
    world.settle()
    assert (promise.done(), world.kinds().count(Kind.ACQUIRE)) == (True, 1)
    assert_only_grant(world, lock)


def pass_time_on_slow_link(world, peer, ms, round_trip_ms):
    responses = []
    for _ in range(ms // 10):
        world.flush()
        while peer.up:
            world.deliver_up(peer)
        while peer.down:
            responses.append((world.now_ms + round_trip_ms, peer.down.popleft()))
        world.step(10)
        while responses and responses[0][0] <= world.now_ms:
            peer.core.message(*responses.pop(0)[1])


def test_session_gets_its_lock_on_a_link_that_is_only_slow(world, peer):
    lock = peer.register().lock(A, wait_ms=60_000, session=peer.session(3000))
    lock.acquire()
    pass_time_on_slow_link(world, peer, 10_000, round_trip_ms=1200)
    assert lock.believed


def test_wait_names_a_ttl_that_is_shorter_than_the_round_trip(world, peer):
    promise = peer.register().lock(A, 200, 3000).acquire()
    pass_time_on_slow_link(world, peer, 9000, round_trip_ms=400)
    assert "the lease expired before the grant arrived" in str(promise.error)


def test_acquire_whose_result_is_no_longer_stored_is_not_repeated(world, peer):
    writes = peer.register().core.group_of(A).writes
    first_seq = writes.next_seq
    writes.next_seq += 1000  # as a copy of the process does that has kept the client number
    held(peer.lock(name_in(1, "kept")))
    writes.next_seq = first_seq
    promise = peer.lock(A, wait_ms=60_000).acquire()
    world.settle()
    assert isinstance(promise.error, OutcomeUnknown)
