"""Tests for a session that is ended by another client, expires or is closed while it has locks in several groups."""

import pytest

from holdfast.core.base_hold import State
from holdfast.core.call import Call
from holdfast.errors import SessionLost
from holdfast_common.protocol.errors import Code
from holdfast_common.protocol.frames import Kind, Options, Reason
from holdfast_common.protocol.messages import Refusal
from tests.sdk.service import name_in
from tests.sdk.world import Promise, held

TTL_MS = 300_000
NAMES = sorted(name_in(group, prefix) for group in (1, 2) for prefix in "ab")


@pytest.fixture
def session(peer):
    return peer.session(TTL_MS)


@pytest.fixture
def locks(peer, session):
    return [held(peer.lock(name, session=session)) for name in NAMES]


def end_elsewhere(other, session, groups=(1, 2), **options):
    for group in groups:
        Call(
            other.core, Promise(), Kind.END, "", 0, Options(session=session.core.id, **options), other.core.group(group)
        )
        other.world.settle()


def losses(session):
    return [(reason, sorted(names)) for reason, names in session.losses]


def end(world, session):
    promise = Promise()
    session.core.end(promise)
    world.settle()
    assert promise.done()
    assert promise.error is None


@pytest.mark.parametrize("groups", [(1, 2), (2,)])
def test_ended_session_reports_all_locks_and_keeps_them_until_its_own_end(world, other, session, locks, groups):
    end_elsewhere(other, session, groups)
    assert losses(session) == [(Reason.SESSION_ENDED, NAMES)]
    assert [lock.losses for lock in locks] == [[Reason.SESSION_ENDED]] * len(NAMES)
    world.pass_time(2000)
    assert world.counts()["held"] == len(NAMES), "the program may still be cleaning up"
    end(world, session)
    assert (world.counts()["held"], world.counts()["sessions"]) == (0, 0)


def test_end_releases_a_reentrant_lock_of_an_ended_session(world, peer, other, session):
    for _ in range(2):
        held(peer.lock(NAMES[0], session=session, reentrant=True))
    end_elsewhere(other, session)
    end(world, session)
    assert losses(session) == [(Reason.SESSION_ENDED, NAMES[:1])]
    assert world.counts()["held"] == 0


def test_loss_names_the_locks_that_a_query_has_found_lost(world, peer, other, session, locks):
    peer.cut()
    end_elsewhere(other, session)
    peer.connect()
    world.pass_time(30_000, grain_ms=500)
    assert losses(session) == [(Reason.SESSION_ENDED, NAMES)]
    end(world, session)
    assert world.counts()["held"] == 0


def test_end_leaves_the_locks_of_later_holders_alone(world, peer, other, session, locks):
    end_elsewhere(other, session, now=True)
    successors = [held(peer.lock(name)) for name in NAMES]
    end(world, session)
    world.pass_time(1000)
    assert all(lock.believed for lock in successors)
    world.check()


def test_acquire_fails_in_a_group_that_has_not_heard_of_the_end(world, peer, other, session):
    held(peer.lock(name_in(1), session=session))
    holder = held(other.lock(name_in(2)))
    waiting = peer.lock(name_in(2), wait_ms=60_000, session=session).acquire()
    world.settle()
    end_elsewhere(other, session, (1,))
    assert isinstance(waiting.error, SessionLost)
    holder.release()
    end(world, session)
    assert world.counts()["held"] == 0


def test_expiry_in_one_group_keeps_the_locks_of_the_other_and_does_not_delay_the_end(world, peer):
    session = peer.session(3000)
    lost, kept = (held(peer.lock(name_in(group), session=session)) for group in (1, 2))
    world.refuse = lambda group, kinds: Refusal(Code.UNAVAILABLE, "no leader") if group == 1 else None
    world.pass_time(6000)
    assert (lost.state(), kept.state()) == (State.LOST, State.HELD)
    assert losses(session) == [(Reason.EXPIRED, [name_in(1)])]
    end(world, session)


def test_close_reports_and_releases_the_locks_of_all_groups_together(world, peer, session, locks):
    peer.core.release_all()
    world.settle()
    assert losses(session) == [(Reason.RELEASED, NAMES)]
    assert world.counts()["held"] == 0
