"""The end of a ``with`` statement does not touch the grant of the next thread on the same lock object."""

from __future__ import annotations

import contextlib
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

import holdfast.sync
from tests.sdk.ownership.callers import LOCKS


@contextlib.contextmanager
def on_return(lock, method, action):
    """Call ``action`` when a method of the lock ends. Keep the lock's frames alive, as a traceback does."""
    frames, earlier_profile = [], sys.getprofile()

    def profile(frame, event, _):
        if event == "return" and frame.f_globals.get("__name__") == type(lock).__module__:
            frames.append(frame)
            if frame.f_code.co_name == method:
                action()

    sys.setprofile(profile)
    try:
        yield
    finally:
        sys.setprofile(earlier_profile)


@pytest.mark.parametrize("kind", LOCKS)
def test_block_that_timed_out_does_not_release_next_threads_lock(holdfast_sync_sim, kind):
    def let_next_thread_in():
        rival.release()
        pool.submit(lock.__enter__).result()

    with holdfast.sync.connect() as client, ThreadPoolExecutor(1) as pool:
        lock, rival = LOCKS[kind](client), LOCKS[kind](holdfast.sync.connect()).acquire()
        with pytest.raises(holdfast.LockTimeout), on_return(lock, "__enter__", let_next_thread_in), lock:
            pass
        assert client.get("a").held
        assert pool.submit(lock.owned).result()


@pytest.mark.parametrize("kind", LOCKS)
def test_block_that_ended_normally_does_not_release_next_threads_lock(holdfast_sync_sim, kind):
    with holdfast.sync.connect() as client, ThreadPoolExecutor(1) as pool:
        lock = LOCKS[kind](client)
        with on_return(lock, "__exit__", lambda: pool.submit(lock.acquire).result()), lock:
            pass
        assert client.get("a").held
        assert pool.submit(lock.owned).result()
