"""Tests that a single client cannot exceed the limits in ``protocol/limits.py`` on a router."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import pytest

from holdfast_common.protocol import stream
from holdfast_common.protocol.errors import Code
from holdfast_common.protocol.limits import FAILED_LOGINS_BURST, FAILED_LOGINS_EVERY_S, UNSENT_BYTES_MAX
from holdfast_common.protocol.messages import Msg, Refusal, decode_refusal
from holdfast_common.protocol.stream import pack
from holdfast_common.servers import connections
from holdfast_common.servers.connections import ConnectionLimit
from holdfast_router.sdk.connection import OUTSTANDING_MAX, ClientConnection
from tests.router.sdk.listening import Router, hello, turned_away
from tests.shard.node.processes import Caller

ANSWER_BYTES = 1 << 20


@pytest.fixture
async def router() -> AsyncIterator[Router]:
    router = Router()
    await router.start()
    router.hears()
    yield router
    router.server.close()
    await Caller.close_all()
    router.listener.close()


async def welcomed(router: Router) -> Caller:
    caller = await router.caller((Msg.HELLO, hello()))
    assert [(await caller.next())[0] for _ in range(3)] == [Msg.WELCOME, Msg.TABLE, Msg.ROLES]
    return caller


async def refusal(caller: Caller) -> Refusal:
    kind, _, _, body = await caller.next()
    assert kind == Msg.REFUSED
    async with asyncio.timeout(10):
        await caller.closed.wait()
    return decode_refusal(body)


async def test_invalid_keys_are_throttled_per_address_without_blocking_valid_keys(router: Router) -> None:
    for _ in range(FAILED_LOGINS_BURST):
        assert await turned_away(await router.caller((Msg.HELLO, hello(key="hf_wrong")))) == Code.UNAUTHENTICATED
    for _ in range(2):
        told = await refusal(await router.caller((Msg.HELLO, hello(key="hf_wrong"))))
        assert (told.code, told.quota, told.limit) == (Code.THROTTLED, "failed_logins", FAILED_LOGINS_BURST)
        assert told.retry_after_ms == FAILED_LOGINS_EVERY_S * 1000
        await welcomed(router)
    router.now += told.retry_after_ms / 1000
    router.hears()
    assert await turned_away(await router.caller((Msg.HELLO, hello(key="hf_wrong")))) == Code.UNAUTHENTICATED


async def test_connections_above_tenant_limit_are_rejected_until_one_closes(
    router: Router, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(router.listener._new, "limit", ConnectionLimit(per_address=1, per_tenant=2))
    first, second = await welcomed(router), await welcomed(router)
    told = await refusal(await router.caller((Msg.HELLO, hello())))
    assert (told.code, told.retry_after_ms) == (Code.OVERLOADED, 1000)
    assert not second.connection.closed
    first.connection.abort()
    async with asyncio.timeout(10):
        while len(router.listener) == 2:
            await asyncio.sleep(0.001)
    await welcomed(router)


async def test_slowly_sent_hello_times_out(router: Router, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connections, "HELLO_TIMEOUT_S", 0.2)
    caller = await router.caller()
    assert caller.connection.transport is not None
    greeting = pack(Msg.HELLO, 0, 0, hello(4000))
    for at in range(len(greeting)):
        if caller.closed.is_set():
            break
        caller.connection.transport.write(greeting[at : at + 1])
        await asyncio.sleep(0.01)
    assert await turned_away(caller) == Code.BAD_MESSAGE


async def test_incomplete_request_times_out(router: Router, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(stream, "UNFINISHED_S", 0.2)
    caller = await welcomed(router)
    assert caller.connection.transport is not None
    # A complete message does not reset the timeout of the incomplete one.
    caller.connection.transport.write(pack(Msg.PING, 0, 0, b"") + pack(Msg.OPS, 1, 1, bytes(1000))[:-1])
    assert (await caller.next())[0] == Msg.PONG
    async with asyncio.timeout(10):
        await caller.closed.wait()


@pytest.mark.usefixtures("steady_clock")
async def test_stream_of_fragmented_messages_does_not_time_out(router: Router, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(stream, "UNFINISHED_S", 0.1)
    caller = await welcomed(router)
    assert caller.connection.transport is not None
    ping = pack(Msg.PING, 0, 0, bytes(20))
    caller.connection.transport.write(ping[:15])
    for _ in range(30):
        # Each write completes one message and starts the next.
        caller.connection.transport.write(ping[15:] + ping[:15])
        await asyncio.sleep(0.01)
    assert not caller.closed.is_set()


def flood(router: Router, monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Make the router answer each STATUS with 1 MiB. Return a list that records the unsent bytes after each
    response."""
    unsent: list[int] = []

    def answer(caller: ClientConnection, request: int) -> None:
        caller.connection.send(Msg.STATUS, 0, request, bytes(ANSWER_BYTES))
        caller.connection.flush()
        if caller.connection.transport is not None and not caller.connection.closed:
            unsent.append(caller.connection.transport.get_write_buffer_size())

    monkeypatch.setattr(router.listener, "_on_status", answer)
    return unsent


async def test_router_pauses_reading_from_client_that_stops_reading(
    router: Router, monkeypatch: pytest.MonkeyPatch
) -> None:
    unsent = flood(router, monkeypatch)
    caller = await welcomed(router)
    transport = caller.connection.transport
    assert transport is not None
    transport.pause_reading()
    (connection,) = (each for each in router.connections if not each.closed)
    there = router.listener._callers[connection]
    asked = 0
    async with asyncio.timeout(10):
        while not there.paused:
            transport.write(pack(Msg.STATUS, 0, asked + 1, b""))
            asked += 1
            while len(unsent) < asked and not there.paused:
                await asyncio.sleep(0.001)
    transport.write(pack(Msg.STATUS, 0, 1, b"") * 10)
    await asyncio.sleep(0.05)
    assert len(unsent) == asked
    assert max(unsent) <= 2 * ANSWER_BYTES
    # A client that resumes reading receives all responses.
    transport.resume_reading()
    for _ in range(asked + 10):
        assert len((await caller.next())[3]) == ANSWER_BYTES
    assert not caller.closed.is_set()


async def test_client_that_stops_reading_is_disconnected(router: Router, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(stream, "STALLED_S", 0.2)
    flood(router, monkeypatch)
    caller = await welcomed(router)
    transport = caller.connection.transport
    assert transport is not None
    transport.pause_reading()
    for number in range(20):
        transport.write(pack(Msg.STATUS, 0, number + 1, b""))
    (connection,) = (each for each in router.connections if not each.closed)
    async with asyncio.timeout(10):
        while not connection.closed:
            await asyncio.sleep(0.001)


async def test_connection_is_closed_when_unsent_bytes_exceed_limit(router: Router) -> None:
    """Pausing reads is not enough, because broadcasts and responses to earlier requests still accumulate."""
    caller = await welcomed(router)
    assert caller.connection.transport is not None
    caller.connection.transport.pause_reading()
    (connection,) = (each for each in router.connections if not each.closed)
    for _ in range(2 * UNSENT_BYTES_MAX // ANSWER_BYTES + 8):
        connection.send(Msg.EVENTS, 1, 0, bytes(ANSWER_BYTES))
        connection.flush()
    assert connection.closed


async def test_router_pauses_reading_from_client_with_too_many_requests_in_flight(
    router: Router, monkeypatch: pytest.MonkeyPatch
) -> None:
    asked: list[ClientConnection] = []

    def ask(caller: ClientConnection, request: int) -> None:
        caller.asked()
        asked.append(caller)

    monkeypatch.setattr(router.listener, "_on_status", ask)
    caller = await welcomed(router)
    assert caller.connection.transport is not None
    for _ in range(4):
        caller.connection.transport.write(pack(Msg.STATUS, 0, 1, b"") * OUTSTANDING_MAX)
        await asyncio.sleep(0.05)
    assert asked[0].paused
    before = len(asked)
    for _ in range(before):
        asked[0].finish_request()
    async with asyncio.timeout(10):
        while len(asked) == before:
            await asyncio.sleep(0.001)
