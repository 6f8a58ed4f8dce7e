"""Tests for the form of the errors that Symfony and django-redis get, and that other clients get ordinary ones."""

from __future__ import annotations

import logging
from base64 import b64encode

import pytest

from holdfast_common.extensions import is_extension
from holdfast_common.protocol.errors import Overloaded
from holdfast_router import turns
from holdfast_router.resp import connection
from tests.router.resp.raw_client import listening, packed
from tests.router.routers import READER

pytestmark = pytest.mark.timeout(60)

OWNER = b64encode(bytes(32))
SCRIPT = "return redis.call('zadd', KEYS[1], 1, 'me')"
INDENTED = "\n" + " " * 12 + SCRIPT


@pytest.fixture
async def dial(router):
    async with listening(router, READER) as dial:
        yield dial


async def read_unparsable_error(client):
    assert await client.reader.readline() == b"*2\r\n"
    error = await client.reply()
    assert await client.reader.readline() == b"\n"
    return error


@pytest.mark.parametrize(
    "arguments", [("k", OWNER), ("k", 1.5, OWNER, 300), ("app:symfony_check_support_time",)], ids=str
)
async def test_error_for_symfony_is_unparsable_and_logged_once(dial, arguments, caplog):
    client = await dial()
    with caplog.at_level(logging.WARNING, "holdfast.router"):
        client.send(*[packed("EVAL", INDENTED, 1, *arguments)] * 2, "PING")
        errors = [await read_unparsable_error(client) for _ in range(2)]
    assert errors[0].startswith("-NOPERM")
    assert await client.reply() == "+PONG"
    assert [record.why for record in caplog.records if "may not show" in record.message] == [errors[0][1:]]


async def test_error_for_symfony_without_a_password_is_unparsable(dial):
    client = await dial(None)
    client.send(packed("EVAL", INDENTED, 1, "k", OWNER))
    assert (await read_unparsable_error(client)).startswith("-NOAUTH")


@pytest.mark.skipif(is_extension(connection.__name__), reason="the methods are compiled in")
async def test_error_for_symfony_is_unparsable_if_its_command_has_no_room_to_wait(dial, monkeypatch):
    client, defer = await dial(), type(turns.loop_turns()).defer

    def defer_only_small_work(self, owner, cost, start, lane=turns.Lane.NEW, size=0):
        if size:
            raise Overloaded("no room")
        defer(self, owner, cost, start, lane)

    monkeypatch.setattr(type(turns.loop_turns()), "defer", defer_only_small_work)
    monkeypatch.setattr(type(turns.loop_turns()), "try_spend", lambda *_: False)
    client.send(packed("EVAL", INDENTED.ljust(turns.SMALL_BYTES), 1, "k", OWNER))
    assert (await read_unparsable_error(client)).startswith("-TRYAGAIN")


@pytest.mark.parametrize(
    ("command", "code"),
    [
        (("EVAL", SCRIPT, 1, "k", OWNER), "-NOPERM"),
        (("EVAL", INDENTED, 1, "k", b64encode(bytes(16))), "-NOPERM"),
        (("EVALSHA", "0" * 40, 1, "k", OWNER), "-NOSCRIPT"),
        (("SET", "k", OWNER), "-NOPERM"),
        (("ZSCORE", "k" * 600, OWNER), "-LIMIT"),
        (("EVAL", "return redis.call('incrby', KEYS[1], 1)", 1, "k"), "-UNSUPPORTED"),
        (("EVAL",), "-ERR"),
    ],
)
async def test_error_for_another_client_is_ordinary(dial, command, code):
    assert (await (await dial()).call(packed(*command))).startswith(code)
