"""Holds locks in forked processes until its input ends: ``holders.py URL PROCESSES LOCKS TTL``."""

import asyncio
import os
import sys

import holdfast


async def hold(url: str, count: int, ttl_s: float) -> None:
    async with holdfast.connect(url) as client:
        locks = [client.lock(f"stopped/{os.getpid()}/{number}", ttl=ttl_s) for number in range(count)]
        await asyncio.gather(*(lock.acquire() for lock in locks))
        await asyncio.to_thread(sys.stdin.read)


if __name__ == "__main__":
    for _ in range(int(sys.argv[2]) - 1):
        if not os.fork():
            break
    asyncio.run(hold(sys.argv[1], int(sys.argv[3]), float(sys.argv[4])))
