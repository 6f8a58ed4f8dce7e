"""Takes locks until its input ends, with whatever SDK is imported, and prints what came of it."""

from __future__ import annotations

import asyncio
import json
import os
import sys
from itertools import pairwise

import holdfast

NAMES = 4
TASKS = 8


async def main() -> None:
    errors: list[str] = []
    tokens: dict[str, list[int]] = {}
    loop = asyncio.get_running_loop()
    ended = loop.run_in_executor(None, sys.stdin.read)
    async with holdfast.connect(timeout=20) as client:
        kept = await client.lock(f"kept/{os.getpid()}", ttl=5).acquire()
        first = kept.token

        async def cycles(number: int) -> None:
            name = f"busy/{number % NAMES}"
            while not ended.done():
                try:
                    async with client.lock(name, ttl=10) as lock:
                        tokens.setdefault(name, []).append(lock.token)
                except Exception as error:  # noqa: BLE001 - whatever a caller sees is what is looked for
                    errors.append(repr(error))
                await asyncio.sleep(0.25)

        print("ready", flush=True)
        await asyncio.gather(*(cycles(number) for number in range(TASKS)))
        lost = not kept.held or kept.token != first
        falls = sum(later <= earlier for given in tokens.values() for earlier, later in pairwise(given))
        print(json.dumps({"errors": errors, "lost": lost, "falls": falls, "cycles": sum(map(len, tokens.values()))}))


asyncio.run(main())
