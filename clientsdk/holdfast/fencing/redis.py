"""Fencing for Redis commands. It requires the ``redis`` extra (``pip install '.[redis]'`` in a checkout)::

    from holdfast.fencing.redis import execute

    with client.lock("cart/7") as lock:
        (items,) = execute(store, "cart/7", lock.token, ("GET", "cart/7"))
        execute(store, "cart/7", lock.token, ("SET", "cart/7", add(items)), ("EXPIRE", "cart/7", 3600))

``store`` is a ``redis.Redis``. With a ``redis.asyncio`` client, write ``await execute(…)``.

redis-py resends a request when its response is lost. To run the commands only once, the script stores a receipt with
the replies of each call that writes, and responds to a repeated request from that receipt.

A receipt is kept for 10 minutes. If the replies exceed 16 KiB, the repeated request raises ``OutcomeUnknown``. Each
process uses one receipt per resource, or several if its calls run concurrently.

- Counters and bit fields are exact up to 64 bits. Lua may round other integers of 2^53 or more. For such a reply,
  ``execute`` raises ``OutcomeUnknown`` after the commands have run, or raises ``InvalidArgument`` if all of the
  commands only read data.
- A command can have at most 7,000 arguments, including its name, so split longer commands. Pass ``execute`` a Redis
  client, not a pipeline.
"""

from __future__ import annotations

import os
import secrets
import threading
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AbstractAsyncContextManager, AbstractContextManager, contextmanager
from functools import lru_cache
from hashlib import sha1
from itertools import count
from typing import Any, Final, TypeAlias, overload

import redis
import redis.asyncio
from redis.exceptions import NoScriptError

from holdfast.errors import InvalidArgument, OutcomeUnknown
from holdfast.fencing import TokenTooOld, check_token
from holdfast.fencing._redis_commands import Command, Word, is_read_only, keys_of, keyword
from holdfast.fencing._redis_integers import exact_reply, with_exact_reads
from holdfast_common.protocol.names import tag_of

__all__ = ["execute", "guards"]

Client: TypeAlias = redis.Redis | redis.RedisCluster
AsyncClient: TypeAlias = redis.asyncio.Redis | redis.asyncio.RedisCluster

_PIPELINES: Final = (
    redis.client.Pipeline,
    redis.cluster.ClusterPipeline,
    redis.asyncio.client.Pipeline,
    redis.asyncio.cluster.ClusterPipeline,
)
_WORDS_MAX: Final = 7000
"""The most arguments in one command.

Lua has room for about 8,000. Beyond that, the script would fail after its earlier commands had already run.
"""
_RECEIPT_TTL_S: Final = 600
_RECEIPT_BYTES_MAX: Final = 16384

_REFUSED, _RAN, _REPLIES_LOST = range(3)

# KEYS: the newest token, the receipt if the call writes, the keys of the commands.
# ARGV: the token, the number of the call or 0 if it only reads, then the length and the words of each command.
# Tokens are compared as strings, because numbers in Lua are exact only up to 2^53.
# A receipt is the number of the call, a space, and the result if it is small. fakeredis has no cmsgpack to pack it.
_SCRIPT: Final = f"""\
local token, call = ARGV[1], tonumber(ARGV[2])

local function keep(result)
  if call > 0 then
    local packed = cmsgpack and cmsgpack.pack(result) or ''
    if #packed > {_RECEIPT_BYTES_MAX} then
      packed = ''
    end
    redis.pcall('SET', KEYS[2], ARGV[2] .. ' ' .. packed, 'EX', {_RECEIPT_TTL_S})
  end
  return result
end

local receipt = call > 0 and redis.call('GET', KEYS[2])
if receipt then
  local space = string.find(receipt, ' ', 1, true)
  local last_call = tonumber(string.sub(receipt, 1, space - 1))
  if call == last_call and space < #receipt then
    return cmsgpack.unpack(string.sub(receipt, space + 1))
  elseif call <= last_call then
    return {{{_REPLIES_LOST}}}
  end
end

local newest = redis.call('GET', KEYS[1]) or '0'
if #token < #newest or #token == #newest and token < newest then
  return {{{_REFUSED}, newest}}
end
if token ~= newest then
  redis.call('SET', KEYS[1], token)
end

local result = {{{_RAN}}}
local at = 3
while ARGV[at] do
  local name, last = string.upper(ARGV[at + 1]), at + ARGV[at]
  if name == 'SELECT' then
    -- A repeated request looks for the receipt in this database.
    keep({{{_REPLIES_LOST}}})
    call = 0
  end
  local reply = redis.pcall(unpack(ARGV, at + 1, last))
  if type(reply) == 'table' and reply.err then
    return #result > 1 and keep(reply) or reply
  elseif type(reply) == 'number' and math.abs(reply) >= 2^53 then
    if name == 'HINCRBY' then
      reply = redis.call('HGET', ARGV[at + 2], ARGV[at + 3])
    elseif name == 'INCR' or name == 'INCRBY' or name == 'DECR' or name == 'DECRBY' then
      reply = redis.call('GET', ARGV[at + 2])
    end
  end
  result[#result + 1] = reply
  at = last + 1
end
return keep(result)
"""
_SHA: Final = sha1(_SCRIPT.encode(), usedforsecurity=False).hexdigest()


@overload
def execute(store: Client, resource: str, token: int, *commands: Command) -> list[Any]: ...
@overload
def execute(store: AsyncClient, resource: str, token: int, *commands: Command) -> Awaitable[list[Any]]: ...
def execute(
    store: Client | AsyncClient, resource: str, token: int, *commands: Command
) -> list[Any] | Awaitable[list[Any]]:
    """Run commands atomically, unless the resource has seen a newer token::

        execute(store, "cart/7", lock.token, ("HSET", "cart/7", "pears", 3), ("DEL", "{cart/7}:offer"))

    If a command fails, those before it keep their effect and those after it do not run. The commands run once even if
    the client repeats the request. After a connection error they may or may not have run.

    In Redis Cluster, all keys need the hash tag of ``resource``, as ``cart/7`` and ``{cart/7}:offer`` have.

    Args:
        store: A redis-py client, synchronous or asyncio.
        resource: The name of the protected resource.
        token: The fencing token of the lock that you hold.
        commands: One tuple per command. Without commands, the call only stores the token.

    Returns:
        The reply to each command, or an awaitable of them for an asyncio client.

    Raises:
        holdfast.fencing.TokenTooOld: The resource has seen a newer token, and no command ran.
        holdfast.OutcomeUnknown: The response was lost, and the replies were too large to store in the receipt.
    """
    check_token(token)
    # A pipeline would queue the script and hide a refusal. After WATCH and before MULTI it sends at once.
    if isinstance(store, _PIPELINES) and (
        not getattr(store, "watching", False) or getattr(store, "explicit_transaction", False)
    ):
        raise InvalidArgument("store must be a Redis client, got a pipeline: pass all commands to one execute()")
    call = _ScriptCall(resource, token, commands)
    if isinstance(store, redis.asyncio.Redis | redis.asyncio.RedisCluster):
        return _execute_async(store, call)
    with call.arguments() as arguments:
        try:
            result: Any = store.evalsha(_SHA, *arguments)
        except NoScriptError:
            result = store.eval(_SCRIPT, *arguments)
    return call.parse_replies(result)


async def _execute_async(store: AsyncClient, call: _ScriptCall) -> list[Any]:
    with call.arguments() as arguments:
        try:
            result: Any = await store.evalsha(_SHA, *arguments)
        except NoScriptError:
            result = await store.eval(_SCRIPT, *arguments)
    return call.parse_replies(result)


class _ScriptCall:
    """One run of the script: its arguments, and the meaning of its result."""

    def __init__(self, resource: str, token: int, commands: tuple[Command, ...]) -> None:
        self._resource = resource
        self._token = token
        self._commands = commands
        self._keys: list[Word] = []
        self._words: list[Word] = []
        for command in commands:
            if not isinstance(command, tuple) or not command:
                raise InvalidArgument(
                    f"a command must be a tuple of its words, such as ('SET', 'cart/7', 'pears'), got {command!r}"
                )
            words = with_exact_reads(command)
            if len(words) > _WORDS_MAX:
                raise InvalidArgument(
                    f"a command must have at most {_WORDS_MAX} words, got {len(words)}: split it into several commands"
                )
            self._keys += keys_of(command)
            self._words += [len(words), *words]
        self._has_writes = not all(map(is_read_only, commands))
        self._started_s = time.time()  # Receipts expire by the wall clock, which also runs while this machine sleeps.

    @contextmanager
    def arguments(self) -> Iterator[list[Any]]:
        """Yield the arguments of EVAL after the script.

        The block must not end while the client may resend them. Writes get a receipt key, which deduplicates resends.
        """
        token_key = _token_key(self._resource)
        if not self._has_writes:
            yield [1 + len(self._keys), token_key, *self._keys, self._token, 0, *self._words]
            return
        with _receipts_of(os.getpid()).reserve(token_key) as (receipt, call_number):
            yield [2 + len(self._keys), token_key, receipt, *self._keys, self._token, call_number, *self._words]

    def parse_replies(self, result: list[Any]) -> list[Any]:
        """Return the commands' replies from the script's result, or raise if the token was old or they were lost.

        A receipt is the stored result by which Redis recognizes a resent call.
        """
        status, *replies = result
        if status == _REFUSED:
            refusal = TokenTooOld(self._resource, self._token, int(replies[0]))
            if self._has_writes and time.time() - self._started_s >= _RECEIPT_TTL_S:
                refusal.definite = False
                refusal.add_note("the call took so long that an earlier attempt may have run the commands")
            raise refusal
        if status == _REPLIES_LOST:
            raise OutcomeUnknown(
                f"the response to the commands for {self._resource!r} was lost, and Redis has not kept their replies. "
                "They were not run again: read the data before you repeat them"
            )
        return [self._exact_reply(command, reply) for command, reply in zip(self._commands, replies, strict=True)]

    def _exact_reply(self, command: Command, reply: Any) -> Any:
        try:
            return exact_reply(command, reply)
        except OverflowError:
            error_type = OutcomeUnknown if self._has_writes else InvalidArgument
            raise error_type(
                f"integers in the reply to {keyword(command[0])} must be below 2**53, got {reply!r}, which Lua may "
                "have rounded. All commands have run; read this value without execute()"
            ) from None


class _ReceiptKeys:
    """The Redis keys for one process's receipts. Calls for the same resource share one key unless they run
    concurrently."""

    def __init__(self) -> None:
        self._id = secrets.token_hex(8)
        self._lock = threading.RLock()
        """The mutex of ``_reserved`` and ``_last_number``."""
        self._reserved: set[str] = set()
        self._last_number = 0

    @contextmanager
    def reserve(self, token_key: str) -> Iterator[tuple[str, int]]:
        """Yield a key that no other call is using, and a call number above all earlier ones."""
        keys = (f"{token_key}:receipt:{self._id}-{index}" for index in count())
        with self._lock:
            key = next(key for key in keys if key not in self._reserved)
            self._reserved.add(key)
            # Processes that are restored from one snapshot have the same ID. The time tells their calls apart.
            call_number = self._last_number = max(self._last_number + 1, time.time_ns() // 1000)
        try:
            yield key, call_number
        finally:
            with self._lock:
                self._reserved.remove(key)


@lru_cache(maxsize=1)
def _receipts_of(pid: int) -> _ReceiptKeys:
    """Return the deduplication keys of the process ``pid``, so that a forked child does not use its parent's."""
    return _ReceiptKeys()


def _token_key(resource: str) -> str:
    """Return the Redis key that stores the resource's newest token. It is in the same hash slot as the resource's
    name."""
    return f"holdfast:fence:{resource}" if tag_of(resource) != resource else f"holdfast:fence{{{resource}}}"


@overload
def guards(store: Client) -> Callable[[str, int], AbstractContextManager[None]]: ...
@overload
def guards(store: AsyncClient) -> Callable[[str, int], AbstractAsyncContextManager[None]]: ...
def guards(
    store: Client | AsyncClient,
) -> Callable[[str, int], AbstractContextManager[None] | AbstractAsyncContextManager[None]]:
    """Create guards that store tokens in Redis, for :mod:`holdfast.fencing.web`::

        app = FencedASGI(app, redis.guards(store), resource=order_of)

    The guards reject old tokens when a request starts, but do not exclude other requests while it runs.

    Args:
        store: A redis-py client: synchronous for WSGI, asyncio for ASGI.

    Returns:
        A function that takes a resource name and a token and returns a guard.
    """
    if isinstance(store, redis.asyncio.Redis | redis.asyncio.RedisCluster):
        return lambda resource, token: _AsyncGuard(store, resource, token)
    return lambda resource, token: _BlockingGuard(store, resource, token)


class _Guard:
    """Rejects an outdated token each time it is entered.

    It has ``share`` and ``check`` methods so that the middleware streams responses instead of buffering them.
    """

    def __init__(self, store: Any, resource: str, token: int) -> None:
        self._store = store
        self._resource = resource
        self._token = token

    def share(self) -> None:
        """Do nothing, because this guard excludes no other request."""

    def check(self) -> None:
        """Do nothing, because a newer token never waits for this guard."""


class _BlockingGuard(_Guard):
    def __enter__(self) -> None:
        execute(self._store, self._resource, self._token)

    def __exit__(self, *error: object) -> None:
        pass


class _AsyncGuard(_Guard):
    async def __aenter__(self) -> None:
        await execute(self._store, self._resource, self._token)

    async def __aexit__(self, *error: object) -> None:
        pass
