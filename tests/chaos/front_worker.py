"""A client process without the SDK: ``python -m tests.chaos.front_worker``. It uses HTTP, gRPC and redis-py."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import random
import signal
from collections.abc import Callable
from functools import partial
from typing import Final

import grpc
import httpx

from holdfast.errors import HoldfastError

from .events import REDIS_PY, EventFile, Mode, now
from .fronts import AttachedLock, FrontLock, HttpLock
from .recorder import Recorder, Wish
from .redis_lock import RedisLock, connect
from .worker import read_options
from .workload import LOOK_S, NAMES, TTLS_S

HOLDS_S: Final = (0.02, 0.05, 0.1, 1.5)
"""The possible hold times. The longest one spans a renewal."""


async def _call(
    way: str, make: Callable[[Wish], FrontLock], recorder: Recorder, chance: random.Random, stopping: asyncio.Event
) -> None:
    names = [name for name, mode in NAMES if mode == Mode.EXCLUSIVE]
    while not stopping.is_set():
        wish = Wish(chance.choice(names), ttl=chance.choice(TTLS_S[1:]), wait=chance.choice((0.2, 1.0, 5.0)), way=way)
        with contextlib.suppress(HoldfastError):  # It is in the history.
            grant = await recorder.acquire_without_sdk(make(wish), wish)
            ends = now() + chance.choice(HOLDS_S)
            while recorder.look(grant) and now() < ends:
                await asyncio.sleep(LOOK_S)
            await recorder.release(grant)
        await asyncio.sleep(chance.random() * 0.1)


async def main() -> None:
    options, stopping, key = read_options(), asyncio.Event(), os.environ["HOLDFAST_API_KEY"]
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stopping.set)
    recorder = Recorder(f"{options.number}", EventFile(options.history))
    url, headers = os.environ["HOLDFAST_HTTP_URL"], {"Authorization": f"Bearer {key}"}
    settings = [("grpc.enable_http_proxy", 0), ("grpc.initial_reconnect_backoff_ms", 100)]
    async with (
        httpx.AsyncClient(base_url=url, headers=headers, timeout=None, trust_env=False) as http,
        grpc.aio.insecure_channel(os.environ["HOLDFAST_GRPC"], settings) as channel,
        connect(os.environ["HOLDFAST_RESP_URL"]) as redis,
        asyncio.TaskGroup() as tasks,
    ):
        print(json.dumps({"worker": options.number}), flush=True)
        ways: dict[str, Callable[[Wish], FrontLock]] = {
            "hold": partial(HttpLock, http=http, resumable=False),
            "resumable hold": partial(HttpLock, http=http, resumable=True),
            "attach": partial(AttachedLock, channel=channel, api_key=key),
            REDIS_PY: partial(RedisLock, client=redis),
        }
        for way, make in ways.items():
            chance = random.Random(f"{options.seed}/{options.number}/{way}")
            tasks.create_task(_call(way, make, recorder, chance, stopping))


if __name__ == "__main__":
    asyncio.run(main())
