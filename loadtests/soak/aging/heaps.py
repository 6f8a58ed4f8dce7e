"""Read the heaps of the servers through the probe in ``probe/``."""

from __future__ import annotations

import os
import socket
from pathlib import Path
from typing import Final

import msgspec

PROBE: Final = Path(__file__).with_name("probe")


class Heap(msgspec.Struct):
    """The allocated memory of a process, in bytes."""

    live: int
    pinned: int
    garbage: int
    types: dict[str, int]
    """The size of the live Python objects of each type, if it was requested."""


class Heaps:
    """The probes of all Python processes that start with ``environment``. They listen in ``folder``."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        path = os.pathsep.join(filter(None, (str(PROBE), os.environ.get("PYTHONPATH"))))
        self.environment = {"PYTHONPATH": path, "SOAK_PROBES": str(folder)}

    def read(self, pid: int, *, with_types: bool) -> Heap:
        """Measure the heap of a process. Raises ``OSError``."""
        with socket.socket(socket.AF_UNIX) as connection, connection.makefile("rb") as stream:
            connection.connect(str(self._folder / str(pid)))
            connection.sendall(b"1" if with_types else b"0")
            if not (response := stream.read()):
                raise ConnectionError(f"process {pid} has not reported its heap")
        return msgspec.json.decode(response, type=Heap)
