"""Fenced Redis commands declare their real keys and return exact replies."""

from __future__ import annotations

import pytest
import redis
import redis.asyncio

from holdfast import InvalidArgument, OutcomeUnknown
from holdfast.fencing._redis_commands import is_read_only, keys_of
from holdfast.fencing.redis import execute
from tests.sdk.fencing.redis_store import cluster, server, store  # noqa: F401 - fixtures
from tests.support.redis_server import needs_redis

# ruff: noqa: F811 - tests name the imported fixtures

pytestmark = needs_redis

MOVABLE_KEYS = [
    *("LMPOP 2 a b LEFT", "ZMPOP 1 a MIN", "BLMPOP 0 2 a b LEFT", "BZMPOP 0 1 a MAX", "SINTERCARD 2 a b LIMIT 1"),
    *("ZDIFF 2 a b", "ZINTER 2 a b", "ZUNION 1 a WITHSCORES", "ZINTERCARD 2 a b"),
    *("ZDIFFSTORE a 1 b", "ZINTERSTORE a 2 b c", "zunionstore a 2 b c WEIGHTS 1 2"),
    *("SORT a", "SORT a BY store GET # store b", "SORT_RO a ALPHA"),
    *("GEORADIUS a 0 0 1 km STORE b", "GEORADIUSBYMEMBER a store 1 km STOREDIST b"),
    *("XREAD COUNT 1 STREAMS a b 0 0", "XREADGROUP GROUP readers me STREAMS a >"),
    *("MIGRATE host 1 a 0 5", "MIGRATE host 1  0 5 AUTH secret KEYS a b"),
]


@pytest.fixture
def raw(server):
    with redis.Redis.from_url(server.url, protocol=2, decode_responses=True) as raw:
        raw.response_callbacks.clear()
        yield raw


def test_known_key_positions_and_read_only_commands_match_those_of_the_redis_server(raw):
    """Commands that came after Redis 7.0 may be missing from the tables, so newer servers check only the others."""
    is_newer = "redis_version:7.0." not in raw.execute_command("INFO", "server")
    checked = 0
    for container in raw.execute_command("COMMAND"):
        for name, arity, flags, first, last, step, *_ in container[9] or [container]:
            command = (*name.split("|"), *"abcdef")[: arity if arity > 0 else None]
            assert "write" not in flags or not is_read_only(command), name
            if {"noscript", "movablekeys"} & set(flags) or name.endswith("|help") or (is_newer and not first):
                continue
            keys = command[first : last + 1 or None : step] if first else ()
            assert keys_of(command) == keys, name
            assert is_newer or not first or is_read_only(command) == ("readonly" in flags) or name == "memory|usage"
            checked += 1
    assert checked > 150


def test_keys_at_variable_positions_match_those_that_the_redis_server_finds(raw):
    for text in MOVABLE_KEYS:
        command = tuple(text.encode().split(b" "))
        expected = raw.execute_command("COMMAND", "GETKEYS", *command)
        assert sorted(key.decode() for key in keys_of(command)) == sorted(expected), text


def test_redis_cluster_runs_commands_whose_second_word_is_not_a_key(cluster):
    commands = [
        ("XGROUP", "CREATE", "{cart}:events", "streams", "0", "MKSTREAM"),
        ("XREADGROUP", "GROUP", "streams", "me", "STREAMS", "{cart}:events", ">"),
        ("BITOP", "OR", "{cart}:all", "{cart}:a", "{cart}:b"),
        ("ZUNION", 2, "{cart}:a", "{cart}:b"),
        ("PUBLISH", "news", "changed"),
    ]
    assert execute(cluster, "cart", 5, *commands) == [b"OK", None, 0, [], 0]


def test_redis_cluster_refuses_a_second_key_from_another_slot_before_anything_runs(cluster):
    with pytest.raises(redis.exceptions.RedisClusterException, match="same key slot"):
        execute(cluster, "order", 5, ("SET", "order", "x"), ("RENAME", "order", "elsewhere"))
    assert cluster.get("order") is None


def test_malformed_command_gets_the_error_of_redis(store):
    for command in [("ZUNION",), ("ZUNION", "x", "a"), ("XREAD", "STREAMS"), ("BITFIELD", "a", "GET", "i64"), ("NO",)]:
        with pytest.raises(redis.ResponseError):
            execute(store, "cart", 5, command)


@pytest.mark.parametrize("start", [2**53 - 2, 2**60, -(2**53), 2**63 - 4, -(2**63) + 4])
def test_large_counters_are_exact(store, start):
    store.set("a", start)
    store.hset("h", "f", start)
    commands = [("INCR", "a"), (b"incrby", "a", 2), ("DECR", "a"), ("DECRBY", "a", 5), ("HINCRBY", "h", "f", 3)]
    assert execute(store, "cart", 5, *commands) == [start + 1, start + 3, start + 2, start - 3, start + 3]


def test_wide_bit_fields_are_exact(store):
    operations = [
        *("SET", "i64", "#1", -(2**62) - 1, "GET", "i64", 64, "INCRBY", "i64", "#1", 2, "SET", "i64", 64, 2**63 - 1),
        *("OVERFLOW", "FAIL", "INCRBY", "i64", 64, 1, "SET", "u8", 0, 255, "incrby", "u63", 3, 1, "GET", "u54", 70),
    ]
    expected = store.execute_command("BITFIELD", "plain", *operations)
    assert execute(store, "cart", 5, ("BITFIELD", "fenced", *operations)) == [expected]
    assert store.get("fenced") == store.get("plain")
    read = ("BITFIELD_RO", "fenced", "GET", "i64", 64)
    assert execute(store, "cart", 5, read) == [store.execute_command(*read)]


def test_other_large_integers_are_refused_instead_of_rounded(store):
    store.set("a", "x", pxat=2**53 - 1)
    assert execute(store, "cart", 5, ("PEXPIRETIME", "a")) == [2**53 - 1]
    with pytest.raises(OutcomeUnknown, match=r"PEXPIRETIME must be below 2\*\*53") as refusal:
        execute(store, "cart", 5, ("PEXPIREAT", "a", 2**53 + 1), ("PEXPIRETIME", "a"))
    assert not refusal.value.definite
    with pytest.raises(InvalidArgument, match=r"PEXPIRETIME must be below 2\*\*53"):
        execute(store, "cart", 5, ("PEXPIRETIME", "a"))


@pytest.mark.parametrize("protocol", [2, 3])
def test_replies_have_the_same_shape_in_both_redis_protocol_versions(server, store, protocol):
    replies = {
        ("ZADD", "z", 0.1, "m"): 1,
        ("ZSCORE", "z", "m"): b"0.1",
        ("HSET", "h", "f", "v"): 1,
        ("HGETALL", "h"): [b"f", b"v"],
        ("HMGET", "h", "none", "f", "none"): [None, b"v", None],
        ("INCRBYFLOAT", "f", 1.5): b"1.5",
        ("TYPE", "h"): b"hash",
        ("LPOP", "none", 2): None,
        ("SET", "f", 1, "NX"): None,
    }
    with redis.Redis.from_url(server.url, protocol=protocol) as client:
        found = dict(zip(replies, execute(client, "cart", 5, *replies), strict=True))
    assert float(found.pop(("ZSCORE", "z", "m"))) == float(replies.pop(("ZSCORE", "z", "m")))
    assert found == replies


def test_pipeline_is_refused_unless_it_sends_at_once(server, store):
    for pipeline in (store.pipeline(), redis.asyncio.Redis.from_url(server.url).pipeline()):
        with pytest.raises(InvalidArgument, match="got a pipeline"):
            execute(pipeline, "cart", 5, ("SET", "cart", "x"))
    with store.pipeline() as pipeline:
        pipeline.watch("cart")
        assert execute(pipeline, "cart", 5, ("GET", "cart")) == [None]
