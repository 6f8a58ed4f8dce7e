"""The directories and ports of the nodes that one service runs (``processes``).

Process 1 has the service's data directory and port. Each further process has a subdirectory and a port of its own.
"""

from __future__ import annotations

import os
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from holdfast_common.protocol.limits import PROCESSES_MAX
from holdfast_common.protocol.text.addresses import join_address, split_address

PARENT_LOCK_FILE: Final = "parent.lock"
SUBDIRECTORIES: Final = {f"process-{number}": number for number in range(2, PROCESSES_MAX + 1)}
"""The number of the process that each subdirectory belongs to."""
SERVICE_FILES: Final = (PARENT_LOCK_FILE, *SUBDIRECTORIES)
"""The entries of a data directory that do not belong to process 1."""
_PORT_DISTANCE: Final = 299
"""The distance that puts further ports at 7302 to 7364 by default, clear of the other servers and the template unit."""


def port_offset(number: int) -> int:
    """Return the amount by which the port of a process is above that of process 1."""
    return 0 if number == 1 else _PORT_DISTANCE + number


def shift_port(address: str, offset: int) -> str:
    host, port = split_address(address, port_min=0)
    return join_address(host, port + offset)


def possible_addresses(first_addresses: Iterable[str]) -> set[str]:
    """Return the addresses of all processes that services with these first addresses can have."""
    return {shift_port(each, port_offset(number)) for each in first_addresses for number in range(1, PROCESSES_MAX + 1)}


def process_directories(data: Path, processes: int = 1) -> dict[int, Path]:
    """Return the directories of the first ``processes`` processes and all further ones that exist, by number."""
    further = {number: data / name for name, number in SUBDIRECTORIES.items()}
    # A link whose disk is not mounted yet also counts.
    return {1: data} | {
        number: path for number, path in further.items() if number <= processes or os.path.lexists(path)
    }
