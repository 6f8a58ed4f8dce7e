"""The recipes against servers of an earlier release."""

from __future__ import annotations

import asyncio

import pytest

import holdfast
import holdfast.admin
import holdfast.sync
from tests.released.test_side_by_side import Release, Servers, earlier, servers

__all__ = ["earlier", "servers"]


@pytest.mark.long
async def test_old_servers_refuse_what_is_new_and_serve_the_rest(servers: Servers, earlier: Release) -> None:
    for name in ("node-1", "node-2", "node-3", "router-1"):
        servers.start(name, earlier.environment)
    async with holdfast.connect(
        servers.url_of("router-1"), servers.environment["HOLDFAST_API_KEY"], timeout=60
    ) as client:
        held, *errors = await asyncio.gather(
            client.lock_all(["{t}/a", "{t}/b"]).acquire(),
            client.try_lock("{t}/c", tree=True),
            client.try_any(["{t}/d"]),
            client.offer("{t}/e"),
            return_exceptions=True,
        )
        assert isinstance(held, holdfast.LockSet)
        assert [type(error) for error in errors] == [holdfast.VersionMismatch] * 3
        async with client.election("e").campaign("a") as leadership:
            assert await client.election("e").leader() == holdfast.Leader(b"a", leadership.token)
