"""Releases a client's locks after the process has ended, when none of its threads can work under them any more.

The client opens a second connection and prepares the bytes of the release. A shell inherits the socket and sends these
bytes when a pipe reports the end of the process. There is one attempt. If it fails, the leases expire.

The end of a container's main process kills that shell. The process still must not send the bytes itself: a thread in a
C call can work until the very end, even during the finalization of the interpreter.
"""

from __future__ import annotations

import contextlib
import os
import subprocess
import threading
import weakref
from typing import Final

import msgspec

from holdfast._transport.base import CLOSE_TIMEOUT_S, Transport
from holdfast._transport.blocking_connection import BlockingConnection
from holdfast._transport.dialer import DIAL_ERRORS
from holdfast._util.working_threads import working_threads
from holdfast.core.lease import GroupClient
from holdfast.core.spared import Closer
from holdfast_common.protocol.batches import build_batch
from holdfast_common.protocol.frames import Kind, encode
from holdfast_common.protocol.limits import OPERATIONS_PER_BATCH_MAX
from holdfast_common.protocol.messages import Msg, Request

SEQ_GAP: Final = 1 << 30
"""The sequence numbers that are left to the client, which may keep sending until the process ends."""
DEADLINE_MS: Final = 2000

_SENDER: Final = """
trap '' HUP INT TERM
exec 3<&0
{ read -r data || exit; read -r _; printf "$data"; sleep 2; } <&3 &
"""
"""A shell script that reads a line of octal escapes, and prints the bytes when its input ends.

It then keeps the connection open for ``DEADLINE_MS``. It runs in the background, so that ``os.wait`` never sees it.
"""

_prepared: Final[weakref.WeakSet[Transport]] = weakref.WeakSet()
"""The transports whose release is arranged (lock-free). A second release would have no effect."""


def closer_at_exit() -> Closer | None:
    """Return the exiting thread, or None if no other thread can work during the exit handlers."""
    return Closer([threading.current_thread()]) if working_threads([threading.get_ident()]) else None


def release_after_exit(transport: Transport, *, only_renewed: bool) -> None:
    """Arrange for the client's present leases to end with this process. Any thread may call this."""
    requests = [
        (group.number, body)
        for group in list(transport.core.groups.values())
        for body in _end_lease_requests(group, only_renewed)
    ]
    if not requests or transport.core.closed or transport in _prepared or os.name != "posix":
        return
    _prepared.add(transport)
    with contextlib.suppress(*DIAL_ERRORS, subprocess.SubprocessError, RuntimeError):
        connection = transport.second_connection(CLOSE_TIMEOUT_S)
        try:
            for request_id, (group, body) in enumerate(requests, 2):
                connection.send(Msg.OPS, group, request_id, body)
            _start_sender(connection, connection.take_output())
        finally:
            connection.abandon()


def _end_lease_requests(group: GroupClient, only_renewed: bool) -> list[bytes]:
    """Return the requests that end the client's leases in a group."""
    leases = [
        lease.number
        for lease in list(group.leases.values())
        if lease.needs_renewal or not (only_renewed or lease.is_passed_on)
    ]
    leases += [lease.number for lease in list(group.runtime.spared_leases) if lease.group is group and lease.is_current]
    watermark, requests = group.writes.next_seq + SEQ_GAP, []
    for start in range(0, len(leases), OPERATIONS_PER_BATCH_MAX):
        part = leases[start : start + OPERATIONS_PER_BATCH_MAX]
        seqs = list(range(watermark + start, watermark + start + len(part)))
        batch = build_batch(
            Kind.END, count=len(part), client=group.writes.client, watermark=seqs[0], seqs=seqs, leases=part
        )
        requests.append(encode(Request(DEADLINE_MS, msgspec.Raw(encode(batch)))))
    return requests


def _start_sender(connection: BlockingConnection, data: bytes) -> None:
    """Start a shell that writes ``data`` to the connection once this process has ended."""
    reader, writer = os.pipe()
    os.set_blocking(connection.fileno(), True)
    with open(reader, "rb") as source:
        shell = subprocess.Popen(
            ["/bin/sh", "-c", _SENDER, "holdfast-release"],
            stdin=source, stdout=connection.fileno(), stderr=subprocess.DEVNULL,
            cwd="/", env={"PATH": os.defpath}, start_new_session=True,
        )  # fmt: skip
    # gevent reaps children itself. Its wait needs SIGCHLD, which the main thread blocks while it uses the client.
    if not type(shell).__module__.startswith("gevent"):
        shell.wait()
    with open(writer, "w", closefd=False) as pipe:  # Only the end of the process may close it.
        print("".join(f"\\{byte:03o}" for byte in data), file=pipe)
