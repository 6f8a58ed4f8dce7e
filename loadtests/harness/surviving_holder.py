"""Holds a lock until it is lost, and then acquires another one with the same client.

The arguments are the lock's name and its TTL. The output has three lines: the first token, the ``time.monotonic()`` at
which the SDK reported the loss, and the second token. It also runs with the last release's SDK.
"""

from __future__ import annotations

import asyncio
import sys
import time

import holdfast

PAUSE_S = 0.01


async def main(name: str, ttl_s: float) -> None:
    async with holdfast.connect() as client:
        lock = client.lock(name, ttl=ttl_s)
        await lock.acquire()
        print(lock.token, flush=True)
        while lock.held:
            await asyncio.sleep(PAUSE_S)
        print(time.monotonic(), flush=True)
        while True:
            try:
                async with client.lock(f"{name}/again", ttl=ttl_s) as again:
                    token = again.token
            except holdfast.HoldfastError:
                await asyncio.sleep(10 * PAUSE_S)
            else:
                print(token, flush=True)
                return


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1], float(sys.argv[2])))
