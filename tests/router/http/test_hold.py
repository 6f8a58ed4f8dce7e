"""Tests for ``POST /v1/hold``, where the router renews a lock while its caller is connected."""

from __future__ import annotations

import asyncio
import json
from typing import Any

import pytest

from holdfast.errors import InvalidArgument, LockTimeout, Unauthenticated
from holdfast_router.http import event_stream
from holdfast_router.http.exchange import Exchange
from holdfast_router.operations.requests import Acquire, Break, Check, Release, Renew
from holdfast_router.process import Router
from tests.router.http.raw_client import Caller, Dial, listening, waiters
from tests.router.routers import Node


async def hold(caller: Caller, **fields: Any) -> dict[str, Any]:
    """Start a hold stream and return its grant."""
    caller.say(caller.post("/v1/hold", json.dumps(fields).encode()))
    assert b" 200 OK" in await caller.reader.readuntil(b"\r\n\r\n")
    name, grant = await event(caller)
    assert name == "granted"
    return grant


async def resume(caller: Caller, grant: dict[str, Any], ttl_ms: int = 60_000) -> tuple[str, dict[str, Any]]:
    """Resume a hold and return the first event."""
    body = {"lock_id": grant["lock_id"], "secret": grant["secret"], "ttl_ms": ttl_ms}
    caller.say(caller.post("/v1/hold/resume", json.dumps(body).encode()))
    assert b" 200 OK" in await caller.reader.readuntil(b"\r\n\r\n")
    return await event(caller)


async def connect(router: Router, node: Node) -> Caller:
    host, _, port = (await listening(router)).rpartition(":")
    return Caller(*await asyncio.open_connection(host, int(port)), node.key)


async def assert_taken(router: Router, node: Node, name: str) -> None:
    with pytest.raises(LockTimeout):
        await router.operations.acquire(node.caller(router), Acquire(name=name, wait_ms=100))


async def event(caller: Caller) -> tuple[str, dict[str, Any]]:
    """Read one event and return its name and data."""
    size = int(await caller.reader.readline(), 16)
    name, data = (await caller.reader.readexactly(size + 2)).decode().strip().split("\n")
    return name.removeprefix("event: "), json.loads(data.removeprefix("data: "))


async def test_hold_outlives_its_ttl_and_is_released_on_hang_up(router: Router, dial: Dial, node: Node) -> None:
    caller = await dial()
    grant = await hold(caller, name="streamed", ttl_ms=4500)
    until = 0.0
    for _ in range(4):
        name, kept = await event(caller)
        assert name == "kept"
        assert 0 < kept["renew_after_ms"] < kept["expires_in_ms"] <= 4500
        until = asyncio.get_running_loop().time()
    assert (await router.operations.check(node.caller(router), Check(name="streamed", token=grant["token"]))).held
    caller.writer.close()
    next_one = await router.operations.acquire(node.caller(router), Acquire(name="streamed", wait_ms=15_000))
    assert next_one.token > grant["token"]
    assert asyncio.get_running_loop().time() - until < 3.6, "the lock was released, not expired"


async def test_stolen_lock_passes_to_the_thief_only_after_the_notified_holder_hangs_up(
    router: Router, dial: Dial, node: Node
) -> None:
    caller = await dial()
    await hold(caller, name="taken", ttl_ms=60_000)
    thief = Acquire(name="taken", steal=True, reason="maintenance", wait_ms=30_000)
    stealing = asyncio.create_task(router.operations.acquire(node.caller(router), thief))
    assert await event(caller) == ("lost", {"reason": "stolen", "text": "maintenance"})
    await asyncio.sleep(0.05)
    assert not stealing.done(), "the holder may not have stopped yet"
    caller.writer.close()
    await asyncio.wait_for(stealing, 5)


@pytest.mark.parametrize("where", ["same", "other"])
async def test_release_by_lock_id_passes_the_lock_on_only_after_the_hang_up(
    router: Router, dial: Dial, node: Node, where: str
) -> None:
    caller, name = await dial(), f"released at the {where} router"
    grant = await hold(caller, name=name, ttl_ms=60_000)
    other = await node.router()
    through = router if where == "same" else other
    for _ in range(2):
        await through.operations.release(node.caller(through), Release(lock_id=grant["lock_id"]))
    assert await event(caller) == ("lost", {"reason": "released", "text": ""})
    await assert_taken(other, node, name)
    caller.writer.close()
    await other.operations.acquire(node.caller(other), Acquire(name=name, wait_ms=5000))
    await other.close()


async def test_force_released_lock_stays_taken_when_the_router_of_its_holder_stops(router: Router, node: Node) -> None:
    stopping = await node.router()
    caller = await connect(stopping, node)
    await hold(caller, name="broken", ttl_ms=60_000)
    await router.operations.break_lock(node.caller(router), Break(name="broken"))
    assert (await event(caller))[1]["reason"] == "forced"
    await stopping.close()
    await assert_taken(router, node, "broken")
    caller.writer.close()


async def test_lock_stays_taken_when_the_router_rather_than_the_client_closes_the_connection(
    router: Router, dial: Dial, node: Node
) -> None:
    caller = await dial()
    await hold(caller, name="dropped", ttl_ms=60_000)
    caller.say("this is not HTTP\r\n\r\n")
    await caller.until_closed()
    await assert_taken(router, node, "dropped")


async def test_undelivered_grant_is_released_immediately(
    router: Router, dial: Dial, node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    asked = iter([router.operations.caller])

    def caller_of(*given: Any) -> Any:
        for ask in asked:
            return ask(*given)
        raise Unauthenticated("this key was revoked meanwhile")

    mine = node.caller(router)
    monkeypatch.setattr(router.operations, "caller", caller_of)
    caller = await dial()
    caller.say(caller.post("/v1/hold", b'{"name": "untold", "ttl_ms": 60000}'))
    await caller.reader.readuntil(b"\r\n\r\n")
    assert (await event(caller))[0] == "problem"
    await router.operations.acquire(mine, Acquire(name="untold", wait_ms=5000))


@pytest.mark.parametrize("resumable", [False, True])
async def test_stopping_router_sends_a_left_event_and_does_not_release_the_lock(
    router: Router, node: Node, resumable: bool
) -> None:
    stopping = await node.router()
    caller = await connect(stopping, node)
    grant = await hold(caller, name=f"left {resumable}", resumable=resumable)
    stopping.http.close_application()
    await stopping.http.close()  # The stream must write its last event without any other await in between.
    await stopping.close()
    name, lost = await event(caller)
    assert (name, lost["reason"]) == ("lost", "left")
    caller.writer.close()
    await assert_taken(router, node, grant["name"])


async def test_lock_renewed_by_token_after_router_shutdown_can_be_released(router: Router, node: Node) -> None:
    stopping = await node.router()
    caller = await connect(stopping, node)
    grant = await hold(caller, name="moved", ttl_ms=5000)
    stopping.http.close_application()
    named = {"name": "moved", "token": grant["token"]}
    await router.operations.renew(node.caller(router), Renew(**named, ttl_ms=60_000))
    await stopping.close()
    caller.writer.close()
    await router.operations.release(node.caller(router), Release(**named))
    # The lock becomes free at the stream's last deadline, not at the later deadline of the renewal.
    await router.operations.acquire(node.caller(router), Acquire(name="moved", wait_ms=10_000))


async def test_failed_hold_gets_an_ordinary_error_response(dial: Dial) -> None:
    holder, caller = await dial(), await dial()
    await hold(holder, name="busy", ttl_ms=None, metadata=None)
    caller.say(caller.post("/v1/hold", b'{"name": "busy"}'))
    assert (await caller.answer())[0] == 409
    caller.say(caller.post("/v1/hold", b'{"name": "other", "session": "hfs1_x"}'))
    assert (await caller.answer())[0] == 400


# Resumable holds.


async def test_resumable_hold_survives_hang_up_and_is_released_with_its_secret(
    router: Router, dial: Dial, node: Node
) -> None:
    caller = await dial()
    grant = await hold(caller, name="resumed", ttl_ms=60_000, resumable=True)
    caller.writer.close()
    await assert_taken(router, node, "resumed")
    other = await node.router()
    caller = await connect(other, node)
    assert (await resume(caller, grant))[0] == "kept"
    await other.operations.release(node.caller(other), Release(lock_id=grant["lock_id"], secret=grant["secret"]))
    await router.operations.acquire(node.caller(router), Acquire(name="resumed"))
    assert await event(caller) == ("lost", {"reason": "released", "text": ""})
    caller.writer.close()
    await other.close()


async def test_resumable_hold_expires_after_a_hang_up_at_a_deadline_counted_from_the_request(
    router: Router, dial: Dial, node: Node
) -> None:
    clock, caller = asyncio.get_running_loop().time, await dial()
    sent = clock()
    kept = await hold(caller, name="counted", ttl_ms=3600, resumable=True)
    while kept["expires_in_ms"] < 5200:
        name, kept = await event(caller)
        assert name == "kept"
    caller.writer.close()
    await router.operations.acquire(node.caller(router), Acquire(name="counted", wait_ms=10_000))
    assert clock() > sent + kept["expires_in_ms"] / 1000


@pytest.mark.parametrize("reason", ["released", "forced"])
async def test_resumed_holder_is_notified_of_revocation_and_keeps_lock_until_release(
    router: Router, dial: Dial, node: Node, reason: str
) -> None:
    name, admin = f"revoked: {reason}", node.caller(router)
    first, second = await dial(), await dial()
    grant = await hold(first, name=name, ttl_ms=60_000, resumable=True)
    await resume(second, grant)
    assert (await event(first))[1]["reason"] == "left", "a grant has one stream at a router"
    if reason == "released":
        await router.operations.release(admin, Release(lock_id=grant["lock_id"]))
    else:
        await router.operations.break_lock(admin, Break(name=name))
    assert await asyncio.wait_for(event(second), 10) == ("lost", {"reason": reason, "text": ""})
    assert await resume(await dial(), grant) == ("lost", {"reason": reason, "text": ""})
    second.writer.close()
    await assert_taken(router, node, name)
    await router.operations.release(admin, Release(lock_id=grant["lock_id"], secret=grant["secret"]))
    await router.operations.acquire(admin, Acquire(name=name))


async def test_resumable_holder_gets_the_reason_for_an_immediate_steal(router: Router, dial: Dial, node: Node) -> None:
    caller = await dial()
    await hold(caller, name="at once", ttl_ms=60_000, resumable=True)
    await router.operations.acquire(node.caller(router), Acquire(name="at once", steal=True, now=True, reason="fire"))
    assert await asyncio.wait_for(event(caller), 10) == ("lost", {"reason": "stolen", "text": "fire"})


async def test_secret_of_another_grant_is_refused(router: Router, dial: Dial, node: Node) -> None:
    mine = await hold(await dial(), name="secret 1", resumable=True)
    other = await hold(await dial(), name="secret 2", resumable=True)
    with pytest.raises(InvalidArgument, match="secret does not match"):
        await router.operations.release(node.caller(router), Release(lock_id=other["lock_id"], secret=mine["secret"]))
    caller = await dial()
    for secret in (mine["secret"], "", "é"):
        caller.say(caller.post("/v1/hold/resume", json.dumps({"lock_id": other["lock_id"], "secret": secret}).encode()))
        assert (await caller.answer())[0] == 400
    assert (await router.operations.check(node.caller(router), Check(lock_id=other["lock_id"]))).held


async def test_retried_resumable_hold_gets_same_grant_on_another_router(router: Router, dial: Dial, node: Node) -> None:
    other, grants = await node.router(), []
    callers = [await connect(other, node), await dial()]
    for caller in callers:
        caller.say(caller.post("/v1/hold", b'{"name": "copied", "resumable": true}', Idempotency_Key="one"))
        await caller.reader.readuntil(b"\r\n\r\n")
        grant = (await event(caller))[1]
        grants.append((grant["token"], grant["secret"]))
    assert grants[0] == grants[1]
    callers[0].writer.close()
    await other.close()
    await assert_taken(router, node, "copied")


GRANT_ONLY = "application/vnd.holdfast.grant+json"
HEARTBEATS = "text/event-stream; heartbeat=1"


def request_hold(caller: Caller, accept: str, **fields: Any) -> None:
    body = json.dumps({"resumable": True, "ttl_ms": 60_000, **fields}).encode()
    caller.say(caller.post("/v1/hold", body, Accept=accept, Idempotency_Key=fields["name"].replace(" ", "-")))


async def release(caller: Caller, grant: dict[str, Any]) -> Any:
    caller.say(caller.post("/v1/release", json.dumps({key: grant[key] for key in ("lock_id", "secret")}).encode()))
    return (await caller.answer())[2]


async def read_heartbeats(caller: Caller, count: int = 1) -> None:
    head = await caller.reader.readuntil(b"\r\n\r\n")
    assert head.startswith(b"HTTP/1.1 200")
    assert b"content-type: text/event-stream" in head
    assert b"holdfast-heartbeat: 500" in head
    for _ in range(count):
        assert await caller.reader.readexactly(8) == b"3\r\n:\n\n\r\n"


async def test_grant_without_a_stream_is_repeated_for_a_retry_and_released_on_the_same_connection(
    router: Router, dial: Dial, node: Node
) -> None:
    caller, grants = await dial(), []
    for _ in range(2):
        request_hold(caller, GRANT_ONLY, name="short")
        status, headers, grant = await caller.answer()
        assert (status, headers["content-type"]) == (200, GRANT_ONLY)
        grants.append((grant["token"], grant["secret"]))
    assert grants[0] == grants[1]
    assert await release(caller, grant) == {"ok": True}
    await router.operations.acquire(node.caller(router), Acquire(name="short"))


@pytest.mark.parametrize("accept", ["application/json", "application/json, text/event-stream", "*/*"])
async def test_usual_accept_headers_get_a_stream(dial: Dial, accept: str) -> None:
    caller = await dial()
    request_hold(caller, accept, name=f"usual {len(accept)}")
    assert b"content-type: text/event-stream" in await caller.reader.readuntil(b"\r\n\r\n")
    assert (await event(caller))[0] == "granted"


@pytest.mark.parametrize("reason", ["released", "forced"])
async def test_grant_without_a_stream_is_only_revoked_and_its_resume_and_release_report_that(
    router: Router, dial: Dial, node: Node, reason: str
) -> None:
    name, admin, caller = f"unwatched {reason}", node.caller(router), await dial()
    request_hold(caller, GRANT_ONLY, name=name)
    grant = (await caller.answer())[2]
    if reason == "released":
        await router.operations.release(admin, Release(lock_id=grant["lock_id"]))
    else:
        await router.operations.break_lock(admin, Break(name=name))
    await assert_taken(router, node, name)
    assert await resume(await dial(), grant) == ("lost", {"reason": reason, "text": ""})
    assert await release(caller, grant) == {"ok": True, "lost": reason}
    await router.operations.acquire(admin, Acquire(name=name))


async def test_undelivered_grant_without_a_stream_is_released_immediately(
    router: Router, dial: Dial, node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Exchange, "is_peer_closed", True)
    caller = await dial()
    request_hold(caller, GRANT_ONLY, name="undelivered")
    await caller.answer()
    await router.operations.acquire(node.caller(router), Acquire(name="undelivered", wait_ms=5000))


@pytest.mark.parametrize(("accept", "next_event"), [(f"{GRANT_ONLY}, {HEARTBEATS}", None), (HEARTBEATS, "lost")])
async def test_waiter_gets_heartbeats_and_its_grant_as_an_event_and_can_reuse_the_connection(
    router: Router, dial: Dial, node: Node, accept: str, next_event: str | None
) -> None:
    name, admin, caller = f"heartbeats {next_event}", node.caller(router), await dial()
    rival = await router.operations.acquire(admin, Acquire(name=name))
    request_hold(caller, accept, name=name, wait_ms=60_000)
    await read_heartbeats(caller)
    await router.operations.release(admin, Release(lock_id=rival.lock_id))
    kind, grant = await event(caller)
    assert kind == "granted"
    await assert_taken(router, node, name)
    assert await release(await dial(), grant) == {"ok": True}
    if next_event:
        assert (await event(caller))[0] == next_event
    assert await caller.reader.readexactly(5) == b"0\r\n\r\n"
    assert (await release(caller, grant))["code"] == "not-held"


async def test_timeout_after_a_heartbeat_is_a_problem_event(router: Router, dial: Dial, node: Node) -> None:
    await router.operations.acquire(node.caller(router), Acquire(name="timed out"))
    caller = await dial()
    request_hold(caller, f"{GRANT_ONLY}, {HEARTBEATS}", name="timed out", wait_ms=3000)
    await read_heartbeats(caller)
    kind, problem = await event(caller)
    assert (kind, problem["status"], problem["code"], problem["definite"]) == ("problem", 409, "lock-timeout", True)


async def test_heartbeats_repeat_until_the_waiter_disconnects_and_leaves_the_queue(
    router: Router, dial: Dial, node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(event_stream, "PULSE_S", 0.01)
    await router.operations.acquire(node.caller(router), Acquire(name="abandoned"))
    caller = await dial()
    request_hold(caller, f"{GRANT_ONLY}, {HEARTBEATS}", name="abandoned", wait_ms=60_000)
    await read_heartbeats(caller, 3)
    await waiters(router, node, "abandoned", 1)
    caller.writer.close()
    await waiters(router, node, "abandoned", 0)


async def test_hold_that_cannot_be_resumed_is_a_stream_even_if_only_the_grant_is_accepted(dial: Dial) -> None:
    caller = await dial()
    request_hold(caller, GRANT_ONLY, name="not resumable", resumable=False)
    assert b"content-type: text/event-stream" in await caller.reader.readuntil(b"\r\n\r\n")
    assert "secret" not in (await event(caller))[1]


async def test_limited_stream_ends_and_is_continued_on_its_connection_with_its_losses(
    router: Router, dial: Dial, node: Node
) -> None:
    caller = await dial()
    request_hold(caller, "text/event-stream; max-step=0", name="limited", ttl_ms=4500)
    await caller.reader.readuntil(b"\r\n\r\n")
    _, grant = await event(caller)
    rest = await caller.reader.readuntil(b"0\r\n\r\n")
    assert 1 <= rest.count(b"event: kept") == rest.count(b"event: ") <= 2
    assert (await resume(caller, grant, 4500))[0] == "kept"
    await router.operations.break_lock(node.caller(router), Break(name="limited"))
    assert b'"reason":"forced"' in await caller.reader.readuntil(b"0\r\n\r\n")


async def test_early_resume_of_a_limited_stream_does_not_renew(dial: Dial) -> None:
    caller = await dial()
    request_hold(caller, "text/event-stream; max-step=1000", name="continued")
    await caller.reader.readuntil(b"\r\n\r\n")
    _, grant = await event(caller)
    await asyncio.sleep(0.3)
    assert (await resume(await dial(), grant))[1]["expires_in_ms"] < grant["expires_in_ms"] - 250


async def test_invalid_limit_on_a_step_is_refused(dial: Dial) -> None:
    caller = await dial()
    request_hold(caller, "text/event-stream; max-step=5s", name="invalid step")
    assert (await caller.answer())[2]["detail"] == "max-step must be an integer number of milliseconds, got '5s'"


async def test_recipe_gets_heartbeats_only_with_their_second_version(router: Router, dial: Dial, node: Node) -> None:
    grant = await router.operations.acquire(node.caller(router), Acquire(name="led"))
    caller = await dial()
    caller.say(caller.post("/v1/campaign", b'{"name": "led", "wait_ms": 700}', Accept=HEARTBEATS))
    assert (await caller.answer())[2]["code"] == "lock-timeout"
    headers = {"Accept": "text/event-stream; heartbeat=2", "Idempotency_Key": "led"}
    caller.say(caller.post("/v1/campaign", b'{"name": "led", "wait_ms": 30000}', **headers))
    await read_heartbeats(caller)
    await router.operations.release(node.caller(router), Release(lock_id=grant.lock_id))
    assert (await event(caller))[1]["token"] > grant.token
