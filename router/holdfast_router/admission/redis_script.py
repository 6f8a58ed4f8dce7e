"""Runs one Lua script on a Redis server, or on the member of a Redis Cluster that has the script's keys.

redis-py's cluster client is not used because it retries and rediscovers the cluster with its own timeouts, whereas the
rate limiter has 100 ms for a call and needs only one slot.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from hashlib import sha1
from typing import Any, Final

from redis.asyncio import ConnectionPool, Redis
from redis.asyncio.connection import parse_url
from redis.asyncio.retry import Retry
from redis.backoff import NoBackoff
from redis.exceptions import AskError, MovedError, NoScriptError, ResponseError

from holdfast_common.protocol.text.addresses import join_address

from . import RedisUrlUnusable

REDIRECTS_MAX: Final = 5
"""The most redirects that one call follows. Members may refer to each other while they disagree about a slot."""
MEMBERS_EVERY_S: Final = 5.0
"""The interval at which the list of a cluster's members is refreshed while calls are made."""

Member = tuple[str, int]
"""A server's host and port, or the path of its socket and 0."""


class RedisScript:
    """A script and the connections that run it. All keys of all calls must be in one cluster slot.

    Only one call may run at a time. The caller applies the timeouts, because redis-py sometimes swallows a cancellation
    when it uses its own. After a failed or cancelled call, the caller must call :meth:`disconnect`.
    """

    def __init__(self, url: str, source: str, clock: Callable[[], float]) -> None:
        """Create the script without connecting yet. Raise :class:`RedisUrlUnusable` if ``url`` is invalid."""
        try:
            parsed = parse_url(url)
        except ValueError:  # The original message may contain the password.
            raise RedisUrlUnusable(
                "HOLDFAST_REDIS_URL must be a Redis URL: use redis://[[USER]:PASSWORD@]HOST[:PORT][/DB], the same with "
                "rediss:// for TLS, or unix://PATH"
            ) from None
        self._options: dict[str, Any] = {
            "retry": Retry(NoBackoff(), 0),
            "protocol": 2,
            "socket_timeout": None,
            **parsed,
        }
        path = parsed.get("path")
        self._configured_member: Member = (
            (path, 0) if path else (parsed.get("host", "localhost"), parsed.get("port", 6379))
        )
        self._source = source
        self._sha = sha1(source.encode(), usedforsecurity=False).hexdigest()
        self._clock = clock
        self._slot_owner = self._configured_member
        """The server that is believed to have the keys."""
        self._members = [self._configured_member]
        """The servers to try after a failure, least recently failed first."""
        self._refresh_at = 0.0
        self._clients: dict[Member, Redis] = {}

    @property
    def address(self) -> str:
        """The address of the server to which the next call goes."""
        host, port = self._slot_owner
        return join_address(host, port) if port else host

    async def run(self, keys: Sequence[str], arguments: Sequence[float]) -> Any:
        """Run the script and return its result.

        Raises ``TryAgainError`` if the slot is being moved and only some of the keys have moved, and another
        ``RedisError`` or an ``OSError`` for other failures.
        """
        member, is_ask_redirect = self._slot_owner, False
        if self._clock() >= self._refresh_at:
            await self._refresh_members()
        for _ in range(REDIRECTS_MAX + 1):
            try:
                return await self._run_at(member, keys, arguments, is_ask_redirect=is_ask_redirect)
            except AskError as redirect:
                member = (redirect.host or _host_of(member), redirect.port)
                is_ask_redirect = not isinstance(redirect, MovedError)
                if not is_ask_redirect:
                    self._slot_owner = member
        raise ResponseError(f"the members of the Redis Cluster redirected a call more than {REDIRECTS_MAX} times")

    async def _run_at(
        self, member: Member, keys: Sequence[str], arguments: Sequence[float], *, is_ask_redirect: bool
    ) -> Any:
        client = self._client(member)
        call = ("EVALSHA", self._sha, len(keys), *keys, *arguments)
        try:
            return await _execute(client, call, is_ask_redirect=is_ask_redirect)
        except NoScriptError:
            await client.script_load(self._source)
            return await _execute(client, call, is_ask_redirect=is_ask_redirect)

    def _client(self, member: Member) -> Redis:
        client = self._clients.get(member)
        if client is None:
            options = dict(self._options)
            if member != self._configured_member:
                if options.pop("path", None):
                    del options["connection_class"]
                options["host"], options["port"] = member
            client = self._clients[member] = Redis(connection_pool=ConnectionPool(**options))
        return client

    async def _refresh_members(self) -> None:
        """Fetch the addresses of all members, so that the slot's next owner can be found when this one fails."""
        try:
            output = await _execute(self._client(self._slot_owner), ("CLUSTER", "NODES"), is_ask_redirect=False)
        except ResponseError:  # This server is not part of a cluster, or the user may not run the command.
            self._refresh_at = float("inf")
            return
        self._refresh_at = self._clock() + MEMBERS_EVERY_S
        members = dict.fromkeys([self._configured_member, *_parse_members(output)])
        self._members = [member for member in dict.fromkeys([*self._members, *members]) if member in members]

    async def disconnect(self) -> None:
        """Close the connections, so that a late response is not mistaken for the response to the next call.

        The next call goes to another member of the cluster, which redirects it to the slot's current owner.
        """
        self._members.sort(key=lambda member: member == self._slot_owner)
        self._slot_owner, self._refresh_at = self._members[0], 0.0
        await asyncio.gather(*(client.connection_pool.disconnect() for client in self._clients.values()))
        # A new client would load the system's CAs again, which blocks the event loop.
        self._clients = {member: client for member, client in self._clients.items() if member in self._members}


async def _execute(client: Redis, command: tuple[Any, ...], *, is_ask_redirect: bool) -> Any:
    """Execute a command. With ``is_ask_redirect``, a member that is still importing the slot accepts it."""
    if not is_ask_redirect:
        return await client.execute_command(*command)  # type: ignore[no-untyped-call]  # redis-py has no types for it
    pipeline = client.pipeline(transaction=False)
    pipeline.execute_command("ASKING")
    pipeline.execute_command(*command)
    results = await pipeline.execute(raise_on_error=False)
    for result in results:
        if isinstance(result, Exception):
            raise result
    return results[-1]


def _host_of(member: Member) -> str:
    """Return the host that a redirect without a host refers to, which is that of the member that sent it."""
    host, port = member
    return host if port else "localhost"


def _parse_members(output: bytes | str) -> list[Member]:
    """Parse the output of CLUSTER NODES, whose lines start with ``ID IP:PORT@BUS[,HOSTNAME]``."""
    members = []
    for line in (output.decode(errors="replace") if isinstance(output, bytes) else output).splitlines():
        address, _, rest = line.partition(" ")[2].partition(" ")[0].partition(",")
        ip, _, port = address.partition("@")[0].rpartition(":")
        host = rest.partition(",")[0] or ip
        if host and port.isdecimal() and int(port):
            members.append((host, int(port)))
    return members
