"""Commands that Redis refuses if they come too late. Needs ``pip install 'holdfast-locks[redis]'``.

    from holdfast.fencing.redis import execute

    with client.lock("cart/7") as lock:
        (items,) = execute(store, "cart/7", lock.token, ("GET", "cart/7"))
        execute(store, "cart/7", lock.token, ("SET", "cart/7", add(items)), ("EXPIRE", "cart/7", 3600))

``store`` is a ``redis.Redis``; with one of ``redis.asyncio``, write ``await execute(…)``.

redis-py sends a request again when its response is lost. So that commands still run once, the script keeps a receipt
with the replies of a call that writes, and answers a repeated request from it.
"""

from __future__ import annotations

import os
import secrets
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AbstractAsyncContextManager, AbstractContextManager, contextmanager
from hashlib import sha1
from typing import Any, Final, TypeAlias, overload

import redis
import redis.asyncio
from redis.exceptions import NoScriptError

from holdfast.errors import InvalidArgument, OutcomeUnknown
from holdfast.fencing import TokenTooOld, check_token
from holdfast.fencing._redis_commands import Command, Word, is_read_only, keys_of, keyword
from holdfast.fencing._redis_integers import exact_reply, with_exact_reads
from holdfast.protocol.names import tag_of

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
"""The limit for one command. Lua has room for about 8,000 arguments, and would fail after earlier commands had run."""
_RECEIPT_TTL_S: Final = 600
_RECEIPT_BYTES_MAX: Final = 16384

_REFUSED, _RAN, _REPLIES_LOST = range(3)

# KEYS: the newest token, the receipt if the call writes, the keys of the commands.
# ARGV: the token, the number of the call or 0 if it only reads, then the length and the words of each command.
# Tokens are compared as strings, because numbers in Lua are exact only up to 2^53.
_SCRIPT: Final = f"""\
local token, call = ARGV[1], tonumber(ARGV[2])

local function keep(result)
  if call > 0 then
    local receipt = cmsgpack.pack(call, result)
    if #receipt > {_RECEIPT_BYTES_MAX} then
      receipt = cmsgpack.pack(call, {{{_REPLIES_LOST}}})
    end
    redis.pcall('SET', KEYS[2], receipt, 'EX', {_RECEIPT_TTL_S})
  end
  return result
end

local receipt = call > 0 and redis.call('GET', KEYS[2])
if receipt then
  local last_call, result = cmsgpack.unpack(receipt)
  if call <= last_call then
    return call == last_call and result or {{{_REPLIES_LOST}}}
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

_idle_senders: Final[list[tuple[str, int]]] = []
"""The ID and the last call number of each sender that is not in use. A sender makes one call at a time, so it needs one
receipt per resource however many calls it makes."""


@overload
def execute(store: Client, resource: str, token: int, *commands: Command) -> list[Any]: ...
@overload
def execute(store: AsyncClient, resource: str, token: int, *commands: Command) -> Awaitable[list[Any]]: ...
def execute(
    store: Client | AsyncClient, resource: str, token: int, *commands: Command
) -> list[Any] | Awaitable[list[Any]]:
    """Run commands in one step unless ``resource`` has seen a newer token, and return Redis's replies::

        execute(store, "cart/7", lock.token, ("HSET", "cart/7", "pears", 3), ("DEL", "{cart/7}:offer"))

    Raises :class:`~holdfast.fencing.TokenTooOld`, and then has run none. Without commands it only stores the token.
    If a command fails, those before it keep their effect and those after it do not run.

    The commands run once even if the client repeats the request. If their replies were too large to keep for the
    repetition, this raises :class:`holdfast.OutcomeUnknown`. After a connection error they may or may not have run.

    In a cluster all keys need the hash tag of ``resource``: ``cart/7`` itself has it, and ``{cart/7}:offer``.
    """
    check_token(token)
    # A pipeline would queue the script and hide a refusal. After WATCH and before MULTI it sends at once.
    if isinstance(store, _PIPELINES) and (
        not getattr(store, "watching", False) or getattr(store, "explicit_transaction", False)
    ):
        raise InvalidArgument("store must be a Redis client, got a pipeline: pass all commands to one execute()")
    call = _Call(resource, token, commands)
    if isinstance(store, redis.asyncio.Redis | redis.asyncio.RedisCluster):
        return _execute_async(store, call)
    with call.arguments() as arguments:
        try:
            result: Any = store.evalsha(_SHA, *arguments)
        except NoScriptError:
            result = store.eval(_SCRIPT, *arguments)
    return call.replies(result)


async def _execute_async(store: AsyncClient, call: _Call) -> list[Any]:
    with call.arguments() as arguments:
        try:
            result: Any = await store.evalsha(_SHA, *arguments)
        except NoScriptError:
            result = await store.eval(_SCRIPT, *arguments)
    return call.replies(result)


class _Call:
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
                    f"a command is a tuple of its words, such as ('SET', 'cart/7', 'pears'); not {command!r}"
                )
            words = with_exact_reads(command)
            if len(words) > _WORDS_MAX:
                raise InvalidArgument(
                    f"a command has at most {_WORDS_MAX} words, not {len(words)}: give several, which run together"
                )
            self._keys += keys_of(command)
            self._words += [len(words), *words]
        self._writes = not all(map(is_read_only, commands))
        self._started_s = time.time()  # Receipts expire by the wall clock, which also runs while this machine sleeps.

    @contextmanager
    def arguments(self) -> Iterator[list[Any]]:
        """Yield the arguments of EVAL after the script. The block must not end while the client may resend them."""
        guard = _guard_of(self._resource)
        if not self._writes:
            yield [1 + len(self._keys), guard, *self._keys, self._token, 0, *self._words]
            return
        try:
            sender, number = _idle_senders.pop()
        except IndexError:
            sender, number = secrets.token_hex(8), 0
        # Copies of a process inherit its senders. The process ID tells forks apart, and the time restored snapshots.
        number = max(number + 1, time.time_ns() // 1000)
        receipt = f"{guard}:receipt:{sender}-{os.getpid()}"
        try:
            yield [2 + len(self._keys), guard, receipt, *self._keys, self._token, number, *self._words]
        finally:
            _idle_senders.append((sender, number))

    def replies(self, result: list[Any]) -> list[Any]:
        status, *replies = result
        if status == _REFUSED:
            refusal = TokenTooOld(self._resource, self._token, int(replies[0]))
            if self._writes and time.time() - self._started_s >= _RECEIPT_TTL_S:
                refusal.definite = False
                refusal.add_note("the call took so long that an earlier attempt may have run the commands")
            raise refusal
        if status == _REPLIES_LOST:
            raise OutcomeUnknown(
                f"the response to the commands for {self._resource!r} was lost, and Redis has not kept their replies. "
                "They were not run again: read the data before you repeat them"
            )
        return [self._exact(command, reply) for command, reply in zip(self._commands, replies, strict=True)]

    def _exact(self, command: Command, reply: Any) -> Any:
        try:
            return exact_reply(command, reply)
        except OverflowError:
            error = InvalidArgument(
                f"integers in the reply to {keyword(command[0])} must be below 2**53, got {reply!r}, which Lua may "
                "have rounded. All commands have run; read this value without execute()"
            )
            error.definite = not self._writes
            raise error from None


def _guard_of(resource: str) -> str:
    """Return the key of the newest token, in the slot of the resource's own name."""
    return f"holdfast:fence:{resource}" if tag_of(resource) != resource else f"holdfast:fence{{{resource}}}"


@overload
def guards(store: Client) -> Callable[[str, int], AbstractContextManager[None]]: ...
@overload
def guards(store: AsyncClient) -> Callable[[str, int], AbstractAsyncContextManager[None]]: ...
def guards(
    store: Client | AsyncClient,
) -> Callable[[str, int], AbstractContextManager[None] | AbstractAsyncContextManager[None]]:
    """Return guards for :mod:`holdfast.fencing.web`::

        app = FencedASGI(app, redis.guards(store))

    They refuse old tokens when a block begins, but do not exclude other requests while it runs.
    """
    if isinstance(store, redis.asyncio.Redis | redis.asyncio.RedisCluster):
        return lambda resource, token: _AsyncGuard(store, resource, token)
    return lambda resource, token: _BlockingGuard(store, resource, token)


class _Guard:
    """Refuses an old token each time it is entered. With ``share`` and ``check`` the middleware streams responses."""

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
