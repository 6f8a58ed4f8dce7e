"""Holdfast's blocking SDK, ``holdfast.sync``."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import holdfast._sync.agent_process  # Import it before the fork, so that the children do not each import it.
import holdfast.sync

TTL_S = 30.0
ERRORS = (holdfast.HoldfastError,)


class Sync:
    def __init__(self, client: holdfast.sync.Client) -> None:
        self._client = client

    def acquire(self, name: str) -> holdfast.sync.Lock:
        lock = self._client.lock(name, ttl=TTL_S)
        lock.acquire()
        return lock

    def release(self, held: holdfast.sync.Lock) -> None:
        held.release()


def connect(target: Mapping[str, Any], workers: int) -> Sync:
    return Sync(holdfast.sync.connect(target["url"], target["api_key"]))
