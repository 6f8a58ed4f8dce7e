"""A steady load from two tenants that continues through any fault: ``load.py URL AGENT_URL``.

The tenant ``default`` contends for a lock, directly and through the agent. The tenant ``shop`` holds ``KEPT`` locks and
repeatedly acquires one more.
"""

from __future__ import annotations

import contextlib
import os
import sys
import threading
import time
from collections.abc import Callable

import holdfast.sync
from holdfast import HoldfastError

KEPT = 10
PAUSE_S = 0.1


def repeat(work: Callable[..., object], *arguments: object) -> None:
    def run() -> None:
        while True:
            with contextlib.suppress(HoldfastError):
                work(*arguments)
            time.sleep(PAUSE_S)

    threading.Thread(target=run).start()


def hold(client: holdfast.sync.Client, name: str) -> None:
    with client.lock(name, ttl=5, wait=2):
        time.sleep(PAUSE_S)


def main(url: str, agent_url: str) -> None:
    direct, local = (holdfast.sync.connect(each, timeout=30) for each in (url, agent_url))
    shop = holdfast.sync.connect(url, os.environ["SHOP_KEY"], timeout=30)
    session = shop.session(ttl=3600)
    kept = [session.lock(f"carts/{number}") for number in range(KEPT)]
    for lock in kept:
        lock.acquire()
    for client in (direct, direct, local):
        repeat(hold, client, "orders/7")
    repeat(hold, local, "cache/rebuild")
    repeat(hold, shop, "checkout")
    threading.Event().wait()


if __name__ == "__main__":
    main(*sys.argv[1:])
