"""Tests for abandoned requests. Undelivered grants must be released, and delivered grants must be kept."""

from __future__ import annotations

import asyncio
import os
import socket
import time
from collections.abc import AsyncIterator
from typing import Any
from unittest.mock import Mock

import grpc
import httpx
import pytest

import holdfast
from holdfast.core.client import ClientCore
from holdfast.core.lease import GroupClient
from holdfast.errors import AlreadyHeld, LockTimeout, Unavailable
from holdfast.v1.locks_pb2 import AcquireRequest
from holdfast_common.protocol.frames import Kind
from holdfast_router.grpc import queue_server
from holdfast_router.http import idempotency
from holdfast_router.operations import locks
from holdfast_router.operations.local_transport import Answer, ask
from holdfast_router.operations.requests import (
    Acquire,
    AcquireOne,
    Batch,
    Check,
    CreateSession,
    Get,
    Grant,
    KeepSession,
    Operation,
    Release,
)
from holdfast_router.operations.sessions import parts as session_parts
from holdfast_router.process import Router
from tests.router.grpc.calling import Api
from tests.router.routers import Node

REQUEST = b"r" * 16


@pytest.fixture
async def one(node: Node) -> AsyncIterator[Router]:
    router = await node.router()
    yield router
    await router.close()


@pytest.fixture
async def two(node: Node) -> AsyncIterator[Router]:
    router = await node.router()
    yield router
    await router.close()


@pytest.fixture
async def http(node: Node, one: Router) -> AsyncIterator[httpx.AsyncClient]:
    await one.listen_http("127.0.0.1", 0, None)
    assert one.http is not None
    headers = {"Authorization": f"Bearer {node.key}"}
    async with httpx.AsyncClient(base_url=f"http://{one.http.address}", headers=headers, timeout=20) as client:
        yield client


async def session_of(node: Node, router: Router, *, wanted: bool) -> str:
    return (await router.operations.create_session(node.caller(router), CreateSession())).session if wanted else ""


async def until(node: Node, router: Router, name: str, *, held: bool = False, waiters: int = 0) -> None:
    async with asyncio.timeout(10):
        while True:
            state = await router.operations.get(node.caller(router), Get(name=name))
            if (state.held, state.waiters) == (held, waiters):
                return
            await asyncio.sleep(0.01)


# Copies of one request that go through two routers.


@pytest.mark.parametrize("in_session", [False, True])
async def test_abandoning_a_request_keeps_the_grant_that_its_retry_received(
    node: Node, one: Router, two: Router, in_session: bool
) -> None:
    name = f"copies/{in_session}"
    asked = Acquire(name=name, session=await session_of(node, one, wanted=in_session))
    gone = node.caller(one, request=REQUEST)
    first = await one.operations.acquire(gone, asked)
    second = await two.operations.acquire(node.caller(two, request=REQUEST), asked)
    assert second.token == first.token
    gone.record_delivery(False)
    with pytest.raises(LockTimeout):  # This also waits for earlier operations on the same group.
        await one.operations.acquire(node.caller(one), Acquire(name=name))
    assert (await two.operations.check(node.caller(two), Check(lock_id=second.lock_id))).held
    await one.operations.release(node.caller(one), Release(lock_id=second.lock_id))
    await one.operations.acquire(node.caller(one), Acquire(name=name))


async def test_undelivered_grant_from_level_1_with_request_id_is_not_released(
    node: Node, one: Router, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A hold from level 1 does not record which copies of a request received it."""
    monkeypatch.setattr(locks, "is_lifted", lambda token: False)
    gone = node.caller(one, request=REQUEST)
    grant = await one.operations.acquire(gone, Acquire(name="level 1"))
    gone.record_delivery(False)
    with pytest.raises(LockTimeout):
        await one.operations.acquire(node.caller(one), Acquire(name="level 1"))
    assert (await one.operations.check(node.caller(one), Check(lock_id=grant.lock_id))).held


# The different ways in which an acquire can be abandoned.


async def _untold(node: Node, router: Router, asked: Acquire, request: bytes) -> None:
    caller = node.caller(router, request=request)
    await router.operations.acquire(caller, asked)
    caller.record_delivery(False)


async def _in_a_batch(node: Node, router: Router, asked: Acquire, request: bytes) -> None:
    await router.operations.acquire(node.caller(router), Acquire(name=f"{asked.name}/in the way"))
    behind = f"{asked.name}/in the way"
    operations: list[Operation] = [
        AcquireOne(name=asked.name, session=asked.session), AcquireOne(name=behind, wait_ms=60_000),
    ]  # fmt: skip
    batch = asyncio.create_task(
        router.operations.batch(node.caller(router, request=request), Batch(operations=operations))
    )
    await until(node, router, behind, held=True, waiters=1)
    await until(node, router, asked.name, held=True)
    batch.cancel()
    with pytest.raises(asyncio.CancelledError):
        await batch


def _after_the_hand_over(error: BaseException) -> Any:
    async def give_up(node: Node, router: Router, asked: Acquire, request: bytes) -> None:
        hand_over = locks._hand_over

        async def then_fail(*given: Any) -> None:
            await hand_over(*given)
            raise error

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(locks, "_hand_over", then_fail)
            with pytest.raises(type(error)):
                await router.operations.acquire(node.caller(router, request=request), asked)

    return give_up


WAYS = {
    "untold": _untold,
    "batch": _in_a_batch,
    "cancelled": _after_the_hand_over(asyncio.CancelledError()),
    "failed": _after_the_hand_over(Unavailable("no answer")),
}


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("request_id", [b"", REQUEST], ids=["plain", "once"])
async def test_lock_is_released_if_its_acquire_in_a_session_was_abandoned(
    node: Node, one: Router, way: str, request_id: bytes
) -> None:
    asked = Acquire(name=f"{way}/{len(request_id)}", session=await session_of(node, one, wanted=True))
    await WAYS[way](node, one, asked, request_id)
    await until(node, one, asked.name)
    await one.operations.acquire(node.caller(one), asked)
    with pytest.raises(AlreadyHeld):
        await one.operations.acquire(node.caller(one), asked)


async def test_session_that_fails_after_it_was_opened_has_an_unknown_outcome(
    node: Node, one: Router, monkeypatch: pytest.MonkeyPatch
) -> None:
    for failing, definite in (Kind.OPEN, True), (Kind.SEAL, False):

        async def asked(core: ClientCore, kind: Kind, *given: Any, failing: Kind = failing, **named: Any) -> Answer:
            if kind == failing:
                raise Unavailable("no leader")
            return await ask(core, kind, *given, **named)

        monkeypatch.setattr(session_parts, "ask", asked)
        with pytest.raises(Unavailable) as raised:
            await one.operations.create_session(node.caller(one, request=os.urandom(16)), CreateSession())
        assert raised.value.definite is definite


async def test_keepalive_that_reached_only_some_groups_has_an_unknown_outcome(
    node: Node, one: Router, monkeypatch: pytest.MonkeyPatch
) -> None:
    session = await session_of(node, one, wanted=True)
    for number in range(20):
        await one.operations.acquire(node.caller(one), Acquire(name=f"everywhere/{number}", session=session))
    for cut_off, definite in ((1, 2), True), ((2,), False):

        async def asked(*given: Any, group: GroupClient, cut_off: tuple[int, ...] = cut_off, **named: Any) -> Answer:
            if group.number in cut_off:
                raise Unavailable("no leader")
            return await ask(*given, group=group, **named)

        monkeypatch.setattr(session_parts, "ask", asked)
        with pytest.raises(Unavailable) as raised:
            await one.operations.keep_session(node.caller(one), KeepSession(session=session))
        assert raised.value.definite is definite


async def test_release_through_another_router_frees_plain_and_sdk_locks(node: Node, one: Router, two: Router) -> None:
    front = await one.operations.acquire(node.caller(one), Acquire(name="released"))
    await two.operations.release(node.caller(two), Release(name="released", token=front.token))
    await one.operations.acquire(node.caller(one), Acquire(name="released"))
    await one.listen("127.0.0.1", 0, None)
    async with holdfast.connect(f"holdfast://{one.address}", node.key) as client:
        lock = await client.lock("an object's", ttl=60).acquire()
        await two.operations.release(node.caller(two), Release(name="an object's", token=lock.token))
        await two.operations.acquire(node.caller(two), Acquire(name="an object's", wait_ms=5_000))
        assert not lock.held


async def test_lock_granted_after_grpc_deadline_is_released(
    node: Node, one: Router, monkeypatch: pytest.MonkeyPatch
) -> None:
    acquire = locks.LockOperations.acquire

    async def late(*given: Any) -> Grant:
        grant = await acquire(*given)
        time.sleep(0.4)  # noqa: ASYNC251 - blocks the router's event loop on purpose
        return grant

    await one.listen_grpc("127.0.0.1", 0, None)
    assert one.grpc is not None
    async with grpc.aio.insecure_channel(one.grpc.address) as channel:
        with monkeypatch.context() as patch:
            patch.setattr(locks.LockOperations, "acquire", late)
            with pytest.raises(grpc.aio.AioRpcError):
                await Api(channel, node.key).locks("Acquire", AcquireRequest(name="late"), timeout=0.3)
        await until(node, one, "late")


async def test_grpc_caller_that_only_the_router_takes_for_overdue_gets_no_released_grant(
    node: Node, one: Router, monkeypatch: pytest.MonkeyPatch
) -> None:
    acquire = locks.LockOperations.acquire

    async def jump_wall_clock(*given: Any) -> Grant:
        monkeypatch.setattr(queue_server, "time", Mock(wraps=time, time=lambda: time.time() + 60))
        return await acquire(*given)

    monkeypatch.setattr(locks.LockOperations, "acquire", jump_wall_clock)
    await one.listen_grpc("127.0.0.1", 0, None)
    assert one.grpc is not None
    async with grpc.aio.insecure_channel(one.grpc.address) as channel:
        with pytest.raises(grpc.aio.AioRpcError, match="DEADLINE_EXCEEDED"):
            await Api(channel, node.key).locks("Acquire", AcquireRequest(name="jump"), timeout=30)
    await until(node, one, "jump")


async def test_grpc_call_cancelled_just_before_its_response_leaves_no_grant(
    node: Node, one: Router, monkeypatch: pytest.MonkeyPatch
) -> None:
    end_soon = queue_server._QueueCall.end_soon

    def cancel_first(call: Any, finish: Any) -> None:
        asyncio.get_running_loop().call_soon(call.cancel)
        end_soon(call, finish)

    monkeypatch.setattr(queue_server._QueueCall, "end_soon", cancel_first)
    await one.listen_grpc("127.0.0.1", 0, None)
    assert one.grpc is not None
    async with grpc.aio.insecure_channel(one.grpc.address) as channel:
        with pytest.raises(grpc.aio.AioRpcError, match="CANCELLED"):
            await Api(channel, node.key).locks("Acquire", AcquireRequest(name="cancelled"), timeout=30)
    await until(node, one, "cancelled")


# HTTP.


async def test_half_closed_http_client_gets_no_released_grant(
    node: Node, one: Router, http: httpx.AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    acquire = locks.LockOperations.acquire
    reader, writer = await asyncio.open_connection(http.base_url.host, http.base_url.port)

    async def half_close(*given: Any) -> Grant:
        grant = await acquire(*given)
        writer.get_extra_info("socket").shutdown(socket.SHUT_WR)
        return grant

    monkeypatch.setattr(locks.LockOperations, "acquire", half_close)
    writer.write(
        f"POST /v1/locks/half/acquire HTTP/1.1\r\nHost: a\r\nAuthorization: Bearer {node.key}\r\n\r\n".encode()
    )
    response = await reader.read()
    writer.close()
    assert response.startswith(b"HTTP/1.1 503")
    assert b"lock_id" not in response
    await until(node, one, "half")


async def test_lock_granted_after_http_disconnect_is_released(
    node: Node, one: Router, http: httpx.AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    acquire = locks.LockOperations.acquire
    host, _, port = http.base_url.netloc.decode().partition(":")
    caller = socket.create_connection((host, int(port)))

    async def late(*given: Any) -> Grant:
        grant = await acquire(*given)
        caller.close()  # The router has not noticed the disconnect yet.
        return grant

    monkeypatch.setattr(locks.LockOperations, "acquire", late)
    head = f"POST /v1/locks/late/acquire HTTP/1.1\r\nHost: a\r\nAuthorization: Bearer {node.key}\r\n\r\n"
    caller.sendall(head.encode())
    async with asyncio.timeout(10):
        while caller.fileno() >= 0:
            await asyncio.sleep(0.001)
    await until(node, one, "late")


@pytest.mark.usefixtures("steady_clock")
async def test_idempotent_request_leaves_queue_after_all_clients_disconnect(
    node: Node, one: Router, http: httpx.AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(idempotency, "ABANDONED_S", 0.1)
    key = {"Idempotency-Key": "queue"}
    first = (await http.post("/v1/acquire", json={"name": "queue"})).json()
    asked = {"name": "queue", "wait_ms": 60_000}
    with pytest.raises(httpx.ReadTimeout):
        await http.post("/v1/acquire", json=asked, headers=key, timeout=0.3)
    await until(node, one, "queue", held=True)
    again = asyncio.create_task(http.post("/v1/acquire", json=asked, headers=key))
    await until(node, one, "queue", held=True, waiters=1)
    await http.post("/v1/release", json={"lock_id": first["lock_id"]})
    granted = await again
    assert (granted.status_code, granted.headers.get("idempotent-replayed")) == (200, None), "it ran again"
    await until(node, one, "queue", held=True)


@pytest.mark.usefixtures("steady_clock")
async def test_lock_granted_after_a_disconnect_goes_to_the_retry_or_is_released(
    node: Node, one: Router, http: httpx.AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(idempotency, "ABANDONED_S", 3.0)
    session = (await http.post("/v1/sessions", json={})).json()["session"]
    for name, comes_again in (("mine", True), ("nobody's", False)):
        key = {"Idempotency-Key": name}
        first = (await http.post("/v1/acquire", json={"name": name})).json()
        asked = {"name": name, "wait_ms": 60_000, "session": session}
        with pytest.raises(httpx.ReadTimeout):
            await http.post("/v1/acquire", json=asked, headers=key, timeout=0.3)
        await http.post("/v1/release", json={"lock_id": first["lock_id"]})
        if comes_again:
            again = await http.post("/v1/acquire", json=asked, headers=key)
            assert (again.status_code, again.headers["idempotent-replayed"]) == (200, "true")
            assert again.json()["token"] > first["token"]
        else:
            await until(node, one, name)
    await until(node, one, "mine", held=True)


async def test_stopping_router_does_not_replay_a_grant_that_it_has_undone(node: Node, one: Router) -> None:
    cache, caller, asked = idempotency.IdempotencyCache(), node.caller(one, request=REQUEST), Acquire(name="undone")
    cached = await cache.run_once(caller, "acquire", asked, lambda: one.operations.acquire(caller, asked))
    cached.record_delivery(False)
    cache.close()
    assert not cache.has_request(caller)


@pytest.mark.usefixtures("steady_clock")
async def test_stopping_router_releases_undelivered_grants(
    node: Node, one: Router, two: Router, http: httpx.AsyncClient
) -> None:
    first = (await http.post("/v1/acquire", json={"name": "stops"})).json()
    asked = {"name": "stops", "wait_ms": 60_000}
    with pytest.raises(httpx.ReadTimeout):
        await http.post("/v1/acquire", json=asked, headers={"Idempotency-Key": "stops"}, timeout=0.3)
    await two.operations.release(node.caller(two), Release(lock_id=first["lock_id"]))
    await until(node, two, "stops", held=True)
    await one.close()
    await until(node, two, "stops")


@pytest.mark.usefixtures("steady_clock")
async def test_abandoning_a_request_keeps_the_grant_that_its_retry_received_on_another_router(
    node: Node, one: Router, two: Router, http: httpx.AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(idempotency, "ABANDONED_S", 2.5)
    await two.listen_http("127.0.0.1", 0, None)
    assert two.http is not None
    other, key = f"http://{two.http.address}", {"Idempotency-Key": "copies"}
    first = (await http.post("/v1/acquire", json={"name": "copies"})).json()
    asked = {"name": "copies", "wait_ms": 60_000}
    with pytest.raises(httpx.ReadTimeout):
        await http.post("/v1/acquire", json=asked, headers=key, timeout=0.3)
    await http.post("/v1/release", json={"lock_id": first["lock_id"]})
    await until(node, one, "copies", held=True)
    granted = (await http.post(f"{other}/v1/acquire", json=asked, headers=key)).json()
    await asyncio.sleep(2 * idempotency.ABANDONED_S)  # The router's timer runs in this event loop.
    assert (await http.post("/v1/acquire", json={"name": "copies"})).status_code == 409
    held = await http.post("/v1/check", json={"lock_id": granted["lock_id"]})
    assert held.json() == {"held": True}


async def test_steal_that_timed_out_has_an_unknown_outcome_and_is_not_repeated(
    node: Node, one: Router, http: httpx.AsyncClient
) -> None:
    key = {"Idempotency-Key": "steal"}
    await http.post("/v1/acquire", json={"name": "steal", "ttl_ms": 30_000})
    tried = await http.post("/v1/acquire", json={"name": "steal"})
    asked = {"name": "steal", "steal": True, "wait_ms": 100}
    stolen, again = [await http.post("/v1/acquire", json=asked, headers=key) for _ in range(2)]
    assert [(each.json()["code"], each.json()["definite"]) for each in (tried, stolen, again)] == [
        ("lock-timeout", True),
        ("lock-timeout", False),
        ("lock-timeout", False),
    ]
    assert (stolen.headers.get("idempotent-replayed"), again.headers["idempotent-replayed"]) == (None, "true")


async def test_rejected_request_runs_again_with_same_idempotency_key(
    node: Node, one: Router, http: httpx.AsyncClient
) -> None:
    key = {"Idempotency-Key": "anew"}
    first = (await http.post("/v1/acquire", json={"name": "anew"})).json()
    refused = await http.post("/v1/acquire", json={"name": "anew", "ttl_ms": 9_000}, headers=key)
    assert (refused.status_code, refused.headers.get("idempotent-replayed")) == (409, None)
    await http.post("/v1/release", json={"lock_id": first["lock_id"]})
    had = await http.post("/v1/acquire", json={"name": "anew", "ttl_ms": 9_000}, headers=key)
    assert (had.status_code, had.headers.get("idempotent-replayed")) == (200, None)
