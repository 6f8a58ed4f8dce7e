"""A lock that another client has renewed by its LockID ends only when a program releases it."""

import contextlib

import pytest

import holdfast.sync
from holdfast import LockLost

TTL_S, RENEWAL_S = 10, 600


@pytest.fixture
def first(holdfast_sync_sim):
    return holdfast.sync.connect()


@pytest.fixture
def worker(holdfast_sync_sim):
    return holdfast.sync.connect()


def renewed(lock, worker):
    worker.renew(lock.acquire().id, RENEWAL_S)
    return lock, lock.id


def enter(lock):
    with contextlib.suppress(LockLost, holdfast.LockTimeout), lock:
        pytest.fail("the block ran beside the worker")


@pytest.mark.parametrize("reuse", [enter, lambda lock: lock.acquire(blocking=False)])
@pytest.mark.parametrize("loss", ["expiry", "break", "outage", "max_duration"])
def test_reuse_of_the_object_after_a_loss_keeps_the_renewal(holdfast_sync_sim, first, worker, loss, reuse):
    options = {"outage": {}, "max_duration": {"max_duration": 2}}.get(loss, {"renew": False})
    lock, lock_id = renewed(first.lock("a", ttl=TTL_S, wait=0, **options), worker)
    if loss == "break":
        worker.force_release("a")
    elif loss == "outage":
        holdfast_sync_sim.cut_off(first)
    holdfast_sync_sim.advance(2 * TTL_S)
    holdfast_sync_sim.heal()
    holdfast_sync_sim.advance(TTL_S)
    assert not reuse(lock)
    first.close()
    assert worker.check(lock_id)


def test_max_duration_leaves_a_lock_that_may_be_renewed_by_its_token(holdfast_sync_sim, first, worker):
    lock = first.lock("a", ttl=TTL_S, renew=False, max_duration=2).acquire()
    token = lock.token
    holdfast_sync_sim.advance(TTL_S / 2)
    assert not lock.held
    assert worker.check("a", token)


def test_release_by_id_after_the_first_deadline_frees_the_lock_at_once(holdfast_sync_sim, first, worker):
    _, lock_id = renewed(first.lock("a", ttl=TTL_S, renew=False), worker)
    holdfast_sync_sim.advance(2 * TTL_S)
    with holdfast_sync_sim.skipping():
        holdfast.sync.connect().release(lock_id)
    assert not worker.get("a").held


@pytest.mark.parametrize("in_block", [False, True])
def test_first_client_can_release_after_its_own_deadline(holdfast_sync_sim, first, worker, in_block):
    lock = first.lock("a", ttl=TTL_S, renew=False)
    with pytest.raises(LockLost), contextlib.ExitStack() as stack:
        if in_block:
            stack.enter_context(lock)
        else:
            stack.callback(lock.acquire().release)
        worker.renew(lock.id, RENEWAL_S)
        holdfast_sync_sim.advance(2 * TTL_S)
    holdfast_sync_sim.advance()
    assert not worker.get("a").held
