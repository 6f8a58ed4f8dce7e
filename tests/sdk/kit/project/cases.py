"""A user's tests of ``app.py``. Each runs twice and leaves things behind, which the second run must not find."""

import asyncio
import functools
import os
import queue
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import app
import pytest

import holdfast
import holdfast.admin
import holdfast.sync

FIXTURE = os.environ["KIT_FIXTURE"]
CHILD = "import holdfast.sync, sys; print(holdfast.sync.connect(*sys.argv[1:]).try_lock('child'))"


@pytest.fixture(params=[1, 2])
def kit(request):
    return request.getfixturevalue(FIXTURE)


def in_the_kit(test):
    return pytest.mark.usefixtures(FIXTURE, "kit")(test)


def is_held(name):
    with holdfast.sync.connect() as other:
        return other.get(name).held


@in_the_kit
def test_decorated_job_is_due_in_each_test():
    assert [app.send_invoices(), app.send_invoices()] == ["sent", None]


@in_the_kit
def test_module_level_clients_use_the_service_of_the_current_test():
    for name, client in app.clients.items():
        assert client.connected
        assert client.try_lock(name, renew=False)
        assert is_held(name)


@in_the_kit
def test_module_level_objects_hold_no_locks_from_previous_test():
    assert not app.session.lost.is_set()
    for lock in (app.lock, app.agent_lock, app.session_lock, app.claim):
        assert not any([lock.held, lock.loss, lock.lost.is_set()])
        assert lock.acquire(blocking=False)
        assert is_held(lock.name)
    assert app.election.leader() is None
    app.election.campaign(handle_sigterm=False, wait=0).acquire().id  # noqa: B018 - so it stays held


@in_the_kit
def test_module_level_claim_forgets_the_failures_of_earlier_tests():
    app.client.offer("jobs/a")
    with pytest.raises(ZeroDivisionError), app.job:
        raise ZeroDivisionError
    assert app.job.acquire(blocking=False)  # only a second failure in a row backs off


@in_the_kit
def test_cache_entry_of_the_last_test_is_gone():
    with holdfast.sync.connect() as other, other.lock("cached", wait=0):
        assert app.client.get("cached", cache=True).held
    assert not app.client.get("cached", cache=True).held


@in_the_kit
def test_module_level_callback_is_notified_of_connection():
    assert app.watched.connected
    assert app.connections.get(timeout=60) is True


@in_the_kit
def test_cached_clients_are_reset():
    for number, client in enumerate([app.cached_client(), app.cached_client_of_the_environment()]):
        assert client.try_lock(f"cached {number}", renew=False)
        assert is_held(f"cached {number}")


@in_the_kit
def test_closed_clients_work_again():
    for client in (app.client, app.cached_client()):
        with client, client.lock("a", wait=0):
            pass
        with pytest.raises(holdfast.ClientClosed):
            client.try_lock("a")


@in_the_kit
def test_new_clients_with_real_addresses_are_redirected():
    for number, way in enumerate([(app.REAL_URL, app.REAL_KEY), (app.REAL_AGENT,)]):
        with holdfast.sync.connect(*way) as client, client.lock(str(number)):
            assert is_held(str(number))


@in_the_kit
def test_cached_asyncio_client_is_reset_in_another_loop():
    async def use():
        service = await app.service.start()
        assert not service.session.lost.is_set()
        for lock in (service.lock, service.session_lock):
            assert not any([lock.held, lock.loss])
            assert await lock.acquire(blocking=False)
            assert await asyncio.to_thread(is_held, lock.name)
        assert [await service.report(), await service.report()] == ["sent", None]
        assert await service.election.leader() is None

    asyncio.run(use())


@in_the_kit
@pytest.mark.asyncio(loop_scope="session")
async def test_cached_asyncio_client_is_reset_in_same_loop():
    service = await app.service.start()
    async with service.client.session():
        pass
    async with service.lock:
        assert await service.client.try_lock("left", renew=False)
    await service.lock.acquire()


@in_the_kit
@pytest.mark.asyncio
async def test_module_level_asyncio_client_works_again_after_it_was_closed():
    async with app.connecting as client:
        assert await client.try_lock("left", renew=False)


pool = ThreadPoolExecutor(1)


@in_the_kit
def test_thread_from_earlier_test_uses_current_simulation():
    assert pool.submit(app.send_invoices).result() == "sent"


@in_the_kit
def test_admin_client_for_a_real_cluster_is_refused():
    async def use():
        await holdfast.admin.connect(app.REAL_URL, app.REAL_KEY)

    with pytest.raises(holdfast.Forbidden, match="the test kit keeps"):
        asyncio.run(use())


@pytest.mark.usefixtures(FIXTURE)
def test_child_process_with_a_real_address_is_redirected_or_refused():
    command = [sys.executable, "-c", CHILD, app.REAL_URL, app.REAL_KEY]
    with app.client.lock("child"):
        child = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert child.stdout == "None\n" if FIXTURE == "holdfast_tenant" else "Forbidden: the test kit" in child.stderr
    assert os.environ["HOLDFAST_HTTP_URL"] != os.environ["REAL_HTTP_URL"]


@pytest.fixture(scope="module")
def wide_client():
    with pytest.raises(holdfast.Forbidden, match="the test kit"):
        app.send_invoices()
    assert os.environ["HOLDFAST_HTTP_URL"] != os.environ["REAL_HTTP_URL"]
    with holdfast.sync.connect() as client:
        yield client


@in_the_kit
def test_client_of_wider_scoped_fixture_is_reset(wide_client):
    assert wide_client.try_lock("wide", renew=False)


orders, results = queue.SimpleQueue(), queue.SimpleQueue()


def serve_one_order_and_hand_over():
    try:
        results.put(orders.get()())
    except holdfast.HoldfastError as error:
        results.put(error)
    threading.Thread(target=serve_one_order_and_hand_over, daemon=True).start()


@pytest.mark.usefixtures(FIXTURE)
def test_thread_is_left_behind():
    threading.Thread(target=serve_one_order_and_hand_over, daemon=True).start()


def test_thread_that_was_left_behind_is_refused_in_a_test_without_the_kit():
    connect = functools.partial(holdfast.sync.connect, app.REAL_URL, app.REAL_KEY)
    for order in (app.send_invoices, app.lock.acquire, app.agent_lock.acquire, connect):
        orders.put(order)
        assert isinstance(results.get(timeout=60), holdfast.Forbidden)
    with pytest.raises(holdfast.ClientClosed):
        app.cached_client().try_lock("a")
    assert os.environ["HOLDFAST_HTTP_URL"] == os.environ["REAL_HTTP_URL"]
