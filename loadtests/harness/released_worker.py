"""Holds one lock and runs cycles until its standard input closes. It also runs with the last release's SDK.

Any error, a lost lock or a token that does not rise makes the exit code 1.
"""

from __future__ import annotations

import asyncio
import os
import sys

import holdfast

TTL_S = 10.0
PAUSE_S = 0.1
NAMES = 20


async def main() -> int:
    over = asyncio.create_task(asyncio.to_thread(sys.stdin.read))
    tokens: dict[str, int] = {}
    async with holdfast.connect() as client, client.lock(f"{os.getpid()}/held", ttl=TTL_S) as held:
        print("ready", flush=True)
        while not over.done():
            for name in (f"{os.getpid()}/{number}" for number in range(NAMES)):
                async with client.lock(name) as lock:
                    if lock.token <= tokens.get(name, 0):
                        return 1
                    tokens[name] = lock.token
                await asyncio.sleep(PAUSE_S)
        return 0 if held.held else 1


if __name__ == "__main__":
    sys.exit(asyncio.run(main()))
