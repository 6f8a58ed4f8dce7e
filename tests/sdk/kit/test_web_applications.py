"""Tests ``skipping(all_threads=True)``, mostly with routes that Starlette's ``TestClient`` runs in its own threads."""

from __future__ import annotations

import asyncio
import contextlib
import time
import warnings
from concurrent.futures import ThreadPoolExecutor

import pytest
from anyio.from_thread import start_blocking_portal
from starlette.applications import Starlette
from starlette.responses import Response
from starlette.routing import Route

import holdfast
import holdfast.sync
from holdfast.testing import Stalled, SyncSimulation
from tests.support.polling import wait_until

with warnings.catch_warnings(action="ignore"):  # Newer versions of Starlette prefer httpx2 to httpx.
    from starlette.testclient import TestClient

PATHS = pytest.mark.parametrize("path", ["/async", "/sync", "/blocking-in-async"])


def web_client() -> TestClient:
    client, blocking_client = holdfast.connect(lazy=True), holdfast.sync.connect(lazy=True)

    async def asynchronous(request):
        async with client.lock("a", wait=60):
            await asyncio.sleep(0.01)
            return Response()

    def synchronous(request):
        with blocking_client.lock("a", wait=60):
            time.sleep(0.01)  # The simulated clock must stand still while the route works.
            return Response()

    async def blocking(request):
        return synchronous(request)

    handlers = {
        holdfast.LockTimeout: lambda *_: Response(status_code=409),
        holdfast.Unavailable: lambda *_: Response(status_code=503),
    }
    routes = [Route("/async", asynchronous), Route("/sync", synchronous), Route("/blocking-in-async", blocking)]
    return TestClient(Starlette(routes=routes, exception_handlers=handlers))


@PATHS
@pytest.mark.parametrize("keeps_loop", [False, True])
def test_route_times_out_and_the_clock_moves_only_while_it_waits(holdfast_sync_sim, path, keeps_loop):
    sim, web, began = holdfast_sync_sim, web_client(), holdfast_sync_sim.now
    with web if keeps_loop else contextlib.nullcontext(), sim.skipping(all_threads=True):
        assert (web.get(path).status_code, sim.now) == (200, began)
        thief = sim.steal("a")
        for attempt in (1, 2):
            assert web.get(path).status_code == 409
            assert (sim.now - began).total_seconds() == pytest.approx(60 * attempt, abs=1)
        thief.release()
        assert web.get(path).status_code == 200
        sim.cut_off()
        assert web.get(path).status_code == 503


@pytest.mark.parametrize("path", ["/async", "/sync"])
def test_route_that_is_already_waiting_times_out(holdfast_sync_sim, path):
    sim, client = holdfast_sync_sim, holdfast.sync.connect()
    sim.steal("a")
    with ThreadPoolExecutor(1) as pool:
        response = pool.submit(web_client().get, path)
        wait_until(lambda: client.get("a").waiters, "the route to wait")
        with sim.skipping(all_threads=True):
            assert response.result().status_code == 409


@pytest.mark.parametrize("path", ["/async", "/sync"])
def test_route_stalls_in_plain_skipping_and_the_error_names_the_option(path):
    with SyncSimulation(stall_after=0.3) as sim:
        sim.steal("a")
        began = sim.now
        with sim.skipping(all_threads=True):
            pass
        with sim.skipping(), pytest.raises(Stalled, match=r"skipping\(all_threads=True\)"):
            web_client().get(path)
        assert sim.now == began


@PATHS
def test_route_gets_the_lock_when_the_lease_of_a_paused_holder_expires(holdfast_sync_sim, path):
    sim, began = holdfast_sync_sim, holdfast_sync_sim.now
    with start_blocking_portal() as portal:

        async def acquire(name):
            return await (await holdfast.connect()).lock(name, ttl=3).acquire()

        healthy, paused = portal.call(acquire, "b"), holdfast.sync.connect().lock("a", ttl=20).acquire()
        sim.pause("a")
        with sim.skipping(all_threads=True):
            assert web_client().get(path).status_code == 200
        assert (sim.now - began).total_seconds() == pytest.approx(20, abs=2)
        assert (healthy.held, paused.held) == (True, False)


def test_clients_of_one_event_loop_time_out_in_order(holdfast_sync_sim):
    sim, began = holdfast_sync_sim, holdfast_sync_sim.now

    async def waited_s(wait):
        with pytest.raises(holdfast.LockTimeout):
            await (await holdfast.connect()).lock("a", wait=wait).acquire()
        return (sim.now - began).total_seconds()

    async def main():
        return await asyncio.gather(waited_s(10), waited_s(30), waited_s(20))

    sim.steal("a")
    with start_blocking_portal() as portal, sim.skipping(all_threads=True):
        assert portal.call(main) == pytest.approx([10, 30, 20], abs=1)
