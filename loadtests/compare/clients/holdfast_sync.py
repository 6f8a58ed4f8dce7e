"""Holdfast's blocking SDK, ``holdfast.sync``."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import holdfast._sync.agent_process  # Import it before the fork, so that the children do not each import it.
import holdfast.sync

TTL_S = 30.0
ERRORS = (holdfast.HoldfastError,)


class Sync:
    def __init__(self, client: holdfast.sync.Client, is_lazy: bool) -> None:
        self._client = client
        self._is_lazy = is_lazy

    def acquire(self, name: str) -> holdfast.sync.Lock:
        client = self._client
        lock = client.lock(name, ttl=TTL_S, release="lazy") if self._is_lazy else client.lock(name, ttl=TTL_S)
        lock.acquire()
        return lock

    def release(self, held: holdfast.sync.Lock) -> None:
        held.release()


def connect(target: Mapping[str, Any], workers: int) -> Sync:
    return Sync(holdfast.sync.connect(target["url"], target["api_key"]), target["lazy"])
