"""Tests for the admission of Redis commands: those with many keys, and those of holders while new work is rejected."""

from __future__ import annotations

import asyncio
from hashlib import sha1
from itertools import count
from unittest.mock import AsyncMock

import pytest

from holdfast_common.protocol.admin.requests import CreateKey, CreateTenant
from holdfast_common.protocol.tenants import PLANS
from holdfast_router.operations.redis_keys import holders as key_holders
from holdfast_router.operations.redis_keys import service as keys
from holdfast_router.operations.redis_keys.holders import Allowance, KeyHolders
from holdfast_router.operations.redis_keys.state import STRING, KeyState
from holdfast_router.resp import server
from tests.router.resp.lock_scripts import SCRIPTS
from tests.router.resp.raw_client import listening, packed
from tests.support.polling import until

pytestmark = pytest.mark.timeout(60)
NUMBERS = count()
TAKE_OR_EXTEND = SCRIPTS["acquire or refresh"][0]


def take_or_extend(name, owner):
    return packed("EVAL", TAKE_OR_EXTEND, 1, name, owner, 600_000)


@pytest.fixture
async def api_key(node, router):
    tenant = CreateTenant(f"admission-{next(NUMBERS)}", quotas={"rate": 1, "burst": 100})
    return (await router.operations.administer(node.caller(router, node.operator_key), tenant)).api_key


@pytest.fixture
async def dial(router, api_key, monkeypatch):
    monkeypatch.setattr(keys, "THROTTLED_MS_MAX", 0)
    monkeypatch.setattr(keys, "DEADLINE_MS", 50_000)
    monkeypatch.setattr(server, "START_MS_MAX", 50_000)
    monkeypatch.setattr(server, "COMMANDS_MAX", 8)
    monkeypatch.setattr(key_holders, "COALESCE_S", 0)
    async with listening(router, api_key) as dial:
        yield dial


@pytest.fixture(params=["rate", "call slots"])
async def holder(request, node, router, api_key, dial):
    """Return a client that holds the keys ``lock:a`` and ``set``, and whose tenant has used up a limit."""
    client = await dial()
    assert await client.pipeline("SET lock:a me PX 60000", "ZADD set 1 me") == ["+OK", ":1"]
    if request.param == "rate":
        router.limiter.charge(node.caller(router, api_key).tenant, 1000)
    else:
        for _ in range(4):
            (await dial()).send("BLPOP lock-signal:a 0")
        await until(lambda: sum(len(each.tasks) for each in router.resp.connections) == 4, 60)
    return await dial()


async def test_holder_reads_but_cannot_write_with_read_only_scripts_while_new_work_is_rejected(holder):
    script = "return redis.call(ARGV[1], KEYS[1], unpack(ARGV, 2))"
    sha = await holder.call(packed("SCRIPT", "LOAD", script))
    for start in (("EVAL_RO", script), ("evalsha_ro", sha)):
        for name, *arguments in (("DEL",), ("PEXPIRE", 1), ("SET", "other"), ("PUBLISH", "released")):
            reply = await holder.call(packed(*start, 1, "lock:a", name, *arguments))
            assert reply.startswith("-ERR Write commands are not allowed from read-only scripts.")
        assert await holder.call(packed(*start, 1, "lock:a", "GET")) == "me"
        assert await holder.pipeline("MULTI", packed(*start, 1, "lock:a", "GET"), "EXEC") == ["+OK", "+QUEUED", ["me"]]


async def test_holder_extends_in_every_style_while_new_work_is_rejected(holder):
    sha = sha1(TAKE_OR_EXTEND.encode(), usedforsecurity=False).hexdigest()
    assert (await holder.call(f"EVALSHA {sha} 1 lock:a me 600000")).startswith("-NOSCRIPT")
    assert await holder.call(packed("SCRIPT", "LOAD", TAKE_OR_EXTEND)) == sha
    assert await holder.call(f"EVALSHA {sha} 1 lock:a me 600000") == "+OK"
    assert int((await holder.call("PTTL lock:a"))[1:]) > 60_000
    assert await holder.pipeline("SET lock:a me XX EX 60", "SETEX lock:a 60 me") == ["+OK"] * 2
    assert await holder.pipeline("ZADD set 2 me", "ZSCORE set me") == [":0", "2"]
    replies = await holder.pipeline("WATCH lock:a", "GET lock:a", "MULTI", "EXPIRE lock:a 60", "EXEC")
    assert replies == ["+OK", "me", "+OK", "+QUEUED", [":1"]]
    assert await holder.call("DEL lock:a set") == ":2"


async def test_newcomer_does_not_pass_as_a_holder(holder, monkeypatch):
    scripts = take_or_extend("lock:a", "other"), take_or_extend("free", "me")
    for command in (*scripts, "SET lock:a me NX", "SET lock:a xy", "ZADD set 1 other", "GET free", "MGET lock:a set"):
        assert (await holder.call(command)).startswith("-TRYAGAIN"), command
    # The key expires between the router's read and the write.
    monkeypatch.setattr(key_holders, "read_state", AsyncMock(return_value=KeyState(STRING, b"me", 1, 1, 1)))
    assert (await holder.call(take_or_extend("free", "me"))).startswith("-TRYAGAIN")


async def test_rejected_command_does_not_reveal_whether_a_key_outside_its_prefix_exists(node, router, api_key, dial):
    caller = node.caller(router, api_key)
    confined = await dial((await router.operations.administer(caller, CreateKey(prefix="mine/"))).api_key)
    assert await (await dial()).call("SET taken me PX 60000") == "+OK"
    router.limiter.charge(caller.tenant, 1000)
    assert [reply.split()[0] for reply in await confined.pipeline("GET taken", "GET free")] == ["-NOPERM"] * 2


async def test_holder_extends_with_a_script_that_could_create_while_the_meta_group_is_down(router, dial, monkeypatch):
    client = await dial()
    assert await client.call(take_or_extend("report", "me")) == "+OK"
    silent = property(lambda _: 0.0, lambda *_: None)
    monkeypatch.setattr(type(router.directory), "fresh_until", silent, raising=False)
    assert not router.directory.is_fresh
    assert await client.pipeline(take_or_extend("report", "me"), take_or_extend("report", "other")) == ["+OK", "$-1"]


async def test_command_with_many_keys_is_admitted_and_charged_as_a_batch(dial):
    client, names = await dial(), [f"item/{number}" for number in range(300)]
    await client.pipeline("SET item/1 a", "SET item/299 b")
    assert await client.call(packed("MGET", *names[:256])) == ["$-1", "a", *["$-1"] * 254]
    assert (await client.call("EXISTS a b")).startswith("-TRYAGAIN")
    assert await client.call(packed("DEL", *names)) == ":2"


async def test_lookups_share_only_a_read_that_has_not_been_sent(monkeypatch):
    reads = []

    async def read(*_):
        reads.append(response := asyncio.Future())
        return await response

    monkeypatch.setattr(key_holders, "read_state", read)
    holders = KeyHolders(lambda _: None, lambda _: PLANS["free"].quotas)
    early = asyncio.gather(*(holders.lookup_state(1, "a") for _ in range(1000)))
    await until(lambda: reads, 60)
    late = asyncio.create_task(holders.lookup_state(1, "a"))
    await until(lambda: len(reads) == 2, 60)
    for response, state in zip(reads, ("old", "new"), strict=True):
        response.set_result(state)
    assert (set(await early), await late) == ({"old"}, "new")


async def test_allowances_are_limited_separately(monkeypatch):
    monkeypatch.setattr(key_holders, "RATE_MIN", 0.001)
    holders = KeyHolders(lambda _: None, lambda _: AsyncMock(rate=0))
    uses = [(1, Allowance.READ), (1, Allowance.READ), (1, Allowance.KEYLESS), (2, Allowance.READ)]
    assert [await holders.admit(*use) for use in uses] == [True, False, True, True]
