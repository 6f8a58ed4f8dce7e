"""Holdfast's SDK: one client of the tasks of a process, as its users have it."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import holdfast
from loadtests.harness.cycles import SdkLocks

TTL_S = 30.0
ERRORS = (holdfast.HoldfastError,)


async def connect(target: Mapping[str, Any], workers: int) -> SdkLocks:
    return SdkLocks(await holdfast.connect(target["url"], target["api_key"]), TTL_S)
