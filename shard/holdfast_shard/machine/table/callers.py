"""The strings that record which key, address and process a hold or waiter belongs to.

A row refers to one string that it shares with the other rows of its caller, so the description of a process adds
nothing to its size. The descriptions are opaque here, and never affect the outcome of an operation.
"""

from __future__ import annotations

from typing import Final

from holdfast_common.protocol.frames import PROCESS_SEPARATOR, Options
from holdfast_common.protocol.levels import PROCESS_INFO_LEVEL
from holdfast_common.protocol.limits import CALLER_CHARS_MAX, PROCESSES_PER_CLIENT_MAX
from holdfast_common.protocol.process_info import PACKED_BYTES_MAX

from .lock_table import LockTable
from .rows import Client

INTERNED_MAX: Final = 4096
"""The most strings that a group keeps for sharing between the rows of clients that act for many processes."""
_PROCESS_SEPARATOR: Final = PROCESS_SEPARATOR.encode()


def set_process(client: Client, process: bytes) -> None:
    """Set the description of the client's own process."""
    client.process = _decode_process(process)
    if client.sender is not None:
        note_sender(client, client.sender)


def note_sender(client: Client, sender: str) -> None:
    """Store the API key id and address from which the client sends, to label its holds and waiters."""
    client.sender = sender[:CALLER_CHARS_MAX]
    client.caller = _format_caller(client.sender, client.process)


def relayed_caller(lock_table: LockTable, client: Client, options: Options) -> str:
    """Return the caller of an operation that a router sends for an HTTP or gRPC request.

    An acquire for a session that describes no process gets the session's.
    """
    if lock_table.level < PROCESS_INFO_LEVEL:
        return options.change[:CALLER_CHARS_MAX].decode("utf-8", "replace")
    sender, _, packed = options.change.partition(_PROCESS_SEPARATOR)
    process = _decode_process(packed) if packed else ""
    if options.session and not process:
        session = lock_table.session(client.tenant, options.session)
        process = "" if session is None else session.process
    return _format_caller(sender[:CALLER_CHARS_MAX].decode("utf-8", "replace"), process)


class Callers:
    """The callers of clients that act for many processes, as an agent does."""

    __slots__ = ("_interned",)

    def __init__(self) -> None:
        self._interned: dict[tuple[str, str], str] = {}

    def for_process(self, client: Client, process: bytes) -> str:
        return self._intern(client, _decode_process(process))

    def for_process_number(self, client: Client, number: int, process: bytes) -> str:
        """Return the caller for a process number. A ``process`` that is not empty defines that number first."""
        processes = client.processes
        if process:
            if processes is None:
                processes = client.processes = {}
            processes.pop(number, None)
            processes[number] = _decode_process(process)
            if len(processes) > PROCESSES_PER_CLIENT_MAX:
                del processes[next(iter(processes))]
        return self._intern(client, "" if processes is None else processes.get(number, ""))

    def _intern(self, client: Client, process: str) -> str:
        key = (client.sender or "", process)
        caller = self._interned.get(key)
        if caller is None:
            if len(self._interned) >= INTERNED_MAX:
                self._interned.clear()
            caller = self._interned[key] = _format_caller(key[0], process)
        return caller


def _decode_process(process: bytes) -> str:
    return process[:PACKED_BYTES_MAX].decode("utf-8", "replace")


def _format_caller(sender: str, process: str) -> str:
    return sender + PROCESS_SEPARATOR + process if process else sender
