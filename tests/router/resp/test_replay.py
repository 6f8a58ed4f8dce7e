"""A router replies to generated commands, transactions and scripts as a real Redis does."""

from __future__ import annotations

from contextlib import closing

import pytest

from holdfast_router.resp.patterns import matches
from tests.support.redis_server import needs_redis

from .replay import Connection, difference, servers
from .sequences import Sequence

pytestmark = [pytest.mark.long, needs_redis]


@pytest.fixture(scope="module")
def urls(tmp_path_factory):
    with servers(tmp_path_factory.mktemp("redis")) as urls:
        yield urls


@pytest.mark.parametrize(("protocol", "seeds"), [(2, range(12)), (3, range(12, 24))], ids=["RESP2", "RESP3"])
def test_generated_sequences_get_the_replies_of_redis(urls, protocol, seeds):
    for seed in seeds:
        found = difference(*urls, seed, protocol)
        assert found is None, found


@pytest.mark.parametrize("protocol", [2, 3])
def test_generated_subscriptions_get_the_replies_of_redis(urls, protocol):
    sequence = Sequence(protocol)
    commands = [command for _ in range(150) for command in sequence.subscription()]
    replies = []
    for url in urls:
        with closing(Connection(url, protocol)) as connection:
            replies.append([connection.run([command], count) for command, count in commands])
    for command, expected, got in zip(commands, *replies, strict=True):
        assert got == expected, command


def test_generated_patterns_match_the_same_keys_as_in_redis(urls):
    sequence = Sequence(0)
    keys = {"".join(sequence.choices("abel[]^-*\\", k=sequence.randint(1, 4))).encode() for _ in range(150)}
    with closing(Connection(urls[0], 2)) as redis:
        redis.run([[b"FLUSHALL"], *([b"SET", key, b""] for key in keys)])
        for pattern in (sequence.pattern().encode() for _ in range(1000)):
            ((_, listed),) = redis.run([[b"KEYS", pattern]])
            assert {key for key in keys if matches(pattern, key)} == {key for _, key in listed}, pattern
