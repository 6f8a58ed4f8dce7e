"""``python -m loadtests.path``: which functions, in which files, one uncontended acquire enters, by tier.

SDK, router and one node run in this process, as uncompiled source. What is counted is entered between the call and its
answer; of many acquires the one with the fewest calls is shown, for timers of servers fire between.
"""

from __future__ import annotations

import asyncio
import os
import socket
import sys
import tempfile
import time
from collections import Counter
from pathlib import Path
from types import FrameType

os.environ.setdefault("HOLDFAST_PURE_PYTHON", "1")

import holdfast
import holdfast_router
import holdfast_shard
from holdfast.servers.formation import read_formation
from holdfast_router.process import Router
from holdfast_shard.formation import FORMATION_FILE, new_formation, open_directory, write_directory, write_formation
from holdfast_shard.node.environment import NodeEnvironment
from holdfast_shard.node.process import Node

TIERS = {
    name: str(Path(str(package.__file__)).parent) + os.sep
    for name, package in {"SDK": holdfast, "router": holdfast_router, "node": holdfast_shard}.items()
}
TRIES = 50

Function = tuple[str, str, str]
"""Tier, file, name."""


class Entered:
    """Counts functions of the three packages while it is the profile hook."""

    def __init__(self) -> None:
        self.functions: Counter[Function] = Counter()

    def __call__(self, frame: FrameType, event: str, _: object) -> None:
        if event != "call":
            return
        code = frame.f_code
        for tier, folder in TIERS.items():
            if code.co_filename.startswith(folder):
                self.functions[tier, code.co_filename.removeprefix(folder), code.co_qualname] += 1


async def _entered_by_one() -> Counter[Function]:
    with tempfile.TemporaryDirectory(prefix="holdfast-path-") as directory:
        data = Path(directory)
        formation, api_key, _ = new_formation([_free_address()], 1, 1, int(time.time() * 1000))
        write_directory(formation, 1, data / "node-1")
        node = Node(NodeEnvironment(open_directory(data / "node-1")))
        await node.run()
        write_formation(formation, data / FORMATION_FILE)
        router = Router(read_formation(data / FORMATION_FILE))
        await router.listen("127.0.0.1", 0, None)
        try:
            async with holdfast.connect(f"holdfast://{router.address}", api_key) as client:
                return min([await _one(client, number) for number in range(TRIES)], key=Counter.total)
        finally:
            await router.close()
            await node.close()


async def _one(client: holdfast.Client, number: int) -> Counter[Function]:
    entered = Entered()
    lock = client.lock(f"path/{number}")
    sys.setprofile(entered)
    try:
        await lock.acquire()
    finally:
        sys.setprofile(None)
    await lock.release()
    return entered.functions


def _free_address() -> str:
    with socket.socket() as found:
        found.bind(("127.0.0.1", 0))
        return f"127.0.0.1:{found.getsockname()[1]}"


def main() -> None:
    entered = asyncio.run(_entered_by_one())
    for tier in TIERS:
        files: dict[str, list[str]] = {}
        for (where, file, name), count in sorted(entered.items()):
            if where == tier:
                files.setdefault(file, []).append(f"{name} ({count})" if count > 1 else name)
        calls = sum(count for (where, _, _), count in entered.items() if where == tier)
        print(f"{tier}: {calls} calls in {len(files)} files")
        for file, names in files.items():
            print(f"  {file}: {', '.join(names)}")
    print(f"together: {entered.total()} calls in {len({function[:2] for function in entered})} files")


if __name__ == "__main__":
    main()
