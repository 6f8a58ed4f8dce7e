"""Waits for a watch to report a given state of a lock."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import holdfast
import holdfast.sync


async def until_shows(watch: AsyncIterator[holdfast.LockInfo], **fields: object) -> holdfast.LockInfo:
    """Return the first state that has the given field values, and skip the earlier ones."""
    async with asyncio.timeout(10):
        async for info in watch:
            if all(getattr(info, field) == value for field, value in fields.items()):
                return info
    raise AssertionError("the watch ended")
