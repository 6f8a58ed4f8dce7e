"""Tests for the connections of Redis clients: authentication, pipelines, transactions, limits and shutdown."""

from __future__ import annotations

import asyncio
import logging
import socket
from itertools import count

import pytest

from holdfast_common.extensions import is_extension
from holdfast_common.protocol.admin.requests import CreateKey, RevokeKey
from holdfast_common.protocol.security.api_keys import split_key
from holdfast_router.operations.redis_keys import service as keys
from holdfast_router.operations.requests import Acquire, Release
from holdfast_router.resp import connection, server, steps
from holdfast_router.resp.connection import PIPELINED_BYTES_MAX, PIPELINED_MAX
from holdfast_router.resp.protocol import ANONYMOUS_BYTES_MAX, COMMAND_BYTES_MAX
from holdfast_router.resp.session import QUEUED_MAX
from holdfast_router.turns import TURN_COST, loop_turns
from tests.router.resp.raw_client import listening, packed
from tests.router.routers import LOCKER, OTHER, PREFIXED, READER
from tests.support.polling import until
from tests.support.tenants import key_text

pytestmark = pytest.mark.timeout(60)
NUMBERS = count()

patches_the_router = pytest.mark.skipif(is_extension(connection.__name__), reason="limits and methods are compiled in")


@pytest.fixture(autouse=True)
def _long_deadlines(monkeypatch):
    """Keep commands from reaching their deadline when the machine stalls."""
    monkeypatch.setattr(steps, "THROTTLED_MS_MAX", 50_000)
    for module, name in ((keys, "DEADLINE_MS"), (keys, "THROTTLED_MS_MAX"), (server, "START_MS_MAX")):
        monkeypatch.setattr(module, name, 50_000)


@pytest.fixture
async def dial(node, router):
    async with listening(router, node.key) as dial:
        yield dial


@pytest.fixture
def key():
    return f"key-{next(NUMBERS)}-"


class Gate:
    """Holds commands back before they reach the cluster, like a slow group."""

    def __init__(self, run):
        self._run = run
        self.waiting = []
        self.callers = []
        self._is_open = False

    async def run(self, caller, *arguments, **options):
        self.callers.append(caller)
        if not self._is_open:
            self.waiting.append(event := asyncio.Event())
            await event.wait()
        return await self._run(caller, *arguments, **options)

    async def holds(self, commands):
        """Check that exactly this many commands have started, after the router has had turns to start more."""
        await until(lambda: len(self.waiting) >= commands, 60)
        for _ in range(50):
            await asyncio.sleep(0)
        assert len(self.waiting) == commands

    def open(self):
        """Let the commands pass, the last one first."""
        self._is_open = True
        for event in reversed(self.waiting):
            event.set()


@pytest.fixture
def gate(router, monkeypatch):
    gate = Gate(router.operations.keys.run)
    monkeypatch.setattr(router.operations.keys, "run", gate.run)
    return gate


def codes(replies):
    return [reply.split()[0] for reply in replies]


# Authentication and connection commands.


async def test_only_valid_key_authenticates(dial, node):
    client, wrong = await dial(None), key_text("unknown")
    replies = await client.pipeline("PING", "HELLO 3", f"AUTH {wrong}", f"HELLO 3 AUTH a {wrong}", "GET a", "MULTI")
    assert codes(replies) == ["-NOAUTH", "-NOAUTH", "-WRONGPASS", "-WRONGPASS", "-NOAUTH", "-NOAUTH"]
    assert await client.pipeline(f"AUTH anybody {node.key}", "GET a") == ["+OK", "$-1"]


async def test_each_reply_uses_the_protocol_and_database_of_its_command(dial, node, key):
    client = await dial()
    hello = f"HELLO 3 AUTH default {node.key} SETNAME worker"
    replies = await client.pipeline(f"GET {key}", hello, "SELECT 2", f"SET {key} v", "SELECT 0", f"GET {key}")
    assert replies.pop(1)[:6] == ["server", "redis", "version", "7.0.0", "proto", ":3"]
    assert replies == ["$-1", "+OK", "+OK", "+OK", "_"]
    assert await client.call(f"GET db2/{key}") == "v"


async def test_connection_commands(dial, node):
    client = await dial()
    expected = {
        "ping": "+PONG",
        "PING a": "a",
        "PING a b": "-ERR wrong number of arguments for 'ping' command",
        "ECHO a": "a",
        "EVAL return": "-ERR wrong number of arguments for 'eval' command",
        "SCRIPT": "-ERR wrong number of arguments for 'script' command",
        "HELLO 4": "-NOPROTO unsupported protocol version",
        "HELLO 3 AUTH a": "-ERR Syntax error in HELLO option 'AUTH'",
        "SELECT 16": "-ERR DB index is out of range",
        "CLIENT SETINFO lib-name a": "+OK",
        "CLIENT SETNAME 'a b'": "-ERR Client names cannot contain spaces, newlines or special characters.",
        "CLIENT KILL": "-ERR unknown subcommand 'KILL'. CLIENT supports only SETNAME and SETINFO.",
        "INFO REPLICATION": "# Replication\r\nrole:master\r\n",
        "EXEC": "-ERR EXEC without MULTI",
    }
    assert await client.pipeline(*expected) == list(expected.values())
    assert "redis_version:7.0.0\r\n" in await client.call("INFO")
    assert split_key(node.key)[1] not in await client.call(f"AUHT {node.key}")
    client.send("QUIT", "PING")
    assert await client.until_closed() == b"+OK\r\n"


@pytest.mark.parametrize("method", ["POST", "PUT"])
@pytest.mark.parametrize("is_first", [True, False])
async def test_http_request_runs_nothing(dial, node, key, method, is_first, caplog):
    browser = await dial(None)
    if not is_first:
        await browser.call("PING")
    browser.send(f"{method} / HTTP/1.1", "Host: localhost", "", f"AUTH {node.key}", f"SET {key} v", "QUIT")
    expected = b'"detail":"Use a router\'s port for HTTP' if is_first else b"speaks the Redis protocol, not HTTP\r\n"
    assert expected in await browser.until_closed()
    assert "refused a caller" in caplog.messages
    assert await (await dial()).call(f"EXISTS {key}") == ":0"


async def test_revoking_a_key_closes_its_connections(dial, node, router, key):
    admin = node.caller(router)
    made = await router.operations.administer(admin, CreateKey())
    idle, blocked, other = await dial(made.api_key), await dial(made.api_key), await dial()
    assert await blocked.pipeline(f"SET lock:{key} v") == ["+OK"]
    blocked.send("PING", f"BLPOP lock-signal:{key} 0", f"DEL lock:{key}")
    assert await blocked.reply() == "+PONG"
    await router.operations.administer(admin, RevokeKey(key=split_key(made.api_key)[0]))
    idle.send("QUIT")
    assert await idle.until_closed() == b""
    assert codes((await blocked.until_closed()).splitlines()) == [b"-WRONGPASS"] * 2
    assert await other.call(f"GET lock:{key}") == "v"


async def test_traced_command_is_logged_without_its_arguments(dial, router, caplog, key):
    router.tracer.ratio = 1.0
    caplog.set_level(logging.INFO, "holdfast.router")
    client = await dial()
    await client.pipeline(f"set {key} private", """EVAL "return redis.error_reply('private')" 0""")
    records = [each for each in caplog.records if each.message == "answered a request"]
    assert [(each.request, each.status) for each in records] == [("SET", "OK"), ("EVAL", "ERR")]
    assert all(each.trace_id for each in records)


# Pipelines.


async def test_commands_overtake_each_other_only_on_different_keys(dial, gate, key):
    client, a, b = await dial(), f"{key}a", f"{key}b"
    client.send(f"SET db1/{a} 1", "SELECT 1", f"GETSET {a} 2", f"SET {b} 3", f"MGET {a} {b}", f"SETNX {key}c 4")
    await gate.holds(2)
    gate.open()
    assert [await client.reply() for _ in range(6)] == ["+OK", "+OK", "1", "+OK", ["2", "3"], ":1"]


@pytest.mark.parametrize(("padding", "running"), [(1, PIPELINED_MAX), (PIPELINED_BYTES_MAX // 8, 8)])
async def test_pipeline_is_limited_in_commands_and_bytes(dial, gate, padding, running):
    client = await dial()
    client.send(*(packed("HOLDFAST.TOKEN", f"absent-{at}", bytes(padding)) for at in range(running + 20)))
    await gate.holds(running)
    gate.open()
    assert {await client.reply() for _ in range(running + 20)} == {"$-1"}


async def test_deadline_includes_the_wait_for_earlier_commands_except_blpop(dial, gate, key):
    client = await dial()
    client.send("TIME", f"SET lock:{key} v", f"BLPOP lock-signal:{key} 0.2", "TIME")
    await gate.holds(1)
    await until(lambda: gate.callers[0].elapsed_ms() > 100, 60)
    opened_ms = gate.callers[0].with_arrival_now().arrived_ms
    gate.open()
    assert [await client.reply() for _ in range(4)][1:3] == ["+OK", "*-1"]
    assert gate.callers[1].arrived_ms < opened_ms < gate.callers[2].arrived_ms


async def test_commands_still_run_after_the_client_has_hung_up(dial, router, gate, key):
    gone, listening_on = await dial(), await dial()
    gone.send(f"SET {key}a v", f"DEL {key}x {key}y", f"SET {key}b v")
    await gate.holds(1)
    gone.writer.transport.abort()
    listening_on.send(f"GET {key}c")
    listening_on.writer.write_eof()
    await gate.holds(2)
    gate.open()
    assert await listening_on.until_closed() == b"$-1\r\n"
    await until(lambda: not router.resp.connections, 60)
    assert await (await dial()).call(f"EXISTS {key}a {key}b") == ":2"


async def test_internal_error_never_shifts_the_replies(dial, router, monkeypatch, caplog):
    async def fail(*arguments, **options):
        raise RuntimeError

    monkeypatch.setattr(router.operations.keys, "run", fail)
    client = await dial()
    assert codes(await client.pipeline("GET a", "PING")) == ["-UNKNOWN", "+PONG"]
    monkeypatch.setattr(router.operations, "caller", None)
    client.send("AUTH a", "PING")
    assert await client.until_closed() == b""
    assert [each.message for each in caplog.records if each.levelno == logging.ERROR] == ["a request failed"] * 2


# Transactions.


async def test_transaction_runs_only_if_the_watched_key_is_unchanged(dial, key):
    client, other = await dial(), await dial()
    release = ("MULTI", f"DEL {key}", "PING", "EXEC")
    assert await client.pipeline(f"SET {key} mine", f"WATCH {key}", f"GET {key}") == ["+OK", "+OK", "mine"]
    assert await other.call(f"SET {key} theirs") == "+OK"
    assert (await client.pipeline(*release))[-1] == "*-1"
    assert (await other.pipeline(f"WATCH {key}", *release))[-1] == [":1", "+PONG"]


@pytest.mark.parametrize(
    ("commands", "code"),
    [
        (["MULTI", "SET {0} v", "SET {0}2 v"], "-CROSSSLOT"),
        (["WATCH {0}2", "MULTI", "SET {0} v"], "-CROSSSLOT"),
        (["WATCH {0} {0}2", "MULTI", "SET {0} v"], "-EXECABORT"),
        (["MULTI", "SET {0} v", "INCR {0}"], "-EXECABORT"),
        (["MULTI", "SET {0} v", "FLUSHDB"], "-EXECABORT"),
        (["MULTI", "SET {0} v", *["PING"] * QUEUED_MAX], "-EXECABORT"),
        (["MULTI", "SET {0} v", *[f"ECHO {'x' * (COMMAND_BYTES_MAX // 2)}"] * 2], "-EXECABORT"),
        (["MULTI", "SET {0} v", *["EVAL 'for i = 1, 300 do local x = i end' 0"] * 20], "-LIMIT"),
    ],
)
async def test_refused_transaction_writes_nothing(dial, key, commands, code):
    client = await dial()
    *_, executed, found = await client.pipeline(*(each.format(key) for each in commands), "EXEC", f"GET {key}")
    assert (executed[: len(code)], found) == (code, "$-1")
    assert len((await client.pipeline("MULTI", *["PING"] * QUEUED_MAX, "EXEC"))[-1]) == QUEUED_MAX


# Commands without exactly one key.


async def test_command_with_several_keys_reports_a_partial_result(dial, node, router, key):
    client = await dial()
    await router.operations.acquire(node.caller(router), Acquire(name=f"{key}native"))
    await client.pipeline(f"SET {key}a 1", f"SET {key}b 2")
    assert (await client.call(f"DEL {key}a ''")).startswith("-LIMIT a key must be a valid lock name")
    assert await client.call(f"EXISTS {key}a {key}a {key}absent {key}native") == ":3"
    partial = await client.call(f"DEL {key}native {key}a")
    assert (partial.split()[0], partial.rpartition("(")[2]) == ("-LOCKED", "1 of the other keys were deleted)")
    assert await client.call(f"UNLINK {key}a {key}b {key}b") == ":1"


async def test_listings_and_flushes_respect_database_role_and_prefix(dial):
    client, locker, prefixed = await dial(), await dial(LOCKER), await dial(PREFIXED)
    names = [f"mine/{at}" for at in range(12)]
    await client.pipeline(*(f"SET {name} v" for name in names), "SELECT 7", "SET mine/other v")
    assert sorted(await prefixed.call("KEYS mine/1*")) == ["mine/1", "mine/10", "mine/11"]
    assert await (await dial(OTHER)).call("KEYS *") == []
    cursor, found = await locker.call("SCAN 0 MATCH *mine/* COUNT 2")
    while cursor != "0":
        cursor, more = await locker.call(f"SCAN {cursor} count 2 match *mine/*")
        found += more
    assert sorted(found) == sorted(names)
    refused = [await locker.call("FLUSHDB"), await prefixed.call("KEYS *"), await (await dial(READER)).call("SET a v")]
    assert codes(refused) == ["-NOPERM"] * 3
    replies = await client.pipeline("KEYS *", "FLUSHDB", "KEYS *", "SELECT 0", "GET mine/1", "FLUSHALL", "GET mine/1")
    assert replies == [["mine/other"], "+OK", [], "+OK", "v", "+OK", "$-1"]


@pytest.mark.parametrize("stem", ["many/", "{many}/"])
async def test_scan_returns_many_keys_in_few_pages_whatever_the_count(dial, stem):
    client, names = await dial(), [f"{stem}{at}" for at in range(250)]
    await client.pipeline("SELECT 5", *(f"SET {name} v" for name in names))
    cursor, pages = None, []
    while cursor != "0":
        cursor, page = await client.call(f"SCAN {cursor or 0} MATCH {stem}* COUNT 1")
        pages.append(page)
    assert sorted(name for page in pages for name in page) == sorted(names)
    assert len(pages) <= 3
    await client.call("FLUSHDB")


async def test_blpop_waits_until_the_lock_is_free_or_the_client_is_gone(dial, node, router, key):
    client, gone, caller = await dial(), await dial(), node.caller(router)
    grant = await router.operations.acquire(caller, Acquire(name=f"lock:{key}"))
    assert await client.call(f"BLPOP lock-signal:{key} 0.01") == "*-1"
    assert "only for one key" in await client.call("BLPOP jobs 1")
    for each in (client, gone):
        each.send("PING", f"BLPOP lock-signal:{key} 0")
        await each.reply()
    gone.writer.close()
    await until(lambda: len(router.resp.connections) == 1, 60)
    await router.operations.release(caller, Release(lock_id=grant.lock_id))
    assert await client.reply() == [f"lock-signal:{key}", "1"]


# Limits and shutdown.


async def test_size_limit_rises_with_authentication(dial, node):
    client, large = await dial(None), packed("ECHO", "x" * ANONYMOUS_BYTES_MAX)
    replies = await client.pipeline(large, f"AUTH {node.key}", large, packed("SET", "a", bytes(1 << 20)), "PING")
    assert replies[0].startswith("-LIMIT a command must be at most 4096 bytes")
    assert replies[3].startswith("-LIMIT a command must be at most 65536 bytes")
    assert (len(replies[2]), replies[4]) == (ANONYMOUS_BYTES_MAX, "+PONG")


@patches_the_router
async def test_connection_without_key_or_with_incomplete_command_is_closed(dial, monkeypatch):
    idle, slow = await dial(), await dial()
    monkeypatch.setattr(connection, "LOGIN_S", 0.02)
    monkeypatch.setattr(connection, "UNFINISHED_S", 0.02)
    slow.send(b"*2\r\n")
    assert await slow.until_closed() == await (await dial(None)).until_closed() == b""
    assert await idle.call("PING") == "+PONG"


@pytest.mark.long
@patches_the_router
async def test_client_that_stops_reading_is_not_read_from_and_then_disconnected(dial, router, monkeypatch):
    monkeypatch.setattr(connection, "STALLED_S", 0.5)
    client, sent = await dial(), 0
    client.writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
    client.writer.transport.pause_reading()
    while router.resp.connections:
        if not client.writer.transport.get_write_buffer_size() and not client.writer.is_closing():
            client.send(packed("ECHO", bytes(60_000)) * 10)
            sent += 600_000
        await asyncio.sleep(0.001)
    assert sent < 64 << 20


async def test_anonymous_connections_from_one_address_are_limited(node, router, monkeypatch):
    monkeypatch.setattr(server, "CONNECTIONS_PER_ADDRESS_MAX", 1)
    async with listening(router, node.key) as dial:
        first = await dial(None)
        assert await (await dial(None)).until_closed() == b"-ERR max number of clients reached\r\n"
        first.writer.close()
        await until(lambda: not router.resp.connections, 60)
        await dial()


async def test_tenant_at_its_limit_of_commands_can_release_and_leaves_room(node, router, gate, monkeypatch, key):
    monkeypatch.setattr(server, "COMMANDS_MAX", 16)
    async with listening(router, node.key) as dial:
        busy, holder, other = await dial(), await dial(), await dial(OTHER)
        busy.send(*(f"GET {key}{at}" for at in range(7)))
        await gate.holds(7)
        assert codes(await holder.pipeline("MGET a b")) == ["-TRYAGAIN"]
        holder.send(f"DEL {key}")
        other.send(f"GET {key}")
        await gate.holds(9)
        gate.open()
        assert (await holder.reply(), await other.reply()) == (":0", "$-1")


LONG_SCRIPT = "EVAL 'for i = 1, 450 do local x = i end return 1' 0"


@pytest.mark.parametrize(
    "costly",
    [
        LONG_SCRIPT,
        f"EVAL '{'x = 1 ' * 300} (' 0",
        "ECHO" + " a" * 1000,
        packed("ECHO", bytes(COMMAND_BYTES_MAX)),
        f"EVAL 'local a = ARGV[1] return {{a, a, a, a, a, a, a, a, a, a}}' 0 {'a' * 900}",
        f"KEYS paced{'*' * 900}",
    ],
    ids=["run", "parsing", "arguments", "skipped", "reply", "pattern"],
)
@patches_the_router
async def test_costly_command_is_charged_to_its_tenant(dial, node, router, monkeypatch, costly):
    client, turns, costs = await dial(), loop_turns(), []
    await client.call("SET paced v")
    for name in ("charge", "try_spend"):
        spend = getattr(turns, name)
        monkeypatch.setattr(turns, name, lambda *paid, spend=spend: costs.append(paid) or spend(*paid))
    await client.call(costly)
    assert (paid := max(costs, key=lambda each: each[1]))[1] > TURN_COST // 2
    assert paid[0] == node.caller(router).tenant


async def test_script_without_a_turn_is_rejected_while_other_tenants_are_served(dial, node, router, gate, monkeypatch):
    monkeypatch.setattr(steps, "THROTTLED_MS_MAX", 10)
    client, other = await dial(), await dial(OTHER)
    client.send("GET a", f"{LONG_SCRIPT[:-1]} 1 a")
    await gate.holds(1)
    loop_turns().charge(tenant := node.caller(router).tenant, debt := 1 << 50)
    monkeypatch.setattr(gate, "_run", lambda *_, **__: asyncio.sleep(0))
    gate.open()
    assert codes([await client.reply(), await client.reply()]) == ["$-1", "-TRYAGAIN"]
    assert await other.call("PING") == "+PONG"
    loop_turns().charge(tenant, -debt)


async def test_long_pipelines_of_several_connections_are_all_answered(dial):
    clients = [await dial() for _ in range(3)]
    commands = ["ECHO" + " a" * 200, LONG_SCRIPT, "PING"] * 10
    for replies in await asyncio.gather(*(each.pipeline(*commands) for each in clients)):
        assert codes(replies) == ["-ERR", ":1", "+PONG"] * 10


async def test_command_that_has_waited_too_long_is_not_started(dial, gate, monkeypatch, key):
    client = await dial()
    client.send(f"GET {key}", f"SET {key} v")
    await gate.holds(1)
    monkeypatch.setattr(server, "START_MS_MAX", 0)
    gate.open()
    assert codes([await client.reply(), await client.reply()]) == ["$-1", "-TRYAGAIN"]
    assert len(gate.callers) == 1


async def test_shutdown_finishes_running_commands_and_rejects_the_rest(dial, router, gate, monkeypatch, key):
    monkeypatch.setattr(server, "FAREWELL_S", 60)
    idle, client = await dial(), await dial()
    client.send("EVAL 'return 0' 0", f"SET {key} v")
    await gate.holds(1)
    finishing = asyncio.create_task(router.resp.finish())
    assert await idle.until_closed() == b""
    gate.open()
    assert codes((await client.until_closed()).splitlines()) == [b":0", b"-TRYAGAIN"]
    await finishing


async def test_command_that_shutdown_cancels_has_an_unknown_outcome(dial, router, gate, monkeypatch, key):
    monkeypatch.setattr(server, "FAREWELL_S", 0.01)
    client = await dial()
    client.send(f"SET {key} v NX")
    await gate.holds(1)
    await router.resp.finish()
    assert (await client.until_closed()).startswith(b"-UNKNOWN")
