"""Bounds the log files of the servers that ``holdfast up`` runs."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable
from pathlib import Path
from typing import Final

LOG_BYTES_MAX: Final = 16 << 20
CHECK_S: Final = 1.0


async def with_rotated_logs(directory: Path, work: Awaitable[int]) -> int:
    """Await ``work``. Meanwhile, move the contents of each log over ``LOG_BYTES_MAX`` from NAME.log to NAME.log.1."""
    task = asyncio.create_task(_rotate_forever(directory))
    try:
        return await work
    finally:
        task.cancel()


async def _rotate_forever(directory: Path) -> None:
    while True:
        _rotate_all(directory)
        await asyncio.sleep(CHECK_S)


def _rotate_all(directory: Path) -> None:
    for log in directory.glob("*.log"):
        with contextlib.suppress(OSError):
            _rotate(log)


def _rotate(log: Path) -> None:
    """Truncate the log instead of renaming it, because it is the standard error of a running server."""
    size = log.stat().st_size
    if size <= LOG_BYTES_MAX:
        return
    with log.open("r+b") as file:
        if size > 2 * LOG_BYTES_MAX:
            file.seek(size - 2 * LOG_BYTES_MAX)
            file.readline()
        # The second read gets the lines that the server has appended during the first.
        parts = [file.read(), file.read()]
        file.truncate(0)
    with log.with_name(f"{log.name}.1").open("wb") as old:
        old.writelines(parts)
