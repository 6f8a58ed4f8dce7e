"""Applications that lock with Redis commands, as lock libraries do.

A holder counts its TTL from before the command, with a margin for the drift. It learns nothing of a steal or a break,
so it relies on its key until it releases it. Every attempt writes a value of its own.

A key is checked like any other lock. The callers and ``key_log`` add these checks:

- ``SET NX`` answers nil only if the name was held, awaited or closed at some time during the command.
- While a holder relies on a key that is not revoked, its scripts succeed, and ``GET`` and ``HOLDFAST.TOKEN`` return its
  value and token.
- No value is granted twice, and none after nil or an error other than ``UNKNOWN``.
- No script changes the TTL or the value of a revoked key.
- A plain ``SET``, ``DEL``, ``PEXPIRE`` or ``PERSIST`` never changes a lock of another interface.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Awaitable, Callable
from math import inf
from typing import TYPE_CHECKING

from tests.simulation.callers import Clocks, Grant, clocks
from tests.simulation.lines import NoAnswer
from tests.simulation.processes import DRIFT
from tests.simulation.redis_line import ErrorReply, RedisLine, Reply
from tests.simulation.watch import Terms
from tests.support.reentrant_lock import enter, leave, renew

if TYPE_CHECKING:
    from tests.simulation.loop import Process
    from tests.simulation.plan import Step
    from tests.simulation.workload import Applier, Worker

POLLS_S = (0.005, 0.02, 0.05, 0.1, 0.2, 0.4)
"""The pauses between the attempts to acquire a key, for as long as the step waits."""
RELEASES_MAX = 3
SHORT_S = 0.05
STRING = Terms(is_key=True)
TRUE = "what is seen is true"


def _if_mine(statements: str) -> str:
    return f"if redis.call('get', KEYS[1]) ~= ARGV[1] then return 0 end {statements} return 1"


RELEASE = _if_mine("redis.call('del', KEYS[1])")
SET_TTL = _if_mine("redis.call('pexpire', KEYS[1], ARGV[2])")
ADD_TTL = _if_mine("redis.call('pexpire', KEYS[1], ARGV[2] + redis.call('pttl', KEYS[1]))")
PERSIST = _if_mine("redis.call('persist', KEYS[1])")
REPLACE = _if_mine("redis.call('set', KEYS[1], ARGV[2], 'px', ARGV[3])")
JOIN = """
local kind = redis.call('type', KEYS[1]).ok
if kind ~= 'zset' and kind ~= 'none' then return false end
local time = redis.call('time')
local now = time[1] * 1000 + math.floor(time[2] / 1000)
redis.call('zremrangebyscore', KEYS[1], '-inf', now)
local first = redis.call('zrange', KEYS[1], 0, 0)[1]
if first and (first < 'shared' or ARGV[1] < 'shared') then return false end
redis.call('zadd', KEYS[1], now + ARGV[2], ARGV[1])
redis.call('pexpireat', KEYS[1], redis.call('zrevrange', KEYS[1], 0, 0, 'withscores')[2])
return 1
"""
"""Adds a member whose score is its expiry time. Its name begins with its mode, and only shared members coexist."""


def usable_ms(ttl_s: float) -> float:
    """Return how long a holder may rely on a TTL, if its clock is slow and the group's is fast."""
    return int(ttl_s * 1000) * (1 - 2 * DRIFT) - 1 if ttl_s < inf else inf


class Key(Grant):
    def __init__(self, name: str, value: str, process: Process) -> None:
        super().__init__(name, process)
        self.value = value

    def rely(self, sent: Clocks, ttl_s: float) -> None:
        self.lease.extend(sent, {"expires_in_ms": usable_ms(ttl_s)})


Write = Callable[[Key], Awaitable[Reply]]


class KeyCaller:
    """Has a method for each of ``key_plans.KEY_STEPS``, and for ``reenter``."""

    def __init__(self, application: Applier, process: Process, who: str) -> None:
        self._application = application
        self._watch = application.watch
        self._process = process
        self._who = who
        self._what = ""
        self._attempts = itertools.count()
        self._line = RedisLine(application.machine, self._watch.world.stream(f"redis {who} {process.name}"))

    async def do(self, step: Step, number: int) -> None:
        self._what = f"{self._who}.{number}.{self._process.name}"
        self._watch.world.note(f"{self._what} {step.what} {step.name}")
        try:
            await getattr(self, step.what)(step)
        except ErrorReply as error:
            self._check_deserved(error)
        except NoAnswer:
            self._watch.world.count("outcome: no answer")

    def _check_deserved(self, error: ErrorReply) -> None:
        self._watch.world.count(f"outcome: -{error.code}")
        if error.code not in ("TRYAGAIN", "UNKNOWN") and "quota" not in error.text:
            self._watch.violate("only what is wrong is refused", f"{self._what}: {error.text}")

    def _count(self, state: str) -> None:
        self._watch.world.count(f"state: {state}")

    async def _call(self, *words: object) -> Reply:
        self._watch.call()
        return await self._line.call(*words)

    # Acquiring.

    async def _attempt(self, name: str, ttl_s: float, write: Write, terms: Terms = STRING) -> Key | None:
        """Try once to get a key. ``write`` sends the commands, and returns a false reply if the name is taken."""
        watch = self._watch
        await self._line.connect()
        key = Key(name, f"{terms.mode} {self._what} ({next(self._attempts)})", self._process)
        asked = watch.asks(self._process, key, terms, key.value)
        asked.runs_out = True
        sent = clocks(self._process)
        try:
            is_granted = await write(key)
        except (ErrorReply, NoAnswer) as error:
            (asked.rejected if isinstance(error, ErrorReply) and error.definite else asked.gone)()
            raise
        if not is_granted:
            asked.rejected()
            return None
        key.token = watch.keys.token_of(name, key.value)
        if not key.token:
            watch.violate("an acknowledged grant is kept", f"no log entry has written {key.value} to {name}")
        key.rely(sent, ttl_s)
        asked.granted()
        self._count("key granted" if ttl_s < inf else "key without a TTL granted")
        return key

    async def _poll(self, step: Step, ttl_s: float, write: Write, terms: Terms = STRING) -> Key | None:
        world = self._watch.world
        until = world.now + (inf if step.wait is None else step.wait)
        for pause_s in POLLS_S:
            since = world.now
            if (key := await self._attempt(step.name, ttl_s, write, terms)) is not None:
                return key
            self._count("key refused")
            if not self._watch.keys.was_taken(step.name, since):
                self._watch.violate(TRUE, f"{self._what} was told that {step.name} is taken, and it was free")
            if self._application.hurry or world.now + pause_s > until:
                break
            await asyncio.sleep(pause_s)
        return None

    async def _set(self, step: Step, ttl_s: float) -> Key | None:
        ttl = ("PX", int(ttl_s * 1000)) if ttl_s < inf else ()
        return await self._poll(step, ttl_s, lambda key: self._line.call("SET", key.name, key.value, "NX", *ttl))

    # Holding.

    async def _stay(self, step: Step) -> None:
        await asyncio.sleep(0 if self._application.hurry else step.hold)

    def _check_lost(self, key: Key, reply: str) -> None:
        """Check a reply which says that the key is no longer the caller's."""
        if (key.name, key.token) in self._watch.keys.revoked:
            self._count("revoked key looks foreign")
        elif key.held:
            self._watch.unless_excused(key.name, key.token, TRUE, f"{key.value} holds {key.name}, and got {reply}")

    async def _change(self, key: Key, script: str, *arguments: object) -> bool:
        """Run a script that changes the caller's own key, and return whether it did."""
        was_revoked = (key.name, key.token) in self._watch.keys.revoked
        if not await self._call("EVAL", script, 1, key.name, key.value, *arguments):
            self._check_lost(key, "0 from a script")
            return False
        if was_revoked:
            self._watch.violate("a revoked key is not extended", f"{key.value} has changed {key.name}")
        return True

    async def _release(self, key: Key, *command: object) -> None:
        released = self._watch.releases(key.name, key.token, reentrant=bool(command))
        key.lost = True
        for _ in range(RELEASES_MAX):
            try:
                if await self._line.call(*(command or ("EVAL", RELEASE, 1, key.name, key.value))):
                    released()
                break
            except ErrorReply as error:
                if error.code == "WRONGTYPE":  # A string has replaced a sorted set, or the other way round.
                    break
                self._check_deserved(error)
            except NoAnswer:
                self._count("release without an answer")

    async def _hold(self, step: Step, ttl_s: float, work: Callable[[Key], Awaitable[object]] | None = None) -> None:
        if (key := await self._set(step, ttl_s)) is None:
            return
        try:
            if work is not None:
                await work(key)
            await self._stay(step)
            if step.number == 0:
                await self._inspect(key)
        except ErrorReply as error:
            if error.code != "WRONGTYPE":
                raise
            self._check_lost(key, error.code)
        finally:
            await self._release(key)

    async def _inspect(self, key: Key) -> None:
        token = await self._call("HOLDFAST.TOKEN", key.name, key.value)
        if token is None:
            self._check_lost(key, "no token")
        elif token != key.token:
            self._watch.violate(TRUE, f"{key.value} has token {key.token} of {key.name}, and was told {token!r}")
        if await self._call("GET", key.name) != key.value.encode():
            self._check_lost(key, "another value")

    # Steps.

    async def take(self, step: Step) -> None:
        await self._hold(step, step.ttl)

    async def take_for_ever(self, step: Step) -> None:
        await self._hold(step, inf)

    async def abandon(self, step: Step) -> None:
        await self._set(step, step.ttl)

    async def overstay(self, step: Step) -> None:
        """Release a key after its TTL, when the name may belong to another holder."""
        await self._hold(step, step.ttl, lambda key: asyncio.sleep(step.ttl * 1.2))

    async def prolong(self, step: Step) -> None:
        """Keep a key by setting its TTL again or, with ``flag``, by adding to it."""

        async def extend(key: Key) -> None:
            for _ in range(step.number + 1):
                await asyncio.sleep(0 if self._application.hurry else min(step.ttl * 0.4, 0.4))
                sent, left_s = clocks(self._process), key.remaining() if step.flag else 0.0
                if await self._change(key, ADD_TTL if step.flag else SET_TTL, int(step.ttl * 1000)):
                    key.rely(sent, left_s + step.ttl)
                    self._count("key extended")

        await self._hold(step, step.ttl, extend)

    async def persist(self, step: Step) -> None:
        async def remove_ttl(key: Key) -> None:
            if await self._change(key, PERSIST):
                key.rely(clocks(self._process), inf)
                self._count("key lost its TTL")

        await self._hold(step, step.ttl, remove_ttl)

    async def shorten(self, step: Step) -> None:
        """Give up a key by cutting its TTL, as a scheduler does that keeps a lock for a minimum time."""
        if (key := await self._set(step, inf if step.flag else step.ttl)) is not None:
            key.lost = True
            await self._release(key, "EVAL", SET_TTL, 1, key.name, key.value, int(SHORT_S * 1000))
            self._count("key shortened")

    async def hand_over(self, step: Step) -> None:
        """Give a key another value, which is a new grant."""

        async def replace(old: Key) -> None:
            old.lost = True
            new = await self._attempt(
                step.name, step.ttl, lambda key: self._change(old, REPLACE, key.value, int(step.ttl * 1000))
            )
            if new is not None:
                self._count("key handed over")
                await self._stay(step)
                await self._release(new)

        await self._hold(step, step.ttl, replace)

    async def transact(self, step: Step) -> None:
        """Acquire a key with a plain SET, which only WATCH makes safe."""

        async def write(key: Key) -> Reply:
            call = self._line.call
            try:
                await call("WATCH", key.name)
                if await call("EXISTS", key.name):
                    await call("UNWATCH")
                    return None
                await call("MULTI")
                await call("SET", key.name, key.value, "PX", int(step.ttl * 1000))
                return await call("EXEC")
            except ErrorReply:
                self._line.hang_up()
                raise

        if (key := await self._poll(step, step.ttl, write)) is not None:
            self._count("key set by a transaction")
            await self._stay(step)
            await self._release(key)

    async def join(self, step: Step) -> None:
        """Hold a lock as a member of a sorted set, as Symfony does. With ``flag``, the lock is shared."""

        def write(key: Key) -> Awaitable[Reply]:
            return self._line.call("EVAL", JOIN, 1, key.name, key.value, int(step.ttl * 1000))

        terms = Terms("shared" if step.flag else "exclusive", is_key=True, is_member=True)
        if (key := await self._poll(step, step.ttl, write, terms)) is not None:
            self._count("member of a sorted set")
            await self._stay(step)
            if step.number:
                await self._release(key, "ZREM", key.name, key.value)

    async def reenter(self, step: Step) -> None:
        """Hold a lock in a hash, as Redisson does, and renew it together with a second one."""
        ttl_ms = int(step.ttl * 1000)

        async def write(key: Key) -> Reply:
            try:
                return await self._line.call(*enter(key.name, key.value, ttl_ms)) is None
            except ErrorReply as error:
                if error.code != "WRONGTYPE":
                    raise
                return False

        if (first := await self._poll(step, step.ttl, write)) is None:
            return
        keys = [first]
        try:
            if (second := await self._attempt(f"second of {self._who}", step.ttl, write)) is not None:
                keys.append(second)
            if step.flag:
                await self._enter_and_leave_twice(first, ttl_ms)
            for _ in range(step.number):
                await asyncio.sleep(0 if self._application.hurry else min(step.ttl * 0.4, step.hold))
                await self._renew_all(keys, step.ttl)
            await self._stay(step)
        except ErrorReply as error:
            if error.code != "WRONGTYPE":
                raise
            self._check_lost(first, error.code)
        finally:
            for key in keys:
                # An entry whose outcome is unknown may remain, so the release does not always free the lock.
                await self._release(key, *leave(key.name, key.value, ttl_ms, "last"))

    async def _enter_and_leave_twice(self, key: Key, ttl_ms: int) -> None:
        """Enter a held lock again, and send the matching release twice, as a client does that has lost a reply."""
        if await self._call(*enter(key.name, key.value, ttl_ms)) is not None:
            return self._check_lost(key, "a TTL from a second entry")
        for _ in range(2):
            if (reply := await self._call(*leave(key.name, key.value, ttl_ms, "repeated"))) != 0:
                return self._check_lost(key, f"{reply!r} from the release of a second entry")
        return self._count("release of a hash repeated")

    async def _renew_all(self, keys: list[Key], ttl_s: float) -> None:
        sent, revoked = clocks(self._process), set(self._watch.keys.revoked)
        replies = await self._call(*renew({key.name: key.value for key in keys}, int(ttl_s * 1000)))
        assert isinstance(replies, list)
        for key, is_kept in zip(keys, replies, strict=True):
            if not is_kept:
                self._check_lost(key, "0 from a renewal")
            elif (key.name, key.token) in revoked and key.held:
                self._watch.violate("a revoked key is not extended", f"{key.value} has renewed {key.name}")
            elif key.held:
                key.rely(sent, ttl_s)
        if replies == [1, 1]:
            self._count("two keys renewed by one script")

    async def intrude(self, step: Step) -> None:
        """Send a command without a condition to a name that no Redis client holds. It must change nothing."""
        command, *arguments = (("DEL",), ("PEXPIRE", 1), ("SET", "intruder", "XX"), ("PERSIST",))[step.number]
        try:
            if await self._call(command, step.name, *arguments):
                self._watch.violate("one holder", f"{self._what} has changed {step.name} with {command}")
        except ErrorReply as error:
            if error.code != "LOCKED":
                raise
            self._count("foreign name left alone")


async def with_redis(application: Applier, process: Process) -> Callable[[str], Worker]:
    return lambda who: KeyCaller(application, process, who)
