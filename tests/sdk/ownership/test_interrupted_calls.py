"""A signal handler, a fork or another thread acts at each place of a call in turn."""

import contextlib
import itertools
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

import holdfast.sync
from tests.sdk.ownership.callers import Interleaving, in_thread
from tests.sdk.programs import output_at

LOCK_MODULES = ("holdfast._client.ownership", "holdfast._sync.lock", "holdfast._util.index")


def interleavings(action, modules=LOCK_MODULES, event="call"):
    """Yield an interleaving for each place, until one has not acted."""
    for place in itertools.count():
        yield (interleaving := Interleaving(action, place, modules=modules, event=event))
        if not interleaving.has_acted:
            assert place
            return


def call_under(interleaving, work):
    with interleaving:
        work()


def interrupt():
    raise TimeoutError


def test_interrupted_release_frees_a_lock_that_was_handed_over(holdfast_sync_sim):
    client = holdfast.sync.connect()
    for interleaving in interleavings(interrupt, "holdfast._client.ownership"):
        lock = client.lock("a").acquire().hand_over()
        with contextlib.suppress(TimeoutError):
            call_under(interleaving, lock.release)
        holdfast_sync_sim.advance()
        assert not lock.locked()


@pytest.mark.parametrize("levels", [1, 2])
def test_interrupted_release_of_a_reentrant_lock_ends_exactly_one_acquire(holdfast_sync_sim, levels):
    client = holdfast.sync.connect()
    for interleaving in interleavings(interrupt, ("holdfast._client.nesting", *LOCK_MODULES)):
        lock = client.lock("a", reentrant=True)
        for _ in range(levels):
            lock.acquire()
        with contextlib.suppress(TimeoutError):
            call_under(interleaving, lock.release)
        for _ in range(levels - 1):
            holdfast_sync_sim.advance()
            assert lock.owned()
            lock.release()
        holdfast_sync_sim.advance()
        assert not lock.locked()


def test_handler_that_releases_a_reentrant_lock_and_raises_spares_the_next_holder(holdfast_sync_sim):
    def pass_on_and_raise():
        lock.release()
        next_holder.submit(lock.acquire).result()
        raise TimeoutError

    lock = holdfast.sync.connect().lock("a", reentrant=True).acquire()
    with ThreadPoolExecutor(1) as next_holder:
        with pytest.raises(TimeoutError):
            call_under(Interleaving(pass_on_and_raise, 0, event="call"), lock.release)
        holdfast_sync_sim.advance()
        assert lock.locked()
        lock.release()


def test_handler_that_hands_a_reentrant_lock_over_and_raises_keeps_it(holdfast_sync_sim):
    def hand_over_and_raise():
        with contextlib.suppress(holdfast.NotHeld):
            handed.append(lock.hand_over())
        raise TimeoutError

    for interleaving in interleavings(hand_over_and_raise, "holdfast._client.nesting"):
        lock, handed = holdfast.sync.connect().lock("a", reentrant=True).acquire(), []
        with contextlib.suppress(TimeoutError):
            call_under(interleaving, lock.release)
        holdfast_sync_sim.advance()
        for each in handed:
            each.release()
        assert not lock.locked()


def test_reentrant_lock_can_be_used_again_after_an_interrupted_hand_over(holdfast_sync_sim):
    for interleaving in interleavings(interrupt, "holdfast._client.nesting"):
        lock = holdfast.sync.connect().lock("a", reentrant=True).acquire()
        with contextlib.suppress(TimeoutError):
            with interleaving:
                handed = lock.hand_over()
            handed.release()
        if lock.locked():
            holdfast_sync_sim.expire("a")
        for call in (lock.acquire, lock.release):
            with contextlib.suppress(holdfast.LockLost, holdfast.NotHeld):
                call()
        with lock:
            assert lock.owned()


def test_interrupted_late_release_spares_the_next_holder(holdfast_sync_sim):
    client = holdfast.sync.connect()
    for interleaving in interleavings(interrupt):
        lock = in_thread(client.lock("a").acquire)
        holdfast_sync_sim.expire("a")
        with lock:
            with contextlib.suppress(holdfast.LockLost, TimeoutError):
                in_thread(call_under, interleaving, lock.release)
            assert lock.owned()


def test_release_just_before_acquire_returns_is_not_taken_for_a_loss(holdfast_sync_sim):
    def release_if_held():
        if lock.held:
            in_thread(lock.release)

    lock = holdfast.sync.connect().lock("a")
    for interleaving in interleavings(release_if_held, "holdfast._sync.lock", "line"):
        in_thread(call_under, interleaving, lock.acquire)
        release_if_held()
        in_thread(lock.acquire)
        lock.release()
        assert not lock.locked()


def test_signal_handler_in_a_reentrant_lock_does_not_block_other_locks(holdfast_sync_sim):
    def wait_for_another_thread():
        thread = threading.Thread(target=lambda: other.acquire().release())
        thread.start()
        thread.join(30)
        assert not thread.is_alive()

    lock, other = (holdfast.sync.connect().lock(name, reentrant=True) for name in "ab")
    for interleaving in interleavings(wait_for_another_thread):
        with interleaving:
            assert not lock.held


def test_signal_handler_can_release_a_reentrant_lock_that_another_thread_is_releasing(holdfast_sync_sim):
    def release_in_both_threads():
        other.start()
        other.join(0.01)  # At some places, it waits for this thread.
        lock.release()

    def read_with_handler():
        lock.acquire().acquire().acquire()
        with interleaving:
            assert lock.held

    for interleaving in interleavings(release_in_both_threads):
        lock = holdfast.sync.connect().lock("a", reentrant=True)
        other, reader = (threading.Thread(target=work, daemon=True) for work in (lock.release, read_with_handler))
        reader.start()
        reader.join(30)
        assert not reader.is_alive()
        if interleaving.has_acted:
            other.join()
            lock.release()
            assert not lock.locked()


def test_signal_handler_of_a_failed_caller_can_release_while_another_thread_hands_over(holdfast_sync_sim):
    def release_during_hand_over():
        other.start()
        other.join(0.01)  # At some places, it waits for this thread.
        with contextlib.suppress(holdfast.NotHeld):
            lock.release()

    def read_with_handler():
        assert not lock.acquire(blocking=False)
        with interleaving:
            assert not lock.held

    def hand_over():
        handed.append(lock.hand_over())

    for interleaving in interleavings(release_during_hand_over):
        lock, handed = holdfast.sync.connect().lock("a", reentrant=True).acquire(), []
        other, reader = (threading.Thread(target=work, daemon=True) for work in (hand_over, read_with_handler))
        reader.start()
        reader.join(30)
        assert not reader.is_alive()
        if interleaving.has_acted:
            other.join()
            handed[0].release()


@pytest.mark.long
async def test_child_can_use_a_lock_whose_lost_event_another_thread_was_passing_on(service):
    program = """
import os, signal, sys, threading, warnings
import holdfast.sync

def fork():
    if not (pid := os.fork()):
        signal.alarm(30)
        os._exit(lock.held)
    codes.add(os.waitpid(pid, 0)[1])

def trace(frame, event, _):
    if frame.f_globals["__name__"].endswith("_sync.loss_event"):
        (thread := threading.Thread(target=fork)).start()
        thread.join()
        return trace

warnings.simplefilter("ignore", DeprecationWarning)
lock, codes = holdfast.sync.connect().lock("a"), set()
lost = lock.lost
sys.settrace(trace)
for _ in range(2):
    lock.acquire().release()
sys.settrace(None)
print(codes)
"""
    assert await output_at(service.url, program) == "{0}"


def test_generator_finds_its_block_although_a_signal_handler_ran_another_as_it_entered(holdfast_sync_sim):
    def dependency():
        with claims as claim:
            yield claim

    def handler():
        with client.lock("other"):
            pass

    client = holdfast.sync.connect()
    claims, generator = client.claim_any(["a", "b"]), dependency()
    other = in_thread(claims.acquire)
    with Interleaving(handler, 0, modules="holdfast._sync.lock", event="call"):
        own = next(generator)
    in_thread(next, generator, None)
    assert (own.held, other.held) == (False, True)
    other.release()
