"""Tests the size and time limits of the SDK handshake, and the errors with which connections are closed."""

from __future__ import annotations

import asyncio
import socket
import struct
from collections.abc import AsyncIterator

import msgspec
import pytest

from holdfast_common.protocol.errors import Code
from holdfast_common.protocol.frames import Kind, OperationBatch, encode
from holdfast_common.protocol.limits import (
    HELLO_BYTES_MAX,
    KEEPALIVE_IDLE_S,
    MESSAGE_BYTES_MAX,
    PROTOCOL_VERSION,
    UNACKNOWLEDGED_MS_MAX,
)
from holdfast_common.protocol.messages import NO_NEW_WORK, Hello, Msg, Request, Role, decode_refusal
from holdfast_common.protocol.stream import pack
from holdfast_common.servers import connections
from holdfast_router.sdk import listener
from holdfast_router.sdk.listener import REQUEST_BYTES_MAX
from tests.router.sdk.listening import KEY, META, Router, hello, turned_away
from tests.shard.node.processes import Caller
from tests.support.tenants import key_of, key_text, meta_of, tenant_of


@pytest.fixture
async def router(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Router]:
    monkeypatch.setattr(listener, "HOLDER_WAIT_S", 30.0)
    router = Router()
    await router.start()
    yield router
    router.server.close()
    await Caller.close_all()
    router.listener.close()


async def test_hello_and_later_requests_have_separate_size_limits(router: Router) -> None:
    router.hears()
    assert len(hello(HELLO_BYTES_MAX)) == HELLO_BYTES_MAX
    caller = await router.caller((Msg.HELLO, hello(HELLO_BYTES_MAX)))
    assert (await caller.next())[0] == Msg.WELCOME
    assert router.connections[0].body_bytes_max == REQUEST_BYTES_MAX
    assert await turned_away(await router.caller((Msg.HELLO, hello(HELLO_BYTES_MAX + 1)))) == Code.TOO_LARGE
    assert await turned_away(await router.caller((Msg.OPS, bytes(HELLO_BYTES_MAX + 1)))) == Code.TOO_LARGE


async def test_second_hello_is_rejected_even_while_first_is_waiting(router: Router) -> None:
    twice = [(int(Msg.HELLO), hello())] * 2
    assert await turned_away(await router.caller(*twice)) == Code.BAD_MESSAGE
    router.hears()
    caller = await router.caller(*twice)
    assert [(await caller.next())[0] for _ in range(3)] == [Msg.WELCOME, Msg.TABLE, Msg.ROLES]
    assert await turned_away(caller) == Code.BAD_MESSAGE


async def test_hello_waits_until_meta_group_is_reached(router: Router, monkeypatch: pytest.MonkeyPatch) -> None:
    good = await router.caller((Msg.HELLO, hello()))
    bad = await router.caller((Msg.HELLO, hello(key="hf_wrong")))
    eager = await router.caller((Msg.HELLO, hello()), (Msg.STATUS, b""))
    assert await turned_away(eager) == Code.UNAVAILABLE
    router.listener.welcome_waiting()
    assert good.messages.empty()
    router.hears()
    router.listener.welcome_waiting()
    assert (await good.next())[0] == Msg.WELCOME
    assert await turned_away(bad) == Code.UNAUTHENTICATED
    router.hears_nothing()
    monkeypatch.setattr(listener, "HOLDER_WAIT_S", 0.05)
    assert await turned_away(await router.caller((Msg.HELLO, hello()))) == Code.UNAVAILABLE


async def test_waiting_handshakes_are_limited_in_number_and_a_disconnect_frees_a_place(
    router: Router, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(listener, "HELLOS_WAITING_MAX", 2)
    first = await router.caller((Msg.HELLO, hello()))
    second = await router.caller((Msg.HELLO, hello()))
    assert await turned_away(await router.caller((Msg.HELLO, hello()))) == Code.OVERLOADED
    first.connection.abort()
    async with asyncio.timeout(10):
        while not router.connections[0].closed:
            await asyncio.sleep(0.001)
    third = await router.caller((Msg.HELLO, hello()))
    async with asyncio.timeout(10):
        while len(router.listener._early) < 2:
            await asyncio.sleep(0.001)
    router.hears()
    router.listener.welcome_waiting()
    assert [(await caller.next())[0] for caller in (second, third)] == [Msg.WELCOME] * 2


@pytest.mark.parametrize(
    ("message", "code"),
    [
        (b"GET / HTTP/1.1\r\n\r\n", Code.TOO_LARGE),
        (bytes(64), Code.BAD_MESSAGE),
        (struct.pack("<IBHI", MESSAGE_BYTES_MAX + 1, Msg.HELLO, 0, 0), Code.TOO_LARGE),
        (pack(Msg.HELLO, 0, 0, encode(Hello(PROTOCOL_VERSION + 1, Role.CLIENT, KEY))), Code.VERSION),
        (pack(Msg.HELLO, 0, 0, b"\xc1"), Code.BAD_MESSAGE),
        (pack(Msg.PING, 0, 0, b"") * 1000, Code.BAD_MESSAGE),
    ],
)
async def test_invalid_hello_is_rejected_once_with_error_code(router: Router, message: bytes, code: Code) -> None:
    router.hears()
    caller = await router.caller()
    assert caller.connection.transport is not None
    caller.connection.transport.write(message)
    assert await turned_away(caller) == code


async def test_client_that_sends_no_hello_times_out_with_error(router: Router, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connections, "HELLO_TIMEOUT_S", 0.05)
    assert await turned_away(await router.caller()) == Code.BAD_MESSAGE


async def test_accepted_connection_has_tcp_keepalive_and_user_timeout(router: Router) -> None:
    router.hears()
    caller = await router.caller((Msg.HELLO, hello()))
    await caller.next()
    (connection,) = router.connections
    assert connection.transport is not None
    accepted = connection.transport.get_extra_info("socket")
    assert accepted.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
    idle = getattr(socket, "TCP_KEEPIDLE", None) or getattr(socket, "TCP_KEEPALIVE", None)
    assert idle is not None
    assert accepted.getsockopt(socket.IPPROTO_TCP, idle) == KEEPALIVE_IDLE_S
    if hasattr(socket, "TCP_USER_TIMEOUT"):
        assert accepted.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT) == UNACKNOWLEDGED_MS_MAX


async def test_router_without_nodes_disconnects_and_rejects_clients(router: Router) -> None:
    router.hears()
    caller = await router.caller((Msg.HELLO, hello()))
    assert [(await caller.next())[0] for _ in range(3)] == [Msg.WELCOME, Msg.TABLE, Msg.ROLES]
    router.alone = True
    router.listener.disconnect_all(listener.NO_NODES_REFUSAL)
    kind, _, _, body = await caller.next()
    assert (kind, decode_refusal(body).code) == (Msg.REFUSED, Code.UNAVAILABLE)
    await caller.closed.wait()
    late = await router.caller((Msg.HELLO, hello()))
    kind, _, _, body = await late.next()
    assert (kind, decode_refusal(body).code) == (Msg.REFUSED, Code.UNAVAILABLE)
    await late.closed.wait()
    router.alone = False
    again = await router.caller((Msg.HELLO, hello()))
    assert (await again.next())[0] == Msg.WELCOME


async def test_router_without_any_leader_rejects_new_clients(router: Router, monkeypatch: pytest.MonkeyPatch) -> None:
    router.directory.apply_record(META)
    waits = await router.caller((Msg.HELLO, hello()))
    router.listener.welcome_waiting()
    assert waits.messages.empty()
    router.hears()
    router.listener.welcome_waiting()
    assert (await waits.next())[0] == Msg.WELCOME
    router.hears_nothing()
    monkeypatch.setattr(listener, "HOLDER_WAIT_S", 0.05)
    assert await turned_away(await router.caller((Msg.HELLO, hello()))) == Code.UNAVAILABLE


async def test_tenant_may_wait_for_the_status_during_an_outage(router: Router, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(listener, "HOLDER_WAIT_S", 0.2)
    monkeypatch.setattr(listener, "META_WAIT_S", 0.8)
    router.hears()
    router.hears_nothing()
    caller = await router.caller((Msg.HELLO, hello()), (Msg.STATUS, b""))
    assert await turned_away(await router.caller((Msg.HELLO, hello()))) == Code.UNAVAILABLE
    assert [each.connection.closed for each in router.awaiting_status] == [False]
    assert await turned_away(caller) == Code.UNAVAILABLE


async def test_unconfirmed_key_of_a_tenant_gets_no_status(router: Router) -> None:
    router.directory.apply_record(META)
    assert await turned_away(await router.caller((Msg.HELLO, hello()), (Msg.STATUS, b""))) == Code.UNAVAILABLE
    assert not router.awaiting_status


def test_refusal_of_new_work_is_the_one_that_released_sdks_compare() -> None:
    released = [Code.UNAVAILABLE, "this router has lost the meta group and accepts no new work: try another router"]
    assert decode_refusal(encode(released)) == NO_NEW_WORK
    assert "another router" not in str(NO_NEW_WORK.error())


@pytest.fixture
def stale(router: Router) -> Router:
    """Return a router that has lost the meta group but still reaches the leader of a lock group."""
    router.hears()
    router.hears_nothing()
    router.has_leaders = True
    return router


def batch(kind: Kind, lease: int = 0) -> tuple[int, bytes]:
    operations = OperationBatch(1, 1, bytes([kind]), [1], ["name"], [lease], [0], [0], [0], {})
    return Msg.OPS, encode(Request(1000, msgspec.Raw(encode(operations))))


async def test_router_without_meta_group_accepts_known_keys_but_no_administration_client(
    stale: Router, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(listener, "META_WAIT_S", 0.05)
    assert (await (await stale.caller((Msg.HELLO, hello()))).next())[0] == Msg.WELCOME
    admin = encode(Hello(PROTOCOL_VERSION, Role.CLIENT, KEY, agent="admin"))
    assert await turned_away(await stale.caller((Msg.HELLO, admin))) == Code.UNAVAILABLE


async def test_router_without_meta_group_keeps_holder_that_also_has_new_work(stale: Router) -> None:
    caller = await stale.caller((Msg.HELLO, hello()), batch(Kind.KEEPALIVE), batch(Kind.ACQUIRE), (Msg.PING, b""))
    assert [(await caller.next())[0] for _ in range(4)] == [Msg.WELCOME, Msg.TABLE, Msg.ROLES, Msg.PONG]
    assert len(stale.waiting) == 2


async def test_revocation_and_suspension_close_only_affected_connections(router: Router) -> None:
    keys = [key_of(key_text(letter)) for letter in "abc"]
    other = tenant_of(2, key_of(key_text("d")))
    router.hears(meta_of(tenant_of(1, *keys), other))
    callers = [await router.caller((Msg.HELLO, hello(key=key_text(letter)))) for letter in "abcd"]
    for caller in callers:
        assert [(await caller.next())[0] for _ in range(3)] == [Msg.WELCOME, Msg.TABLE, Msg.ROLES]
    router.hears(meta_of(tenant_of(1, *keys[1:], version=2), other, version=2))
    assert await turned_away(callers[0]) == Code.UNAUTHENTICATED
    suspended = tenant_of(1, *keys[1:], version=3, state="suspended")
    router.hears(meta_of(suspended, other, version=3))
    for caller in callers[1:3]:
        assert await turned_away(caller) == Code.FORBIDDEN
    assert await turned_away(await router.caller((Msg.HELLO, hello(key=key_text("b"))))) == Code.FORBIDDEN
    assert await turned_away(await router.caller((Msg.HELLO, hello(key=key_text("a"))))) == Code.UNAUTHENTICATED
    router.hears(meta_of(other, version=4))
    assert await turned_away(await router.caller((Msg.HELLO, hello(key=key_text("b"))))) == Code.UNAUTHENTICATED
    assert not callers[3].connection.closed


async def test_client_whose_key_is_revoked_during_an_admin_change_is_served_nothing_but_its_response(
    router: Router,
) -> None:
    router.hears(meta_of(tenant_of(1, key_of(KEY), key_of(key_text("b")))))
    caller = await router.caller((Msg.HELLO, hello()), (Msg.OPS, b"before"), (Msg.ADMIN, b""))
    assert [(await caller.next())[0] for _ in range(3)] == [Msg.WELCOME, Msg.TABLE, Msg.ROLES]
    router.hears(meta_of(tenant_of(1, key_of(key_text("b")), version=2), version=2))
    caller.connection.send(Msg.OPS, 0, 0, b"after")
    async with asyncio.timeout(10):
        while router.connections[0].received < 4:
            await asyncio.sleep(0.001)
    assert router.waiting == [b"before"]
    assert not caller.closed.is_set()
    router.changing[0].finish_admin_change()
    assert await turned_away(caller) == Code.UNAUTHENTICATED
