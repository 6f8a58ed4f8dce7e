"""Holdfast's asyncio SDK. All tasks of a process share one client, as they do in an application."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import holdfast
from loadtests.harness.cycles import SdkLocks

TTL_S = 30.0
ERRORS = (holdfast.HoldfastError,)


async def connect(target: Mapping[str, Any], workers: int) -> SdkLocks:
    return SdkLocks(await holdfast.connect(target["url"], target["api_key"]), TTL_S)
