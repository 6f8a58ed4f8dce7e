"""Tests that the stream yields the same messages however it is fragmented, and that invalid input closes it."""

from __future__ import annotations

import asyncio
import struct
import tracemalloc
from unittest.mock import Mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from holdfast_common.protocol import stream
from holdfast_common.protocol.errors import BadMessage, Code, HoldfastError, TooLarge
from holdfast_common.protocol.frames import encode
from holdfast_common.protocol.limits import MESSAGE_BYTES_MAX
from holdfast_common.protocol.messages import Msg, Refusal, decode_refusal
from holdfast_common.protocol.stream import HEADER_BYTES, Connection, Splitter, pack
from tests.support.polling import until

messages = st.lists(
    st.tuples(st.integers(1, 63), st.integers(0, 65535), st.integers(0, 2**32 - 1), st.binary(max_size=60)), max_size=8
)


@given(messages, st.lists(st.integers(1, 40), max_size=40))
def test_fragmentation_does_not_change_messages(sent: list[tuple[int, int, int, bytes]], cuts: list[int]) -> None:
    data = b"".join(pack(*message) for message in sent)
    splitter, got, at = Splitter(), [], 0
    for cut in [*cuts, len(data) or 1]:
        got += list(splitter.feed(data[at : at + cut]))
        at += cut
    got += list(splitter.feed(data[at:]))
    assert got == sent


@given(messages, st.integers(1, 30), st.integers(0, 40))
def test_oversized_body_is_skipped_and_stream_continues(
    sent: list[tuple[int, int, int, bytes]], cut: int, limit: int
) -> None:
    data = b"".join(pack(*message) for message in sent)
    splitter, got = Splitter(limit), []
    for at in range(0, len(data), cut):
        got += list(splitter.feed(data[at : at + cut]))
    assert got == [(k, g, r, body if len(body) <= limit else None) for k, g, r, body in sent]


@given(st.binary(min_size=HEADER_BYTES, max_size=200))
def test_random_bytes_yield_messages_or_protocol_error(data: bytes) -> None:
    try:
        list(Splitter(100).feed(data))
    except (BadMessage, TooLarge):
        pass


def test_invalid_header_raises_protocol_error() -> None:
    with pytest.raises((BadMessage, TooLarge)):
        list(Splitter().feed(b"GET / HTTP/1.1\r\n"))
    with pytest.raises(BadMessage, match="another protocol"):
        list(Splitter().feed(struct.pack("<IBHI", 1, 99, 0, 0)))
    with pytest.raises(TooLarge):
        list(Splitter().feed(struct.pack("<IBHI", MESSAGE_BYTES_MAX + 1, 1, 0, 0)))
    assert list(Splitter().feed(struct.pack("<IBHI", MESSAGE_BYTES_MAX, 1, 0, 0))) == []


def test_oversized_body_is_not_buffered() -> None:
    splitter = Splitter(1000)
    list(splitter.feed(struct.pack("<IBHI", 10_000_000, 1, 0, 0)))
    for _ in range(9):
        list(splitter.feed(bytes(1_000_000)))
    assert len(splitter._buffer) == 0


def test_buffer_is_not_copied_when_a_body_arrives_one_byte_at_a_time() -> None:
    splitter, body = Splitter(), bytes(1 << 20)
    message = pack(4, 1, 1, body)
    assert list(splitter.feed(message[:-200])) == []
    assert list(splitter.feed(message[-200:-199])) == []  # This append makes the buffer reserve room for the rest.
    tracemalloc.start()
    try:
        for at in range(len(message) - 199, len(message) - 1):
            assert list(splitter.feed(message[at : at + 1])) == []
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < len(body) // 2
    assert list(splitter.feed(message[-1:])) == [(4, 1, 1, body)]


async def pair() -> tuple[asyncio.Server, Connection, asyncio.Future[Connection], list[tuple[int, bytes | None]]]:
    loop = asyncio.get_running_loop()
    accepted: asyncio.Future[Connection] = loop.create_future()
    got: list[tuple[int, bytes | None]] = []
    server = await loop.create_server(
        lambda: Connection(
            lambda c, k, g, r, body: got.append((r, body)),
            lambda c, e: None,
            on_open=accepted.set_result,
            body_bytes_max=100,
        ),
        "127.0.0.1",
        0,
    )
    port = server.sockets[0].getsockname()[1]
    _, client = await loop.create_connection(lambda: Connection(lambda *a: None, lambda c, e: None), "127.0.0.1", port)
    return server, client, accepted, got


async def test_messages_arrive_in_order_with_none_in_place_of_an_oversized_body() -> None:
    server, client, _, got = await pair()
    for request in range(100):
        client.send(1, 0, request, bytes(request * 2))
    await until(lambda: len(got) == 100)
    assert got == [(n, bytes(n * 2) if n * 2 <= 100 else None) for n in range(100)]
    client.close()
    server.close()


async def test_close_flushes_queued_messages_and_is_idempotent() -> None:
    server, client, accepted, got = await pair()
    other = await accepted
    client.send(1, 0, 7, b"last")
    client.close()
    await until(lambda: other.closed)
    assert got == [(7, b"last")]
    client.abort()
    client.send(1, 0, 8, b"nobody hears this")
    server.close()


async def test_transport_that_is_already_closing_is_not_closed_again() -> None:
    connection, transport = Connection(lambda *a: None, lambda c, e: None), Mock(is_closing=lambda: True)
    connection.connection_made(transport)
    connection.close()
    connection.abort()
    transport.close.assert_not_called()
    assert connection.closed


async def refusing(garbage: bytes) -> tuple[list[tuple[int, int, int, bytes | None]], Exception | None]:
    """Send ``garbage`` to a server. Return its responses and the error passed to its ``on_closed``."""
    loop = asyncio.get_running_loop()
    ended: asyncio.Future[Exception | None] = loop.create_future()
    server = await loop.create_server(
        lambda: Connection(lambda *a: None, lambda c, e: ended.set_result(e)), "127.0.0.1", 0
    )
    reader, writer = await asyncio.open_connection("127.0.0.1", server.sockets[0].getsockname()[1])
    writer.write(garbage)
    said = list(Splitter().feed(await reader.read()))
    writer.close()
    server.close()
    return said, await ended


@pytest.mark.parametrize(
    ("garbage", "code"),
    [
        (b"GET / HTTP/1.1\r\n\r\n", Code.TOO_LARGE),
        (bytes(64), Code.BAD_MESSAGE),
        (struct.pack("<IBHI", MESSAGE_BYTES_MAX + 1, 1, 0, 0), Code.TOO_LARGE),
        (pack(Msg.PING, 0, 1, b"") + bytes(64), Code.BAD_MESSAGE),
    ],
)
async def test_peer_that_is_out_of_sync_is_refused_with_a_hint_about_the_protocol(garbage: bytes, code: Code) -> None:
    ((kind, _, request, body),), error = await refusing(garbage)
    assert (kind, request) == (Msg.REFUSED, 0)
    refusal = decode_refusal(body or b"")
    assert refusal.code == code
    assert "holdfast/1" in refusal.message
    assert "HELLO" in refusal.message
    assert isinstance(error, HoldfastError)
    assert error.code == code


async def test_receiver_gets_later_messages_until_a_decode_error_closes_the_connection() -> None:
    loop = asyncio.get_running_loop()
    asked: list[int] = []
    received: list[bytes] = []
    ended: asyncio.Future[Exception | None] = loop.create_future()

    def receive(group: int, request: int, body: bytes) -> None:
        received.append(body)
        decode_refusal(body)

    def begin(connection: Connection, kind: int, group: int, request: int, body: bytes | None) -> None:
        asked.append(request)
        connection.receivers[2] = receive

    server = await loop.create_server(
        lambda: Connection(begin, lambda c, error: ended.set_result(error), body_bytes_max=100), "127.0.0.1", 0
    )
    _, writer = await asyncio.open_connection("127.0.0.1", server.sockets[0].getsockname()[1])
    good = encode(Refusal(Code.INVALID, "no"))
    bodies = (good, good, bytes(101), b"nonsense", good)
    writer.write(b"".join(pack(2, 0, request, body) for request, body in enumerate(bodies)))
    async with asyncio.timeout(10):
        assert isinstance(await ended, BadMessage)
    assert asked == [0, 2], "on_message gets the first message and the oversized one"
    assert received == [good, b"nonsense"]
    writer.close()
    server.close()


async def test_messages_that_were_read_but_not_yet_handled_are_dropped_after_close() -> None:
    loop = asyncio.get_running_loop()
    got: list[int] = []

    def close_at_once(connection: Connection, kind: int, group: int, request: int, body: bytes | None) -> None:
        got.append(request)
        connection.send(1, 0, request, b"")
        connection.close()
        connection.send(1, 0, 99, b"too late")

    server = await loop.create_server(lambda: Connection(close_at_once, lambda c, e: None), "127.0.0.1", 0)
    reader, writer = await asyncio.open_connection("127.0.0.1", server.sockets[0].getsockname()[1])
    writer.write(b"".join(pack(1, 0, request, b"") for request in range(1, 4)))
    assert await reader.read() == pack(1, 0, 1, b"")
    assert got == [1]
    writer.close()
    server.close()


async def test_close_times_out_if_peer_does_not_read(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(stream, "CLOSING_S", 0.05)
    loop = asyncio.get_running_loop()
    accepted: asyncio.Future[Connection] = loop.create_future()
    ended: asyncio.Future[None] = loop.create_future()
    server = await loop.create_server(
        lambda: Connection(lambda *a: None, lambda c, e: ended.set_result(None), on_open=accepted.set_result),
        "127.0.0.1",
        0,
    )
    reader, writer = await asyncio.open_connection("127.0.0.1", server.sockets[0].getsockname()[1], limit=1024)
    connection = await accepted
    connection.send(1, 0, 0, bytes(MESSAGE_BYTES_MAX))
    connection.close()
    async with asyncio.timeout(10):
        await ended
    writer.close()
    server.close()
    assert reader is not None


async def test_body_size_limit_can_change_between_messages_that_were_read_together() -> None:
    loop = asyncio.get_running_loop()
    got: list[int | None] = []

    def widen(connection: Connection, kind: int, group: int, request: int, body: bytes | None) -> None:
        got.append(None if body is None else len(body))
        connection.body_bytes_max = 20

    server = await loop.create_server(lambda: Connection(widen, lambda c, e: None, body_bytes_max=10), "127.0.0.1", 0)
    _, writer = await asyncio.open_connection("127.0.0.1", server.sockets[0].getsockname()[1])
    writer.write(b"".join(pack(1, 0, 0, bytes(size)) for size in (11, 20, 21)))
    await until(lambda: len(got) == 3)
    assert got == [None, 20, None]
    writer.close()
    server.close()


async def test_peer_that_does_not_read_is_disconnected_at_buffer_limit() -> None:
    loop = asyncio.get_running_loop()
    accepted: asyncio.Future[Connection] = loop.create_future()
    closed: asyncio.Future[Exception | None] = loop.create_future()
    server = await loop.create_server(
        lambda: Connection(
            lambda *a: None, lambda c, e: closed.set_result(e), on_open=accepted.set_result, unsent_bytes_max=1 << 20
        ),
        "127.0.0.1",
        0,
    )
    reader, writer = await asyncio.open_connection("127.0.0.1", server.sockets[0].getsockname()[1], limit=1024)
    connection = await accepted
    for _ in range(200):
        connection.send(1, 0, 0, bytes(1 << 18))
        await asyncio.sleep(0)
        if connection.closed:
            break
    assert isinstance(await closed, TooLarge)
    writer.close()
    server.close()
    assert reader is not None
