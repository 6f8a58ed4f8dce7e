"""The description of the process behind a holder, a waiter or a session.

A group stores it as opaque text of bounded length (see :meth:`ProcessInfo.pack`). Readers sanitise that text, so what a
log entry does never depends on an interpreter's Unicode tables. The text has the fields by position, and readers
of every release expect exactly three.
"""

from __future__ import annotations

import os
import re
import socket
import sys
from functools import lru_cache
from typing import Final

from msgspec import Struct
from msgspec.structs import asdict

from .errors import InvalidArgument
from .redact import without_secrets

VARIABLE: Final = "HOLDFAST_PROCESS"
HEADER: Final = "Holdfast-Process"
"""The HTTP header, and in lower case the gRPC metadata key, with which a caller describes its process."""
_FIELD: Final = "(host=[^,]*|pid=[0-9]{0,9}|program=[^,]*)"
LIST_PATTERN: Final = f"^({_FIELD}(, ?{_FIELD})*)?$"
"""The syntax of the header and of the variable. A field with an empty value is withheld."""
TEXT_BYTES_MAX: Final = 64
"""The size at which a host name or a program name is cut off."""
PID_MAX: Final = 2**32 - 1
PACKED_BYTES_MAX: Final = 2 * TEXT_BYTES_MAX + len(f"\t{PID_MAX}\t")


class ProcessInfo(Struct, frozen=True):
    """A process, as its client describes it. The service does not verify the description.

    Attributes:
        host: The host name, or an empty string if it is withheld.
        pid: The process id, or 0 if it is withheld.
        program: The name of the program without its arguments, or an empty string if it is withheld.
    """

    host: str = ""
    pid: int = 0
    program: str = ""

    def __bool__(self) -> bool:
        return bool(self.host or self.pid or self.program)

    def __str__(self) -> str:
        location = " ".join(filter(None, (f"pid {self.pid}" if self.pid else "", self.host and f"on {self.host}")))
        if self.program:
            return f"{self.program} ({location})" if location else self.program
        return location if self.pid else f"a process {location}".rstrip()

    def pack(self) -> bytes:
        """Return the sanitised form that a group stores, which is empty if everything is withheld.

        :meta private:
        """
        if not isinstance(self.host, str) or not isinstance(self.program, str):
            raise InvalidArgument("the host and the program of a process must be strings")
        if type(self.pid) is not int or not 0 <= self.pid <= PID_MAX:
            raise InvalidArgument(f"the pid of a process must be a number from 0 to {PID_MAX}, got {self.pid!r}")
        return f"{_sanitize(self.host)}\t{self.pid}\t{_sanitize(self.program)}".encode() if self else b""


def unpack_process(packed: bytes | str) -> ProcessInfo | None:
    """Return the sanitised description, or None if ``packed`` is empty or malformed."""
    if not 0 < len(packed) <= PACKED_BYTES_MAX:
        return None
    return _unpack(packed if isinstance(packed, str) else packed.decode(errors="replace"))


def host_of(sender: str, packed: bytes | str) -> str:
    """Return the host of a packed process, or else the address in ``sender``, where it follows the id of an API key."""
    process = unpack_process(packed)
    return process.host if process and process.host else sender.partition(" ")[2]


@lru_cache(maxsize=1024)  # The search for secrets is slow, and a process usually appears in many rows.
def _unpack(packed: str) -> ProcessInfo | None:
    fields = packed.split("\t")
    if len(fields) != 3 or (pid := _parse_pid(fields[1])) is None:
        return None
    return ProcessInfo(_sanitize(fields[0]), pid, _sanitize(fields[2])) or None


def local_process(override: ProcessInfo | bool | None = None) -> ProcessInfo:
    """Describe the calling process. ``override`` is the ``process`` argument of ``connect``.

    Call this again after a fork.
    """
    if isinstance(override, ProcessInfo):
        return override
    if override is not None and override is not False:
        raise InvalidArgument(f"process must be a holdfast.ProcessInfo, False or None, got {type(override).__name__}")
    setting = os.environ.get(VARIABLE, "").strip()
    if override is False or setting == "none":
        return ProcessInfo()
    return parse_process(setting, VARIABLE, ProcessInfo(socket.gethostname(), os.getpid(), _program_name()))


def parse_process(text: str, source: str, base: ProcessInfo | None = None) -> ProcessInfo:
    """Return ``base`` with the fields that ``text`` lists. ``source`` names the header or variable, for the error."""
    if not re.fullmatch(LIST_PATTERN, text):
        raise InvalidArgument(
            f"{source} must be a list such as 'host=web-1,pid=7,program=billing', got {_sanitize(text)!r}"
        )
    fields = asdict(base or ProcessInfo())
    for item in text.split(",") if text else ():
        field, _, value = item.partition("=")
        fields[field.strip()] = value.strip()
    return ProcessInfo(fields["host"], int(fields["pid"] or 0), fields["program"])


def _program_name() -> str:
    """Return the name of the script, of the module that ``-m`` runs, or else of the interpreter."""
    module = getattr(getattr(sys.modules.get("__main__"), "__spec__", None), "name", "__main__")
    if isinstance(module, str) and module != "__main__":
        return module.removesuffix(".__main__")
    script = str(next(iter(getattr(sys, "argv", ())), ""))
    # A program may have rewritten argv[0] to a title that includes its arguments, which can contain secrets.
    if script.startswith("-") or not (script.split() == [script] or os.path.isfile(script)):
        script = ""
    return (script or sys.executable or "python").replace(os.sep, "/").rstrip("/").rpartition("/")[2]


def _parse_pid(text: str) -> int | None:
    is_number = text.isascii() and text.isdecimal() and len(text) <= len(str(PID_MAX))
    return int(text) if is_number and int(text) <= PID_MAX else None


def _sanitize(text: str) -> str:
    """Hide secrets, replace characters that are not printable, and cut the text off at ``TEXT_BYTES_MAX``."""
    text = without_secrets(text[: 16 * TEXT_BYTES_MAX])
    if not text.isprintable():
        text = "".join(character if character.isprintable() else "?" for character in text)
    return text.encode()[:TEXT_BYTES_MAX].decode(errors="ignore")
