"""Copies and pickles of clients and their objects, in a simulation. See also ``tests/agent/test_pickles.py``."""

from __future__ import annotations

import asyncio
import copy
import pickle
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

import holdfast
import holdfast.sync
from holdfast._client.pickling import CLIENTS_MAX
from holdfast.otel import Telemetry
from holdfast.testing import Simulation, SyncSimulation


def sent(value):
    return pickle.loads(pickle.dumps(value))


@pytest.fixture
def client():
    with SyncSimulation():
        yield holdfast.sync.connect()


def check_copies(client) -> None:
    session = client.session()
    local = (session, session.lock("a"), client.lock_all(["a"]), client.claim_any(["a"]), client.election("a"))
    for each in (client, client.lock("a"), *local):
        with pytest.raises(TypeError, match="cannot deep-copy"):
            copy.deepcopy(each)
        assert repr(copy.copy(each)) == repr(each)
    for each in (*local, client.lock(str, session=session)):
        with pytest.raises(TypeError, match="create it in the worker"):
            pickle.dumps(each)


def check_arguments(client, **more) -> None:
    options = {"ttl": 7, "wait": 3, "metadata": "m", "release": "lazy", "max_duration": 9, "renew": False, **more}
    for lock in (
        client.lock("a", shared=True, lock_delay=2, **options),
        client.lock("{a}/b", tree=True, **options),
        client.lock("a", reentrant=True, **options),
        client.semaphore("a", 5, 2, **options),
        client.once("a", every=3600, timezone="Europe/Paris"),
        client.once("a", schedule="0 3 * * *", timezone="UTC"),
    ):
        other = sent(lock)
        assert (type(other), other._arguments()) == (type(lock), lock._arguments())
        first, second = (getattr(each, "_template", each)._grant for each in (lock, other))
        for setting in ("is_lazy", "max_duration_ms", "max_hold_ms"):
            assert getattr(first, setting) == getattr(second, setting)


async def test_asyncio_objects_keep_their_arguments_or_refuse() -> None:
    with Simulation():
        client = await holdfast.connect()
        check_copies(client)
        check_arguments(client)


def test_objects_for_threads_keep_their_arguments_or_refuse(client) -> None:
    check_copies(client)
    check_arguments(client, max_hold=4)


def test_threads_load_one_client_for_the_same_arguments(client) -> None:
    with ThreadPoolExecutor(4) as pool:
        (shared,) = set(pool.map(pickle.loads, [pickle.dumps(client)] * 20))
    assert shared is not client
    assert sent(shared) is sent(holdfast.sync.connect(lazy=True)) is shared
    assert sent(holdfast.sync.connect(timeout=9)) is not shared


@pytest.mark.filterwarnings("ignore:unclosed Holdfast client")
@pytest.mark.parametrize("others", [CLIENTS_MAX - 1, CLIENTS_MAX])
def test_process_keeps_a_limited_number_of_clients(client, others) -> None:
    first = sent(client)
    for number in range(others):
        with holdfast.sync.connect(timeout=10 + number / 10) as other:
            sent(other).close()
    assert (sent(client) is first) == (others < CLIENTS_MAX)


def test_block_leaves_a_loaded_client_open_but_close_replaces_it(client) -> None:
    with sent(client.lock("a")) as lock:
        with sent(client) as shared:
            pass
        assert lock.held
    shared.close()
    assert sent(client) is not shared
    assert not sent(client).get("a").held


async def test_block_leaves_a_loaded_asyncio_client_open_but_close_replaces_it() -> None:
    with Simulation():
        client = holdfast.connect(lazy=True)
        async with sent(client.lock("a")) as lock:
            async with sent(client) as shared:
                pass
            assert lock.held
        await shared.close()
        assert not sent(client).closed


def test_loaded_reentrant_locks_nest_and_exclude_the_sender(client) -> None:
    lock = client.lock("a", reentrant=True)
    with sent(lock) as outer, sent(lock) as inner:
        assert inner.token == outer.token
        assert client.try_lock("a") is None


@pytest.mark.parametrize("reentrant", [False, True])
def test_grants_refuse_until_they_are_released(client, reentrant) -> None:
    def check_refused(grant) -> None:
        with pytest.raises(TypeError, match=r"send client\.lock\('a'\)"):
            pickle.dumps(grant)

    lock = client.lock("a", reentrant=reentrant)
    unused = pickle.dumps(lock)
    with lock as entered:
        check_refused(entered)
    lock.acquire()
    with ThreadPoolExecutor() as pool:  # Process pools pickle in a thread of their own.
        pool.submit(check_refused, lock).result()
    check_refused(grant := lock.hand_over())
    grant.release()
    check_refused(grant := client.try_lock("a", reentrant=reentrant))
    grant.release()
    assert pickle.dumps(lock) == unused


@pytest.mark.parametrize("reentrant", [False, True])
def test_block_of_another_thread_does_not_prevent_pickling(client, reentrant) -> None:
    lock, entered, done = client.lock("a", reentrant=reentrant), threading.Event(), threading.Event()

    def work() -> None:
        with lock:
            entered.set()
            done.wait(20)

    with ThreadPoolExecutor() as pool:
        pool.submit(work)
        try:
            assert entered.wait(20)
            other = sent(lock)
            assert not other.held
            assert not other.acquire(blocking=False)
        finally:
            done.set()


@pytest.mark.parametrize("reentrant", [False, True])
async def test_asyncio_lock_refuses_in_its_block_but_not_beside_it(reentrant) -> None:
    async def send():
        await entered.wait()
        return sent(lock)

    with Simulation():
        lock, entered = holdfast.connect(lazy=True).lock("a", reentrant=reentrant), asyncio.Event()
        beside = asyncio.create_task(send())
        async with lock:
            entered.set()
            assert not (await beside).held
            with pytest.raises(TypeError, match="is held"):
                pickle.dumps(lock)


async def test_lock_that_is_being_acquired_refuses() -> None:
    with Simulation():
        client = await holdfast.connect()
        async with client.lock("a"):
            lock = client.lock("a")
            waiting = asyncio.ensure_future(lock.acquire())
            await asyncio.sleep(0)
            with pytest.raises(TypeError, match="being acquired"):
                pickle.dumps(lock)
        await (await waiting).release()


def test_lock_with_callbacks_refuses(client) -> None:
    for lock in (client.lock("a"), client.lock("a", reentrant=True), client.once("a", every=60)):
        lock.on_lost(print)
        with pytest.raises(TypeError, match=r"lock\.on_lost\(callback\) in the worker"):
            pickle.dumps(lock)


def test_client_with_its_own_telemetry_refuses(client) -> None:
    with pytest.raises(TypeError, match=r"holdfast\.sync\.connect\(telemetry=\.\.\.\)"):
        pickle.dumps(holdfast.sync.connect(telemetry=Telemetry()))


def test_url_with_a_key_is_never_pickled(client) -> None:
    with pytest.raises(holdfast.InvalidArgument, match="must not contain a key"):
        pickle.dumps(holdfast.sync.connect("holdfast://hf_id_secret@127.0.0.1"))


def order_name(order):
    return f"orders/{order}"


def test_loaded_decorator_locks_each_call(client) -> None:
    decorator = sent(client.lock(order_name, ttl=5))
    assert decorator(lambda order: (decorator.current.name, client.get("orders/7").held))(7) == ("orders/7", True)
    job = sent(client.once(order_name, every=3600))(lambda order: order)
    assert [job(8), job(8)] == [8, None]
