"""Keeps a starting node observable while it waits: on standard output, to probes and to systemd."""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
import os
import signal
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from holdfast_common.protocol.security.tls import Certificates, watch_certificates
from holdfast_common.protocol.text.addresses import split_address
from holdfast_common.servers.formation import FormationError
from holdfast_common.servers.logs import LogThrottle
from holdfast_common.servers.processes.child import this_child
from holdfast_common.servers.startup import cannot_listen, require_plaintext
from holdfast_common.servers.systemd import report_start
from holdfast_shard.formation import create_directory
from holdfast_shard.raft.disk import Disk, RealDisk
from holdfast_shard.raft.disk_errors import DirectoryInUse, DiskError

from .cluster.joining import JoinSettings
from .cluster.waiting import WaitingNode

LOCK_POLL_S: Final = 0.25

log = logging.getLogger("holdfast.node")


def create_data_directory(directory: Path, *, is_named: bool) -> RealDisk:
    """Open a data directory, and create it if it is missing. ``is_named`` is whether ``cluster`` is set."""
    try:
        return create_directory(directory, may_have_files=True)
    except FormationError as error:
        # The disk may not be mounted yet, and systemd restarts a node after a disk error.
        raise (DiskError(str(error)) if is_named else error) from None


async def wait_until_unlocked(directory: Path) -> None:
    """Return once no other process uses the directory, such as a backup or a predecessor that is stuck in a sync."""
    log_throttle = LogThrottle()
    while os.path.isdir(directory):  # noqa: ASYNC240 - at the start
        with contextlib.suppress(DirectoryInUse), contextlib.closing(RealDisk(directory)) as disk:
            return disk.lock()
        if log_throttle.allow(None):
            log.warning("waiting for another process to release the data directory", extra={"data": str(directory)})
        await asyncio.sleep(LOCK_POLL_S)
    return None


def print_line(line: Mapping[str, object]) -> None:
    """Print a JSON object with one write, because siblings share the stream."""
    place = {"process": child.number} if (child := this_child()) else {}
    print(f"{json.dumps({**line, **place})}\n", end="", flush=True)


async def wait_for_cluster(
    disk: Disk, settings: JoinSettings, tls: Certificates | None, *, listen: str, metrics: str | None, plaintext: bool
) -> None:
    """Return once the node is a founder or has joined, with all its ports closed again."""
    async with contextlib.AsyncExitStack() as stack:
        node = stack.enter_context(contextlib.closing(WaitingNode(disk, settings, tls)))

        async def why_unready() -> str:
            return node.reason

        line: dict[str, object] = {"event": "waiting", "advertised": settings.address, "pid": os.getpid()}
        address = listen
        try:
            await node.listen(*split_address(listen, port_min=0))
            if metrics:
                from holdfast_common.servers.telemetry.metrics_server import MetricsServer  # noqa: PLC0415 - slow to import

                server = stack.enter_context(contextlib.closing(MetricsServer(None, tls, why_unready)))
                await server.listen(*split_address(address := metrics, port_min=0))
                if tls is None:
                    require_plaintext(server.address, allowed=plaintext)
                line["metrics"] = server.address
        except (OSError, UnicodeError) as error:
            raise cannot_listen(address, error) from None
        stack.callback(asyncio.create_task(report_start(why_unready, lambda: node.is_cluster_down)).cancel)
        stack.callback(asyncio.create_task(reload_certificates(tls)).cancel)
        print_line(line)
        await node.wait()


async def reload_certificates(tls: Certificates | None, reload_now: asyncio.Event | None = None) -> None:
    """Read the certificates again when their files change, and when ``reload_now`` is set, or else at SIGHUP."""
    if tls is None:
        return
    if reload_now is None:
        reload_now = asyncio.Event()
        asyncio.get_running_loop().add_signal_handler(signal.SIGHUP, reload_now.set)
    await watch_certificates(
        [tls],
        now=reload_now,
        on_loaded=lambda: log.info("certificates were read again"),
        on_error=lambda reason: log.error("certificates cannot be used", extra={"why": reason}),
    )
