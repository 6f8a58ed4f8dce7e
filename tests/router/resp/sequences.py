"""Generates sequences of commands, transactions and scripts to which Holdfast must reply exactly as Redis does.

No reply depends on how fast a sequence runs. Every TTL is over five hours and differs from all others by at least
1,000 seconds, so nothing expires and comparisons of TTLs have one outcome. The sequences avoid only what Holdfast
refuses by design: a second key in a script or transaction, ``PEXPIREAT`` of a string, and commands outside the subset.
"""

from __future__ import annotations

import hashlib
import random
import time

from tests.support.reentrant_lock import channel_of, enter, leave, record_of, renew

SET_KEY = "set"
"""A key that never becomes a string."""
KEYS = ("a", "a", "a", "b", "lock:{t}:é", "a*[b]", SET_KEY)
VALUES = ("v", "v", "w", "", "1", "0", b"\x00\xff\r\n", "NX", "x" * 300)
MEMBERS = ("m", "n", "o", "", "__write__", b"\xff")
SCORES = ("0", "1", "2", "-1", "1.5", "0.1", "1e3", "inf", "-inf", "+inf", "1700000000123", "1e21", "-0", "0x10", ".5")
BAD_SCORES = ("nan", "", " 1", "1 ", "x", "1e999", "1e-999", "1_0", "1e", "0x", "(", "((1", "Infinity", "5.", "1e-310")
BAD_INTEGERS = ("0", "-1", "-0", "+5", "05", " 5", "5 ", "1.0", "", "x", "1_0", "1e3", "٣", 2**63, 2**63 - 1, -(2**63))
PATTERN_PARTS = ("*", "*", "*", "?", "a", "b", "e", "[", "]", "[a-c]", "[^a]", "[t-l]", "\\", "\\*", "^", "-", "lock:")

SCRIPTS = (
    "if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('del', KEYS[1]) else return 0 end",
    "if redis.call('get', KEYS[1]) ~= ARGV[1] then return 0 end return redis.call('pexpire', KEYS[1], ARGV[2])",
    """local token = redis.call('get', KEYS[1])
    if not token or token ~= ARGV[1] then return 0 end
    local left = redis.call('pttl', KEYS[1])
    if left < 0 then return left end
    redis.call('pexpire', KEYS[1], left + 2000000000)
    return 1""",
    """for _, key in ipairs(KEYS) do if redis.call('exists', key) == 1 then return 0 end end
    for _, key in ipairs(KEYS) do redis.call('set', key, ARGV[1], 'PX', ARGV[2]) end
    return #KEYS""",
    """if redis.call('setnx', KEYS[1], ARGV[1]) == 1 then redis.call('pexpire', KEYS[1], ARGV[2]) return true end
    return redis.pcall('get', KEYS[1]) == ARGV[1]""",
    "local old = redis.call('getset', KEYS[1], ARGV[1]) if old then redis.call('set', KEYS[1], old) end return old",
    "redis.call('set', KEYS[1], ARGV[1]) return redis.error_reply('MINE after a write')",
    "redis.call('del', KEYS[1]) return nil + 1",
    """if redis.call('TYPE', KEYS[1]).ok == 'string' then return false end
    local now = redis.call('TIME')
    now = now[1] * 1000 + math.floor(now[2] / 1000)
    redis.call('ZREMRANGEBYSCORE', KEYS[1], '-inf', 1)
    redis.call('ZADD', KEYS[1], 3, ARGV[2])
    redis.call('PEXPIREAT', KEYS[1], now + ARGV[2])
    return redis.call('ZREVRANGE', KEYS[1], 0, 0, 'WITHSCORES')""",
)
"""Scripts that take a key, a value and a TTL in milliseconds."""


def encoded(word):
    return word if isinstance(word, bytes) else str(word).encode()


class Sequence(random.Random):
    def commands(self, steps):
        """Return the commands of ``steps`` random steps, followed by reads of all that they have left behind."""
        self.ttls_s = [1000 * number for number in self.sample(range(20, 2000), 1980)]
        self.longest_ms = 2_000_000_000
        self.set_share = self.choice((0.05, 0.3, 0.8))
        self.hash_share = self.choice((0.05, 0.3, 0.8))
        kinds = (self.single, self.script, self.known_script, self.transaction, self.several_keys, self.connection)
        kinds += (self.reentrant_lock,)
        commands = [["FLUSHALL"], ["SCRIPT", "FLUSH"], ["SELECT", 0]]
        for kind in self.choices(kinds, (10, 3, 3, 3, 1, 1, 3), k=steps):
            key = self.choice(KEYS)
            commands += kind(key)
            if self.random() < 0.3:
                commands += self.inspect(key)
        commands += [["KEYS", "*"], *(read for key in dict.fromkeys(KEYS) for read in self.inspect(key))]
        return [[encoded(word) for word in command] for command in commands]

    # Steps.

    def inspect(self, key):
        return [["MGET", key], ["PTTL", key], ["ZRANGE", key, 0, -1, "WITHSCORES"], ["HGET", key, "m"]]

    def single(self, key):
        return [self.command(key)]

    def script(self, key):
        """Call a few commands from a script, with their arguments in ``ARGV``."""
        lines, arguments = [], []
        if self.random() < 0.1:
            lines.append(f"redis.call('select', {self.randrange(2)})")
        results = [f"r{number}" for number in range(self.randint(1, 4))]
        for result in results:
            words = []
            for word in self.command(key):
                arguments.append(word)
                words.append(word if type(word) is int and abs(word) < 10**13 else f"ARGV[{len(arguments)}]")
            call = f"{result} = redis.{self.choice(('call', 'pcall', 'pcall'))}({', '.join(map(str, words))})"
            condition = self.choice(("true", "true", "r0", "not r0", "r0 == 1", "r0 == 'v'"))
            lines.append(f"local {call}" if result == "r0" else f"local {result} if {condition} then {call} end")
        lines.append(f"return {self.choice((results[-1], '{' + ', '.join(results) + '}'))}")
        return [[self.choice(("EVAL", "EVAL", "EVAL", "EVAL_RO")), "\n".join(lines), 1, key, *arguments]]

    def known_script(self, key):
        source = self.choice(SCRIPTS)
        digest = hashlib.sha1(source.encode(), usedforsecurity=False).hexdigest()
        arguments = [1, self.choice(KEYS[:-1]) if key == SET_KEY else key, self.choice(VALUES), self.ttl(1000)]
        by_digest = ["EVALSHA", self.choice((digest, digest.upper())), *arguments]
        return self.choice(([["EVAL", source, *arguments]], [by_digest], [["SCRIPT", "LOAD", source], by_digest]))

    def reentrant_lock(self, key):
        """Enter and leave a lock in a hash, or renew two. The renewal's TTL is longer than all earlier ones."""
        if self.random() < 0.2:
            self.longest_ms += 100_000_000
            names = [f"renewed-{number}" for number in range(3)]
            entry = enter(self.choice(names), self.choice(MEMBERS[:2]), self.ttl(1000))
            renewal = renew({name: self.choice(MEMBERS[:2]) for name in names}, self.longest_ms)
            return [entry, renewal, *(["PTTL", name] for name in names), ["DEL", self.choice(names)]]
        key, owner = self.choice(KEYS[:-1]), self.choice(MEMBERS[:2])
        entries = [enter(key, owner, self.ttl(1000)) for _ in range(self.randrange(3))]
        request = self.getrandbits(64)
        release = leave(key, owner, self.ttl(1000), request)
        return [*entries, release, ["EVAL", "redis.call('del', ARGV[1])", 0, record_of(key, request)]]

    def transaction(self, key):
        before = []
        if self.random() < 0.4:
            # Holdfast's WATCH misses a write that changes nothing, so these writes always change something.
            changes = (["DEL", key], ["PEXPIRE", key, self.ttl(1000)], ["ZADD", key, 1, self.ttl(1)], ["UNWATCH"])
            before = [["WATCH", key], *self.choice(([], self.inspect(key), [self.choice(changes)]))]
        queued = [["SELECT", self.randrange(2)]] if not before and self.random() < 0.1 else []
        for _ in range(self.randrange(5)):
            if self.random() < 0.1:
                queued.append(self.choice((["PING"], ["ECHO", "x"], ["MULTI"], ["UNWATCH"], ["NOTHING", "x"])))
            elif self.random() < 0.15 and key != SET_KEY:
                # A router caches the script even if WATCH aborts the transaction, so it gets a digest of its own.
                queued.append(["EVAL", self.choice(SCRIPTS) + " ", 1, key, self.choice(VALUES), self.ttl(1000)])
            else:
                queued.append(self.command(key))
        return [*before, ["MULTI"], *queued, ["EXEC" if self.random() < 0.9 else "DISCARD"]]

    def several_keys(self, key):
        if self.random() < 0.5:
            return [["KEYS", self.pattern()]]
        return [[self.choice(("MGET", "DEL", "UNLINK", "EXISTS")), key, *self.choices(KEYS, k=self.randint(1, 3))]]

    def connection(self, key):
        choices = (
            ["SELECT", self.choice((0, 0, 1, 15))],
            ["SELECT", self.choice((16, -1, "x", "01", 2**31))],
            ["PING", *self.choices(VALUES, k=self.randrange(3))],
            ["ECHO", *self.choices(VALUES, k=self.randrange(3))],
            [self.choice(("EXEC", "DISCARD", "UNWATCH", "FLUSHDB", "WATCH", "KEYS", "EVAL"))],
            ["NOTHING", key, *self.choices(("v", "x" * 100), k=self.randrange(4))],
            ["EVAL", "return {#KEYS, #ARGV}", self.choice((0, 1, 2, -1, "x")), key],
            ["SCRIPT", "EXISTS", hashlib.sha1(SCRIPTS[0].encode(), usedforsecurity=False).hexdigest(), "x"],
        )
        return [self.choice(choices)]

    def subscription(self):
        """Return commands on channels without messages, each with the number of its replies."""
        is_pattern = self.random() < 0.3
        names = ("a-channel:*", "b-channel:*") if is_pattern else ("a-channel", channel_of("idle"), channel_of("{b}c"))
        channels, start = self.choices(names, k=self.randint(1, 3)), "P" * is_pattern
        choices = (
            [([f"{start}SUBSCRIBE", *channels], len(channels))],
            [([f"{start}UNSUBSCRIBE", *channels], len(channels))],
            [([f"{start}UNSUBSCRIBE", *names[1:]], len(names) - 1), *[([f"{start}UNSUBSCRIBE"], 1)] * 2],
            [(self.choice((["PING"], ["PING", "x"], ["PING", 1, 2], ["GET", "idle"], ["GET"], ["NOTHING"])), 1)],
            [(self.choice((["SUBSCRIBE"], ["PUBLISH", channel_of("other"), 0], ["ECHO", "x"])), 1)],
        )
        return self.choice(choices)

    # Commands on one key.

    def command(self, key):
        """Return a command on ``key``, sometimes with an argument too few or too many."""
        if self.random() < 0.3:
            name, *arguments = self.any_type(key)
        elif key != SET_KEY and self.random() < self.hash_share:
            name, *arguments = self.hash()
        elif key == SET_KEY or self.random() < self.set_share:
            name, *arguments = self.sorted_set()
        else:
            name, *arguments = self.string()
        command = [self.word(name), key, *arguments]
        if self.random() < 0.03:
            command.pop()
        elif self.random() < 0.03:
            command.append(key if name in ("DEL", "UNLINK", "EXISTS", "MGET") else "extra")
        return command

    def any_type(self, key):
        flags = self.options("NX", "XX", "GT", "LT")
        choices = [
            [self.choice(("DEL", "UNLINK", "EXISTS", "TYPE", "TTL", "PTTL", "PERSIST", "GET", "MGET"))],
            ["EXPIRE", self.ttl_or_bad(1), *flags],
            ["PEXPIRE", self.ttl_or_bad(1000), *flags],
        ]
        if key == SET_KEY:
            choices.append(["PEXPIREAT", self.choice((int(time.time() * 1000) + self.ttl(1000), 1, "x")), *flags])
        return self.choice(choices[:1] * 2 + choices)

    def string(self):
        value = self.choice(VALUES)
        options = ([self.word("EX"), self.ttl_or_bad(1)], [self.word("PX"), self.ttl_or_bad(1000)])
        options += tuple([self.word(flag)] for flag in ("NX", "XX", "GET", "KEEPTTL"))
        with_options = ["SET", value, *(word for each in self.choices(options, k=self.randrange(4)) for word in each)]
        others = (["SETEX", self.ttl_or_bad(1), value], ["PSETEX", self.ttl_or_bad(1000), value], ["GET"])
        parts = (["MSET", value], ["MSETNX", value], ["GETRANGE", self.rank(), self.rank()])
        return self.choice((*[with_options] * 5, *others, ["SETNX", value], ["GETSET", value], *parts))

    def hash(self):
        field, amount = self.choice(MEMBERS), self.rank()
        return self.choice((["HINCRBY", field, amount], ["HINCRBY", field, 1], ["HGET", field], ["HEXISTS", field]))

    def sorted_set(self):
        pairs = [word for _ in range(self.randint(1, 3)) for word in (self.score(), self.choice(MEMBERS))]
        ranks = [self.rank(), self.rank()]
        bounds = [self.choice(("", "", "(")) + self.choice((self.score(), end)) for end in ("-inf", "+inf")]
        limit = self.choice(([], ["LIMIT", self.randint(-1, 2), self.randint(-2, 2)]))
        choices = (
            *[["ZADD", *pairs]] * 2,
            ["ZADD", *self.options("NX", "XX", "GT", "LT", "CH", "INCR"), *pairs],
            ["ZADD", *self.options("NX", "XX", "GT", "LT", "CH"), "INCR", *pairs[:2]],
            ["ZREM", *self.choices(MEMBERS, k=self.randint(1, 3))],
            ["ZSCORE", self.choice(MEMBERS)],
            ["ZCARD"],
            [self.choice(("ZCOUNT", "ZREMRANGEBYSCORE")), *bounds],
            [self.choice(("ZRANGE", "ZREVRANGE")), *ranks, *self.options("WITHSCORES", "WITHSCORES", "REV")],
            [self.choice(("ZRANGE", "ZREVRANGE")), *ranks, *limit, *self.options("BYSCORE")],
            ["ZRANGE", *bounds, "BYSCORE", *limit, *self.options("WITHSCORES")],
            ["ZRANGE", *bounds[::-1], "REV", *limit, "BYSCORE"],
        )
        return self.choice(choices)

    # Arguments.

    def word(self, text):
        return self.choice((text, text.lower(), text.title()))

    def options(self, *names):
        return [self.word(name) for name in self.choices(names, k=self.choice((0, 0, 1, 1, 2)))]

    def ttl(self, per_second):
        return self.ttls_s.pop() * per_second

    def ttl_or_bad(self, per_second):
        return self.choice(BAD_INTEGERS) if self.random() < 0.15 else self.ttl(per_second)

    def rank(self):
        return self.choice(BAD_INTEGERS) if self.random() < 0.1 else self.randint(-4, 4)

    def score(self):
        return self.choice(BAD_SCORES if self.random() < 0.08 else SCORES)

    def pattern(self):
        return "".join(self.choices(PATTERN_PARTS, k=self.randint(1, 5)))
