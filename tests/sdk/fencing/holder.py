"""A process that holds a lock and adds to a total in every kind of store. Each line of its input is one step."""

from __future__ import annotations

import asyncio
import json
import sys
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import httpx
import redis

import holdfast.sync
from holdfast.fencing import TokenTooOld, files, postgresql
from tests.sdk.fencing import s3_server, test_files, test_postgresql_libraries, test_redis, test_s3, test_web
from tests.sdk.fencing.pauses import Total


class FileOfTasks(test_files.Total):
    def write(self, value: int, token: int) -> None:
        async def write() -> None:
            async with files.guard(self.path, token):
                await asyncio.to_thread(files.write, self.path, str(value), token)

        asyncio.run(write())


class Service(test_web.Total):
    def __init__(self, url: str) -> None:
        self.client = httpx.Client(base_url=url, trust_env=False, timeout=30, headers={"Connection": "close"})

    def ask(self, method: str, path: str = "/total", token: Any = None, content: str = "") -> httpx.Response:
        return self.client.request(method, path, headers={"Holdfast-Token": str(token)}, content=content)


def open_totals(places: dict[str, str], fenced: bool, stack: ExitStack) -> dict[str, Total]:
    totals: dict[str, Total] = {name: Service(places[name]) for name in ("WSGI", "ASGI")}
    for name, library in test_postgresql_libraries.LIBRARIES.items():
        totals[name] = test_postgresql_libraries.Total(stack.enter_context(library(places[name])))
    if fenced:
        return totals | {
            "Redis": test_redis.Total(redis.Redis.from_url(places["Redis"])),
            "Redis, asyncio": test_redis.TotalOfTasks(places["Redis, asyncio"], stack.enter_context(asyncio.Runner())),
            "S3": test_s3.Total(s3_server.connect(places["S3"])),
            "files": test_files.Total(Path(places["files"])),
            "files, asyncio": FileOfTasks(Path(places["files, asyncio"])),
        }
    postgresql.fence = test_postgresql_libraries.NoFence
    totals |= {name: test_redis.Unfenced(redis.Redis.from_url(places[name])) for name in ("Redis", "Redis, asyncio")}
    totals |= {name: test_files.Unfenced(Path(places[name])) for name in ("files", "files, asyncio")}
    totals["S3"] = test_s3.Unfenced(s3_server.connect(places["S3"]))
    totals["S3"].write(0, 0)
    return totals


class Holder:
    def __init__(self, client: holdfast.sync.Client, totals: dict[str, Total]) -> None:
        self.client = client
        self.totals = totals

    def acquire(self, ttl: float) -> int:
        while True:
            with suppress(holdfast.LockLost):  # on a busy machine a short lease may be over when its grant arrives
                self.lock = self.client.lock("totals", ttl=ttl, wait=60).acquire()
                self.token = self.lock.token
                return self.token

    def read(self) -> dict[str, int]:
        self.seen = {name: total.read(self.token) for name, total in self.totals.items()}
        return self.seen

    def add(self, amount: int) -> list[str]:
        """Return the stores that accepted the write."""
        accepted = []
        for name, total in self.totals.items():
            with suppress(TokenTooOld):
                total.write(self.seen[name] + amount, self.token)
                accepted.append(name)
        return accepted

    def release(self) -> None:
        self.lock.release()


if __name__ == "__main__":
    with ExitStack() as stack, holdfast.sync.connect(timeout=30) as client:
        holder = Holder(client, open_totals(*json.loads(sys.argv[1]), stack))
        print("ready", flush=True)
        for line in sys.stdin:
            step, *arguments = json.loads(line)
            print(json.dumps(getattr(holder, step)(*arguments)), flush=True)
