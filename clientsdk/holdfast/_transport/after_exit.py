"""Releases a client's locks after the process has ended, when none of its threads can work under them any more.

The client opens a second connection and prepares the bytes of the release. A shell inherits the socket and sends these
bytes when a pipe reports the end of the process. There is one attempt. If it fails, the leases expire.

The end of a container's main process kills that shell. Such a process sends the bytes itself during the finalization of
the interpreter, when daemon threads can no longer run Python code, unless a thread may be working in a C call.
"""

from __future__ import annotations

import contextlib
import gc
import os
import subprocess
import sys
import threading
import time
import weakref
from pathlib import Path
from typing import Final

import msgspec

from holdfast._transport.base import FAREWELL_S, Connector
from holdfast._transport.blocking_connection import BlockingConnection
from holdfast._transport.dialer import DIAL_ERRORS
from holdfast.core.lease import GroupClient
from holdfast.protocol.frames import Kind, OperationBatch, encode
from holdfast.protocol.limits import OPERATIONS_PER_BATCH_MAX
from holdfast.protocol.messages import Msg, Request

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

_prepared: Final[weakref.WeakSet[Connector]] = weakref.WeakSet()
raw_threads: Final[set[int]] = set()
"""The native ids of the SDK's threads that ``threading`` does not know."""


def release_after_exit(link: Connector, *, only_renewed: bool) -> None:
    """Arrange for the client's present leases to end with this process. Any thread may call this."""
    requests = [
        (group.number, body) for group in list(link.core.groups.values()) for body in _requests(group, only_renewed)
    ]
    if not requests or link.core.closed or link in _prepared or os.name != "posix":
        return
    _prepared.add(link)
    with contextlib.suppress(*DIAL_ERRORS, subprocess.SubprocessError, RuntimeError):
        connection = link.second_connection(FAREWELL_S)
        with contextlib.ExitStack() as cleanup:
            cleanup.callback(connection.abandon)
            for number, (group, body) in enumerate(requests, 2):
                connection.send(Msg.OPS, group, number, body)
            data = connection.take_output()
            if 1 in (os.getpid(), os.getppid()) and sys.platform == "linux":
                cleanup.pop_all()
                _send_in_finalization(connection, data, len(requests))
            _start_sender(connection, data)


def _requests(group: GroupClient, only_renewed: bool) -> list[bytes]:
    """Return the requests that end the client's leases in a group."""
    leases = [lease.number for lease in list(group.leases.values()) if lease.wanted or not only_renewed]
    watermark, requests = group.writes.next_seq + SEQ_GAP, []
    for start in range(0, len(leases), OPERATIONS_PER_BATCH_MAX):
        part = leases[start : start + OPERATIONS_PER_BATCH_MAX]
        count, zeros = len(part), [0] * len(part)
        kinds, seqs = bytes([Kind.END]) * count, list(range(watermark + start, watermark + start + count))
        batch = OperationBatch(group.writes.client, seqs[0], kinds, seqs, [""] * count, part, zeros, zeros, zeros, {})
        requests.append(encode(Request(DEADLINE_MS, msgspec.Raw(encode(batch)))))
    return requests


def _start_sender(connection: BlockingConnection, data: bytes) -> None:
    reader, writer = os.pipe()
    os.set_blocking(connection.fileno(), True)
    with open(reader, "rb") as source:
        subprocess.run(
            ["/bin/sh", "-c", _SENDER, "holdfast-release"],
            stdin=source, stdout=connection.fileno(), stderr=subprocess.DEVNULL,
            cwd="/", env={"PATH": os.defpath}, start_new_session=True, check=True,
        )  # fmt: skip
    with open(writer, "w", closefd=False) as pipe:  # Only the end of the process may close it.
        print("".join(f"\\{byte:03o}" for byte in data), file=pipe)


def _send_in_finalization(connection: BlockingConnection, data: bytes, responses: int) -> None:
    """Send ``data`` from the garbage collection with which the finalization begins. All modules still exist then."""
    pid = os.getpid()
    own_threads = {pid, *(each.native_id for each in threading.enumerate() if each.name.split(" ")[0] == "holdfast")}

    def send(phase: str, _: object) -> None:
        nonlocal responses
        if not sys.is_finalizing() or phase != "stop":
            return
        with contextlib.suppress(*DIAL_ERRORS):
            if os.getpid() == pid and _other_threads_are_parked(own_threads | raw_threads):
                connection.unsent = data
                until_s = time.monotonic() + FAREWELL_S
                while responses > 0 and time.monotonic() < until_s:
                    connection.flush()
                    responses -= sum(kind in (Msg.ANSWERS, Msg.REFUSED) for kind, *_ in connection.receive())
        connection.abandon()

    gc.callbacks.append(send)


def _other_threads_are_parked(own_threads: set[int | None]) -> bool:
    """Return whether Linux shows all of the program's other threads waiting for a mutex, an event or a queue."""
    for task in Path("/proc/self/task").iterdir():
        with contextlib.suppress(OSError):
            if int(task.name) in own_threads or b"futex" in (task / "wchan").read_bytes():
                continue
        if task.exists():
            return False
    return True
