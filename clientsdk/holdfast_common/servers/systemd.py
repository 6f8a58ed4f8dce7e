"""Reports the start of a node or router to systemd, for units with ``Type=notify`` (sd_notify(3))."""

from __future__ import annotations

import asyncio
import logging
import os
import socket
from collections.abc import Awaitable, Callable
from typing import Final

from .processes.child import this_child

CHECK_S: Final = 0.25
CLUSTER_DOWN_CHECKS: Final = 20
"""The number of consecutive checks after which a cluster counts as not up. They cover connecting and an election."""
INCOMPLETE_CHECKS: Final = 60
"""The number of checks for which a start continues after a process has given up, so that its siblings can start."""

log = logging.getLogger("holdfast.systemd")


async def report_start(
    why_unready: Callable[[], Awaitable[str]],
    is_cluster_down: Callable[[], bool],
    why_not_voting: Callable[[], str] = lambda: "",
    is_incomplete: Callable[[], bool] = lambda: False,
    fail_start: Callable[[str], None] | None = None,
) -> None:
    """Send READY=1 once the server is ready, and show the reason in the unit's status until then.

    A server that finds its cluster down sends it too, because the operator may start the next host only afterwards.
    So does a service that is incomplete for good, unless it passes ``fail_start``, which then receives the reason.
    A child reports to its parent instead, for as long as it runs.
    """
    if child := this_child():
        child.report(why_unready, is_cluster_down, why_not_voting)
    address = os.environ.get("NOTIFY_SOCKET")
    if not address:
        return
    last_message, down_checks, incomplete_checks = "", 0, 0
    while reason := await why_unready() or why_not_voting():
        down_checks = down_checks + 1 if is_cluster_down() else 0
        incomplete_checks += is_incomplete()
        message = f"STATUS=Not ready: {reason}"
        if down_checks >= CLUSTER_DOWN_CHECKS:
            message = f"READY=1\nSTATUS=Waiting for the cluster: {reason}"
            fail_start = None  # The start has ended.
        elif incomplete_checks >= INCOMPLETE_CHECKS:
            if fail_start:
                fail_start(reason)
                return
            message = f"READY=1\nSTATUS=Incomplete: {reason}"
        if message != last_message:
            last_message = message
            await _notify(address, message)
        await asyncio.sleep(CHECK_S)
    await _notify(address, "READY=1\nSTATUS=Running")


async def _notify(address: str, message: str) -> None:
    # The queue of systemd's socket may be full while the machine boots, and no message may be lost.
    while True:
        try:
            with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sock:
                sock.setblocking(False)
                sock.sendto(message.encode(), "\0" + address[1:] if address.startswith("@") else address)
        except BlockingIOError:
            await asyncio.sleep(CHECK_S)
            continue
        except OSError as error:
            log.warning("cannot notify systemd", extra={"address": address, "why": str(error)})
        return
