"""Tests for requests with heartbeats, which may wait for up to 24 hours."""

from __future__ import annotations

import json

import pytest

from holdfast._util.clock import boottime_ms
from holdfast.errors import Unavailable
from holdfast_router.operations import callers, recipes, service
from holdfast_router.operations.requests import Acquire, Release
from tests.router.http.test_hold import event, read_heartbeats

DAY_MS = 86_400_000
HEARTBEATS = "text/event-stream; heartbeat=2"
ROUTES = ["hold", "once", "claim", "campaign"]


@pytest.fixture
def name(request):
    return request.node.name


def post(caller, route, name, accept=HEARTBEATS, **fields):
    job = {"name": name, "every_ms": DAY_MS, "timezone": "UTC"}
    body = {"once": job, "claim": {"names": [name]}}.get(route, {"name": name})
    body |= {"resumable": True, "wait_ms": DAY_MS, **fields}
    caller.say(caller.post(f"/v1/{route}", json.dumps(body).encode(), Accept=accept, Idempotency_Key=f'"{name}"'))


@pytest.fixture
def grant_after_a_day(router, node, name, monkeypatch):
    """Return a function that sends a request, backdates its arrival by almost a day, and returns its grant."""

    async def wait(caller, route, **options):
        blocker = await router.operations.acquire(node.caller(router), Acquire(name=name))
        with monkeypatch.context() as patch:
            for module in (service, callers):
                patch.setattr(module, "boottime_ms", lambda: boottime_ms() - DAY_MS + 60_000)
            post(caller, route, name, **options)
            await read_heartbeats(caller)
        await router.operations.release(node.caller(router), Release(lock_id=blocker.lock_id))
        kind, grant = await event(caller)
        assert kind == "granted"
        return grant

    return wait


@pytest.mark.parametrize("route", ROUTES)
async def test_wait_is_limited_to_five_minutes_without_heartbeats_and_to_a_day_with_them(dial, name, route):
    caller = await dial()
    post(caller, route, name, "application/json", wait_ms=300_001)
    assert "at most 300000 ms without heartbeats, got 300001 ms" in (await caller.answer())[2]["detail"]
    post(caller, route, name, wait_ms=DAY_MS + 1)
    assert f"<= {DAY_MS}" in (await caller.answer())[2]["detail"]


async def test_plain_acquire_has_no_heartbeats_and_keeps_its_limit(dial):
    caller = await dial()
    caller.say(caller.post("/v1/acquire", b'{"name": "x", "wait_ms": 300001}', Accept=HEARTBEATS))
    assert "<= 300000" in (await caller.answer())[2]["detail"]


@pytest.mark.parametrize(
    ("route", "accept"), [*((route, HEARTBEATS) for route in ROUTES), ("hold", f"{HEARTBEATS}; max-step=0")]
)
async def test_grant_of_a_waiter_that_was_frozen_for_a_day_expires(
    router, node, dial, name, grant_after_a_day, route, accept
):
    frozen = await grant_after_a_day(await dial(), route, accept=accept, ttl_ms=1000)
    successor = await router.operations.acquire(node.caller(router), Acquire(name=name, wait_ms=5000))
    assert successor.token > frozen["token"]


async def test_unlimited_hold_must_be_confirmed_after_a_long_wait(dial, name, grant_after_a_day):
    grant = await grant_after_a_day(await dial(), "hold", ttl_ms=3_600_000)
    assert grant["expires_in_ms"] == 0
    caller = await dial()
    post(caller, "hold", name, ttl_ms=3_600_000)
    await caller.reader.readuntil(b"\r\n\r\n")
    copy = (await event(caller))[1]
    assert (copy["token"], copy["expires_in_ms"] > 3_000_000) == (grant["token"], True)


async def test_result_of_a_long_wait_is_kept_for_a_retry(dial, name, grant_after_a_day):
    grant = await grant_after_a_day(await dial(), "claim")
    caller = await dial()
    post(caller, "claim", name)
    assert (await caller.answer())[2]["token"] == grant["token"]


async def test_router_that_is_cut_off_ends_a_campaign_so_that_its_caller_can_move_on(dial, name, monkeypatch):
    async def fail(*_):
        raise Unavailable("group 1 did not respond in time")

    monkeypatch.setattr(recipes, "acquire_hold", fail)
    caller = await dial()
    post(caller, "campaign", name)
    assert (await caller.answer())[0] == 503
