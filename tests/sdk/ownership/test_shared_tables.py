"""A call does not fail if another thread changes a table that it is reading."""

from __future__ import annotations

import asyncio
import itertools
from concurrent.futures import ThreadPoolExecutor
from operator import attrgetter

import pytest

import holdfast.sync
from tests.sdk.ownership.callers import Interleaving, in_thread
from tests.sdk.programs import output_at
from tests.sdk.service import KEY


@pytest.mark.parametrize("read", [repr, attrgetter("held")], ids=["repr", "held"])
def test_reentrant_lock_can_be_read_while_it_is_released(holdfast_sync_sim, read):
    lock = holdfast.sync.connect().lock("a", reentrant=True)
    modules = ("holdfast._client.ownership.nesting", "holdfast._util.index")
    for place in itertools.count():
        in_thread(lock.acquire)
        with Interleaving(lock.release, place, modules=modules, event="line") as interleaving:
            read(lock)
        if not interleaving.has_acted:
            break
    lock.release()
    assert place


def test_lock_can_be_printed_while_its_second_holder_releases(holdfast_sync_sim):
    lock = holdfast.sync.connect().lock("a", shared=True)
    with ThreadPoolExecutor(1) as pool:
        pool.submit(lock.acquire).result()
        for place in itertools.count():
            lock.acquire()
            with Interleaving(lock.release, place, event="return") as interleaving:
                assert "'a' held" in repr(lock)
            if not interleaving.has_acted:
                break
        lock.release()
        pool.submit(lock.release).result()
    assert place


async def test_timeout_is_raised_while_another_client_of_the_process_acquires(service):
    def work():
        with holdfast.sync.connect(service.url, KEY) as client, holdfast.sync.connect(service.url, KEY) as other:
            holders = [other.lock("a", shared=True).acquire() for _ in range(2)]
            interleaving = Interleaving(
                lambda: len(holders) < 400 and holders.append(other.lock("a", shared=True).acquire()),
                modules=("holdfast._client.ownership.holdings", "holdfast._util.tables"),
            )
            with pytest.raises(holdfast.LockTimeout), interleaving:
                client.lock("a", wait=0).acquire()

    await asyncio.to_thread(work)


async def test_exit_releases_locks_while_clients_are_being_created(service, client):
    program = """
import sys
import holdfast.sync

def connect_during_iteration(frame, event, _):
    if event == "return" and frame.f_code.co_qualname == "WeakSet.__iter__" and frame.f_back.f_code not in clients:
        clients[frame.f_back.f_code] = holdfast.sync.connect(lazy=True)

clients = {}
lock = holdfast.sync.connect().lock("a", ttl=600).acquire()
sys.setprofile(connect_during_iteration)
"""
    await output_at(service.url, program)
    assert not (await client.get("a")).held
