"""The clients of the compared services, one module for each client library.

Each module defines ``connect(target, workers)`` and ``ERRORS``, the exceptions that its calls raise when the service
fails. Only load processes import these modules, so a library is needed only if its service is measured.
"""

from __future__ import annotations

import asyncio
import importlib
from collections.abc import Mapping
from typing import Any, Protocol, cast

from loadtests.harness.cycles import ThreadClient


class Refused(Exception):
    """The lock is held by another client, and this client does not wait for locks."""


class ClientModule(Protocol):
    ERRORS: tuple[type[Exception], ...]

    def connect(self, target: Mapping[str, Any], workers: int) -> Any: ...


def module_of(name: str) -> ClientModule:
    return cast(ClientModule, importlib.import_module(f"{__name__}.{name}"))


class InThreads:
    """An asyncio wrapper that runs the calls of a blocking client in threads."""

    def __init__(self, client: ThreadClient) -> None:
        self._client = client

    async def acquire(self, name: str) -> Any:
        return await asyncio.to_thread(self._client.acquire, name)

    async def release(self, held: Any) -> None:
        await asyncio.to_thread(self._client.release, held)
