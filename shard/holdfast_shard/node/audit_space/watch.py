"""Checks the disk of a running node, and starts the process that trims the audit files."""

from __future__ import annotations

import asyncio
import json
import logging
import os
import subprocess
import sys
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, Protocol

from .room import DRAFT_FILE, must_trim

CHECK_S: Final = 0.25
RETRY_S_MAX: Final = 60.0
"""The pause after an attempt that drops nothing doubles up to this time."""
TRIM_S_MAX: Final = 4 * 3600.0
"""The time after which the process counts as hung. It is enough to read a terabyte twice."""
POLL_S: Final = 0.05
KILL_S: Final = 1.0

log = logging.getLogger("holdfast.node")


class Appender(Protocol):
    def pause(self) -> None: ...
    def resume(self, *, may_be_torn: bool) -> None: ...


async def keep_room(directory: Path, appender: Appender) -> None:
    """Trim the audit files whenever the disk is short of room, until cancelled.

    The journal and other programs also use up the room, so this does not wait for new audit records.
    """
    _remove_draft(directory)
    pause_s = CHECK_S
    while True:
        if not _is_short(directory):
            pause_s = CHECK_S
        else:
            appender.pause()
            result = await _trim(directory)
            why = result.pop("why", "")
            appender.resume(may_be_torn=bool(why))
            if why:
                log.error("cannot trim the audit files; retrying", extra={"why": why})
            if result.get("count"):
                log.warning("the disk is nearly full: dropped audit records", extra=result)
            pause_s = CHECK_S if result.get("count") else min(2 * pause_s, RETRY_S_MAX)
        await asyncio.sleep(pause_s)


def _is_short(directory: Path) -> bool:
    try:
        return must_trim(directory)
    except OSError:
        return False  # logrotate has just renamed a file, or the journal is about to report the disk's failure.


def _remove_draft(directory: Path) -> None:
    with suppress(OSError):
        (directory / DRAFT_FILE).unlink()


async def _trim(directory: Path) -> dict[str, Any]:
    """Run the process, and return the fields for the log. ``why`` is the reason for a failure."""
    command = [sys.executable, "-P", "-m", f"{__package__}.trim", str(os.getpid()), str(directory)]
    try:
        # Popen uses vfork. The event loop's own functions would copy the page tables of all locks.
        process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL)  # noqa: ASYNC220
    except OSError as error:
        return {"why": str(error)}
    assert process.stdout is not None
    try:
        if not await _has_exited(process, TRIM_S_MAX):
            return {"why": f"the process did not finish in {TRIM_S_MAX:g} s"}
        output = process.stdout.read()
        return json.loads(output) if output else {"why": f"exit code {process.returncode}"}
    finally:
        process.kill()
        process.stdout.close()
        await _has_exited(process, KILL_S)
        await asyncio.to_thread(_remove_draft, directory)  # Freeing a large file would block the event loop.


async def _has_exited(process: subprocess.Popen[bytes], timeout_s: float) -> bool:
    for _ in range(round(timeout_s / POLL_S)):
        if process.poll() is not None:
            return True
        await asyncio.sleep(POLL_S)
    return False
