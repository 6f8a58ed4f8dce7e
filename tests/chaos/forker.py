"""A client process of an agent that acquires a lock, forks two children and waits to be killed.

One child continues with the client that it inherited. The other is forked as a C library would do it, without running
Python's fork handlers, so it keeps its parent's sockets open.
"""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import json
import os
import random
import signal
import threading
import time
from typing import Final

import holdfast.sync

from .awaitable import awaitable
from .events import EventFile
from .recorder import Recorder
from .worker import TIMEOUT_S, read_options
from .workload import Caller

TTL_S: Final = 90.0
LIFE_S: Final = 120
"""The time after which the children exit by themselves, so that an aborted run leaves no orphans."""


def _hold(client: holdfast.sync.Client, name: str) -> holdfast.sync.Lock:
    while True:
        with contextlib.suppress(holdfast.HoldfastError):  # other faults go on
            return client.lock(name, ttl=TTL_S).acquire()
        time.sleep(0.1)


def main() -> None:
    options = read_options()
    client = holdfast.sync.connect(timeout=TIMEOUT_S, lazy=True)
    lock = _hold(client, f"parent/{options.number}")
    if ctypes.PyDLL(None).fork() == 0:
        time.sleep(LIFE_S)
        os._exit(0)
    if child := os.fork():
        print(json.dumps({"held": lock.name, "child": child}), flush=True)
        time.sleep(LIFE_S)
        return
    signal.alarm(LIFE_S)
    assert not lock.held, "a child believes that it holds its parent's lock"
    recorder = Recorder(f"{options.number}", EventFile(options.history), options.agent)
    chance = random.Random(f"{options.seed}/{options.number}")
    asyncio.run(Caller(awaitable(client), recorder, chance, threading.Event(), options.agents).run_at_home())


if __name__ == "__main__":
    main()
