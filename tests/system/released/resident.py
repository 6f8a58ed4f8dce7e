"""Uses locks, sessions, queues, watches and recipes with whichever SDK is imported.

It prints "ready", and "checked" after each line of input. At the end of its input it releases everything and prints
"done". If anything was lost, it fails with a traceback. The argument is the prefix of all its names.
"""

from __future__ import annotations

import asyncio
import sys
from itertools import pairwise

import holdfast

PREFIX = sys.argv[1]
NAMES = 24
"""The number of names of each kind, which is enough for some of them to be in every group."""
YEAR_S = 365 * 86400


def names(kind):
    return [f"{PREFIX}/{kind}/{number}" for number in range(NAMES)]


async def shows(watch, name, token):
    async for info in watch:
        if info.name == name and [holder.token for holder in info.holders] == [token]:
            return
    raise AssertionError("the watch has ended")


async def cycle(client, tokens):
    while True:
        for name, earlier in tokens.items():
            async with client.lock(name) as lock:
                earlier.append(lock.token)
            await asyncio.sleep(0.005)


async def enqueue(client, name, place):
    waiting = asyncio.ensure_future(client.lock(name, wait=None).acquire())
    async for info in client.watch(name):
        if info.waiters == place:
            break
    return waiting


async def runs(client, name):
    try:
        async with client.once(name, every=YEAR_S, timezone="UTC"):
            return True
    except holdfast.NotDue:
        return False


async def start_recipes(client):
    assert all([await runs(client, name) for name in names("job")])
    assert await client.offer(*names("offer")) == NAMES
    for name in names("gate"):
        await client.gate(name, 7)
    leadership = await client.election(f"{PREFIX}/election").campaign("first").acquire()
    return [leadership, await client.lock(f"{{{PREFIX}}}/tree", tree=True).acquire()]


async def check_recipes(client):
    assert not any([await runs(client, name) for name in names("job")])
    assert await client.offer(*names("offer")) == 0
    refusals = await asyncio.gather(*(client.gate(name, 6) for name in names("gate")), return_exceptions=True)
    assert {type(refusal).__name__ for refusal in refusals} == {"TokenTooOld"}, refusals
    assert (await client.election(f"{PREFIX}/election").leader()).value == b"first"
    assert await client.try_lock(f"{{{PREFIX}}}/tree/leaf", tree=True) is None
    async with client.lock_all(names("set")) as locks:
        assert len(locks.tokens) == NAMES


async def claim_all(client):
    claimed = []
    while claim := await client.try_any(prefix=f"{PREFIX}/offer/"):
        claimed.append(claim.name)
        await claim.done()
    assert sorted(claimed) == sorted(names("offer"))


async def main():
    async with holdfast.connect(timeout=30) as client, client.session(ttl=20) as session:
        kept = [await client.lock(f"{PREFIX}/queue", ttl=20).acquire(), await session.lock(f"{PREFIX}/kept").acquire()]
        queue = [await enqueue(client, f"{PREFIX}/queue", place) for place in (1, 2)]
        kept += await start_recipes(client)
        watches = {name: client.watch(name) for name in names("watched")}
        for watch in watches.values():
            await anext(watch)
        by_prefix = client.watch(prefix=f"{PREFIX}/watched/")
        tokens = {name: [] for name in names("busy")}
        cycling = asyncio.ensure_future(cycle(client, tokens))
        print("ready", flush=True)

        while await asyncio.to_thread(sys.stdin.readline):
            async with asyncio.timeout(60):
                for name, watch in watches.items():
                    async with session.lock(name) as lock:
                        await shows(watch, name, lock.token)
                        await shows(by_prefix, name, lock.token)
                assert all([await client.check(lock.name, lock.token) for lock in kept])
                await check_recipes(client)
            print("checked", flush=True)

        assert not cycling.done(), repr(cycling.exception())
        cycling.cancel()
        assert all(earlier < later for each in tokens.values() for earlier, later in pairwise(each))
        assert all(lock.held for lock in kept)
        await kept[0].release()
        async with asyncio.timeout(60):
            for waiting in queue:
                await (await waiting).release()
            await claim_all(client)
    print("done", flush=True)


asyncio.run(main())
