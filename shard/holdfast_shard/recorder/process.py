"""The recorder's main loop, which responds to its node's frames one after another."""

from __future__ import annotations

import socket
import time
import traceback
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, BinaryIO

from .channel import EXIT_ERASED, REQUEST_HEADER, RESPONSE_HEADER

if TYPE_CHECKING:
    from .service import Recorder


def serve(directory: str, size_bytes: int) -> int:
    """Serve until the node closes the socket or the file is erased, and return the exit code."""
    node = socket.socket(fileno=0)
    node.setblocking(True)

    def send(body: bytes, is_warning: bool = False) -> None:
        node.sendall(RESPONSE_HEADER.pack(len(body), is_warning) + body)

    def warn(text: str) -> None:
        send(text.encode(errors="replace"), is_warning=True)

    try:
        from .file import HistoryFile  # noqa: PLC0415 - see the error
        from .service import Recorder  # noqa: PLC0415 - it imports sqlite3 too
    except ImportError as error:
        warn(f"the history needs a Python with the module sqlite3: {error}")
        return 1
    try:
        return respond(Recorder(HistoryFile(Path(directory), size_bytes, warn)), node.makefile("rb"), send)
    except Exception:  # noqa: BLE001 - the node logs it, and starts another recorder
        warn(traceback.format_exc())
        return 1


def respond(recorder: Recorder, frames: BinaryIO, send: Callable[[bytes], None]) -> int:
    """Send a response to each frame, and return the exit code."""
    while len(header := frames.read(REQUEST_HEADER.size)) == REQUEST_HEADER.size:
        length, sent_s, now_ms, replicas = REQUEST_HEADER.unpack(header)
        send(recorder.handle(frames.read(length), now_ms, replicas, time.monotonic() - sent_s))
        if recorder.is_erased:
            return EXIT_ERASED
    recorder.close()
    return 0
