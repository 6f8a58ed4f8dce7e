"""Holds locks in every way that the imported SDK has, and ends them all properly when its input ends.

Its argument is a prefix for the lock names. Any lost lock or failed call ends the program with an error.
"""

from __future__ import annotations

import asyncio
import contextlib
import sys

import holdfast

TTL_S = 5.0


async def main(prefix: str) -> None:
    async with holdfast.connect(timeout=20) as client, contextlib.AsyncExitStack() as stack:
        lock = await stack.enter_async_context(client.lock(f"{prefix}/lock", ttl=TTL_S))
        session = await stack.enter_async_context(client.session(ttl=TTL_S))
        shared = await stack.enter_async_context(session.lock(f"{prefix}/session"))
        has_recipes = hasattr(client, "once")
        if has_recipes:
            await stack.enter_async_context(
                client.once(f"{prefix}/once", every=86400, timezone="UTC", retry=True, ttl=TTL_S)
            )
            await client.offer(f"{prefix}/items/1")
            claim = await stack.enter_async_context(client.claim_any(prefix=f"{prefix}/items/", ttl=TTL_S))
            leadership = await stack.enter_async_context(client.election(f"{prefix}/leader", ttl=TTL_S).campaign("a"))
        print("holding", flush=True)
        await asyncio.to_thread(sys.stdin.read)
        assert lock.held
        assert shared.held
        if has_recipes:
            await leadership.proclaim("b")
            await claim.done()


asyncio.run(main(sys.argv[1]))
