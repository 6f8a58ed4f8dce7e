"""kazoo's Lock. It creates an ephemeral sequential node under the lock's node, and watches the preceding one."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from typing import Any

from kazoo.client import KazooClient
from kazoo.exceptions import KazooException
from kazoo.handlers.threading import KazooTimeoutError
from kazoo.recipe.lock import Lock
from kazoo.retry import KazooRetry

SESSION_TIMEOUT_S = 20.0
ERRORS = (KazooException, KazooTimeoutError)

logging.getLogger("kazoo").setLevel(logging.ERROR)  # It warns about every connection to a killed server.


class Kazoo:
    def __init__(self, hosts: str) -> None:
        # Reconnect at once instead of after seconds, so that the failover gap measures the servers and not the client.
        again = KazooRetry(max_tries=-1, delay=0.02, backoff=1, max_jitter=0.0)
        self._client = KazooClient(hosts, timeout=SESSION_TIMEOUT_S, connection_retry=again)
        self._client.start()

    def acquire(self, name: str) -> Lock:
        lock = self._client.Lock(f"/{name.replace('/', '-')}")
        lock.acquire()
        return lock

    def release(self, held: Lock) -> bool:
        released: bool = held.release()
        return released


def connect(target: Mapping[str, Any], workers: int) -> Kazoo:
    return Kazoo(",".join(f"127.0.0.1:{port}" for port in target["ports"]))
