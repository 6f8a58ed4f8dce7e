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
from tests.sdk.fencing import file_store, postgresql_libraries, redis_store, s3_server, s3_store, web_apps
from tests.sdk.fencing.pauses import Total


class FileOfTasks(file_store.Total):
    def write(self, value: int, token: int) -> None:
        async def write() -> None:
            async with files.guard(self.path, token):
                await asyncio.to_thread(files.write, self.path, str(value), token)

        asyncio.run(write())


class Service(web_apps.Total):
    def __init__(self, url: str) -> None:
        self.client = httpx.Client(base_url=url, trust_env=False, timeout=30, headers={"Connection": "close"})

    def ask(self, method: str, path: str = "/total", token: Any = None, content: str = "") -> httpx.Response:
        return self.client.request(method, path, headers={"Holdfast-Token": str(token)}, content=content)


def open_totals(places: dict[str, str], fenced: bool, stack: ExitStack) -> dict[str, Total]:
    totals: dict[str, Total] = {name: Service(places[name]) for name in ("WSGI", "ASGI")}
    for name, library in postgresql_libraries.LIBRARIES.items():
        totals[name] = postgresql_libraries.Total(stack.enter_context(library(places[name])))
    if fenced:
        return totals | {
            "Redis": redis_store.Total(redis.Redis.from_url(places["Redis"])),
            "Redis, asyncio": redis_store.TotalOfTasks(places["Redis, asyncio"], stack.enter_context(asyncio.Runner())),
            "S3": s3_store.Total(s3_server.connect(places["S3"])),
            "files": file_store.Total(Path(places["files"])),
            "files, asyncio": FileOfTasks(Path(places["files, asyncio"])),
        }
    postgresql.fence = postgresql_libraries.NoFence
    totals |= {name: redis_store.Unfenced(redis.Redis.from_url(places[name])) for name in ("Redis", "Redis, asyncio")}
    totals |= {name: file_store.Unfenced(Path(places[name])) for name in ("files", "files, asyncio")}
    totals["S3"] = s3_store.Unfenced(s3_server.connect(places["S3"]))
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
