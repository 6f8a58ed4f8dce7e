"""PostgreSQL's advisory locks through asyncpg. A lock belongs to a connection, so each worker has its own."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from typing import Any

import asyncpg

ERRORS = (asyncpg.PostgresError, OSError)


class Advisory:
    def __init__(self, connection: asyncpg.Connection) -> None:
        self._connection = connection

    async def acquire(self, name: str) -> int:
        key = int.from_bytes(hashlib.blake2b(name.encode(), digest_size=8).digest(), signed=True)
        await self._connection.fetchval("SELECT pg_advisory_lock($1)", key)
        return key

    async def release(self, held: int) -> None:
        released = await self._connection.fetchval("SELECT pg_advisory_unlock($1)", held)
        assert released, "this connection did not hold the lock"


async def connect(target: Mapping[str, Any], workers: int) -> Advisory:
    return Advisory(await asyncpg.connect(host="127.0.0.1", port=target["port"], user="holdfast", database="postgres"))
