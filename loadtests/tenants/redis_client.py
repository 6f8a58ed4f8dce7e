"""A load client for the Redis protocol. It uses no library, which would take more CPU time than the router does."""

from __future__ import annotations

import asyncio
import re
import secrets
import time

from holdfast.locust._results import Grant, RequestFailed
from loadtests.steady.lines import RELEASE_SCRIPT

from .frame_line import TTL_MS

RENEW_SCRIPT = "if redis.call('get',KEYS[1])==ARGV[1] then return redis.call('pexpire',KEYS[1],ARGV[2]) end return 0"


class RedisClient:
    """A client with one connection, which it opens on demand. It sends one command at a time."""

    def __init__(self, address: tuple[str, int], key: str) -> None:
        self._address, self._key = address, key
        self._stream: tuple[asyncio.StreamReader, asyncio.StreamWriter] | None = None

    async def acquire(self, name: str) -> Grant:
        value, until_s = secrets.token_hex(8), time.monotonic() + TTL_MS / 1000
        await self._call(b"+OK", "SET", name, value, "NX", "PX", str(TTL_MS))
        return Grant(name, 0, value, until_s)

    async def renew(self, name: str, token: int, lock_id: str) -> None:
        await self._call(b":1", "EVAL", RENEW_SCRIPT, "1", name, lock_id, str(TTL_MS))

    async def release(self, name: str, token: int, lock_id: str) -> None:
        await self._call(b":1", "EVAL", RELEASE_SCRIPT, "1", name, lock_id)

    async def token(self, name: str, lock_id: str) -> int:
        return int((await self._call(b":", "HOLDFAST.TOKEN", name, lock_id))[1:])

    async def close(self) -> None:
        if self._stream is not None:
            self._stream[1].close()
            self._stream = None

    async def _call(self, expected: bytes, *words: str) -> bytes:
        """Send a command, and return its reply, which must start with ``expected``."""
        if self._stream is None or self._stream[1].is_closing():
            self._stream = await asyncio.open_connection(*self._address)
            await self._call(b"+OK", "AUTH", self._key)
        reader, writer = self._stream
        writer.write("".join([f"*{len(words)}\r\n", *(f"${len(word)}\r\n{word}\r\n" for word in words)]).encode())
        try:
            reply = (await reader.readline()).rstrip()
        except asyncio.CancelledError:
            await self.close()
            raise
        if not reply.startswith(expected):
            if not reply.startswith(b"-TRYAGAIN"):
                await self.close()
            delay = re.search(rb"try again in (\d+) ms", reply)
            code = "overloaded" if reply.startswith(b"-TRYAGAIN") else "failed"
            raise RequestFailed(code, reply.decode(), int(delay[1]) if delay else 0)
        return reply
