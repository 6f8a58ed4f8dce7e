"""Parses the commands of Redis clients, and encodes replies in RESP2 and RESP3."""

from __future__ import annotations

import re
from typing import Final

from .replies import Double, Error, NilArray, Pushes, Refused, Reply, Status, UnparsableError, Verbatim

ANONYMOUS_BYTES_MAX: Final = 4 << 10
"""The maximum size of an encoded command before authentication."""
COMMAND_BYTES_MAX: Final = 64 << 10
"""The maximum size of an encoded command after authentication."""
TOO_LARGE: Final = "LIMIT a command must be at most"
"""The start of the error for a larger command."""

_SHORT_BYTES_MAX: Final = 1024
_SHORT_COUNTS: Final = {b"*%d\r\n" % count: count for count in range(1, 10)}
_EMPTY_ARGUMENT_BYTES: Final = len(b"$0\r\n\r\n")
_LENGTH: Final = re.compile(rb"(0|-?[1-9][0-9]{0,17})\r")
_WORD: Final = re.compile(rb"""([^\s"']*+)(?:"((?:\\.|[^"\\])*+)"|'((?:\\'|[^'])*+)')?(?:\s++|\Z)""", re.DOTALL)
_ESCAPE: Final = re.compile(rb"\\(?:x([0-9a-fA-F]{2})|(.))", re.DOTALL)
_CONTROLS: Final = bytes.maketrans(b"nrtba", b"\n\r\t\b\a")
_ONE_LINE: Final = bytes.maketrans(b"\r\n", b"  ")


class ProtocolError(Exception):
    """The client's bytes are not commands, so its connection must be closed."""


class Parser:
    """Splits a stream of bytes into commands, in time proportional to its length however it is cut into pieces."""

    def __init__(self) -> None:
        self.buffer = bytearray()
        """The bytes that have not been parsed yet. The caller appends to it."""
        self._searched_bytes = 0
        """The number of bytes at the start of the buffer that are known to contain no line break."""
        self.arguments: list[bytes] = []
        """The arguments of the current command so far, or those that preceded the skipped part of a large one."""
        self._missing_arguments = 0
        """The number of arguments that the current command still lacks."""
        self._length = -1
        """The number of bytes that the current argument still lacks, or -1 before its header."""
        self._size = 0
        """The size of the current command so far, including all of the current argument."""

    def take(self, bytes_max: int) -> tuple[list[bytes], int] | None:
        """Return the next command and its size, or None if it is incomplete. An empty line is an empty command.

        Raises:
            Refused: The command was larger than ``bytes_max``, and has been skipped.
            ProtocolError: The stream is invalid. The parser cannot be used any more.
        """
        if not self.buffer:
            return None
        if not self._missing_arguments:
            if not self._searched_bytes and (command := self._take_short(bytes_max)) is not None:
                return command
            self._size, self.arguments = 0, []
            if (line := self._take_line(bytes_max)) is None:
                return None
            if not line.startswith(b"*"):
                return _split_inline(line), self._size
            self._missing_arguments = max(_parse_length(line, "multibulk"), 0)
            if self._missing_arguments > bytes_max // _EMPTY_ARGUMENT_BYTES:  # Skipping so many would take too long.
                raise ProtocolError(
                    f"a command must be at most {bytes_max} bytes, got {self._missing_arguments} arguments"
                )
        while self._missing_arguments:
            if not self._take_argument(bytes_max):
                return None
        if self._size > bytes_max:
            raise Refused(f"{TOO_LARGE} {bytes_max} bytes, got {self._size}")
        return self.arguments, self._size

    def discard(self) -> list[bytes]:
        """Empty the buffer without parsing it, and return a guess of the arguments with which it began."""
        start = bytes(self.buffer[:ANONYMOUS_BYTES_MAX])
        self.buffer.clear()
        return start.split(b"\r\n")[2::2]

    def _take_short(self, bytes_max: int) -> tuple[list[bytes], int] | None:
        """Take a short command in one step, if it is complete and no argument contains a line break.

        Nearly all commands are like this. Splitting only guesses the arguments, so their lengths are then compared.
        """
        count = _SHORT_COUNTS.get(bytes(self.buffer[:4]), 0)
        start = bytes(self.buffer[: min(_SHORT_BYTES_MAX, bytes_max)])
        *lines, rest = start.split(b"\r\n", 2 * count + 1)
        arguments = lines[2::2]
        if not count or len(arguments) != count or lines[1::2] != [b"$%d" % len(each) for each in arguments]:
            return None
        size = len(start) - len(rest)
        del self.buffer[:size]
        return arguments, size

    def _take_argument(self, bytes_max: int) -> bool:
        buffer = self.buffer
        if self._length < 0:
            if (line := self._take_line(bytes_max)) is None:
                return False
            if not line.startswith(b"$"):
                raise ProtocolError(f"expected '$', got '{line[:1].decode('latin-1')}'")
            self._length = _parse_length(line, "bulk")
            if self._length < 0:
                raise ProtocolError("invalid bulk length")
            self._size += self._length + 2
        if self._size > bytes_max:
            # Skipping keeps the connection usable, and lets the client read the error before a reset discards it.
            skipped = min(self._length, len(buffer))
            del buffer[:skipped]
            self._length -= skipped
        length = self._length
        if len(buffer) < length + 2:
            return False
        if not buffer.startswith(b"\r\n", length):
            raise ProtocolError("an argument is longer than its bulk length")
        if self._size <= bytes_max:
            self.arguments.append(bytes(buffer[:length]))
        del buffer[: length + 2]
        self._missing_arguments -= 1
        self._length = -1
        return True

    def _take_line(self, bytes_max: int) -> bytes | None:
        """Remove a line from the buffer and return it without its LF, or return None if it is incomplete."""
        end = self.buffer.find(b"\n", self._searched_bytes, bytes_max)
        if end < 0:
            self._searched_bytes = len(self.buffer)
            if self._searched_bytes >= bytes_max:
                raise ProtocolError("too big inline request")
            return None
        line = bytes(self.buffer[:end])
        del self.buffer[: end + 1]
        self._searched_bytes = 0
        self._size += end + 1
        return line


def _parse_length(line: bytes, kind: str) -> int:
    if (match := _LENGTH.fullmatch(line, 1)) is None:
        raise ProtocolError(f"invalid {kind} length")
    return int(match[1])


def _split_inline(line: bytes) -> list[bytes]:
    """Split an inline command, with the quotes and escapes of ``redis-cli``."""
    line, words, position = line.strip(), [], 0
    while position < len(line):
        if (match := _WORD.match(line, position)) is None:
            raise ProtocolError("unbalanced quotes in request")
        bare, double, single = match.groups(b"")
        words.append(bare + _ESCAPE.sub(_unescape, double) + single.replace(b"\\'", b"'"))
        position = match.end()
    return words


def _unescape(escape: re.Match[bytes]) -> bytes:
    return bytes([int(escape[1], 16)]) if escape[1] else escape[2].translate(_CONTROLS)


def encode(reply: Reply, protocol: int) -> bytes:
    """Encode a reply in version 2 or 3 of the protocol."""
    match reply:
        case Status():
            return b"+%b\r\n" % reply.text.translate(_ONE_LINE)
        case int():
            return b":%d\r\n" % reply
        case None:
            return b"_\r\n" if protocol == 3 else b"$-1\r\n"
        case NilArray():
            return b"_\r\n" if protocol == 3 else b"*-1\r\n"
        case Verbatim() if protocol == 3:
            return b"=%d\r\ntxt:%b\r\n" % (len(reply) + 4, reply)
        case bytes():
            return b"$%d\r\n%b\r\n" % (len(reply), reply)
        case Error():
            return b"-%b\r\n" % reply.text.translate(_ONE_LINE)
        case UnparsableError():
            return b"*2\r\n-%b\r\n\n" % reply.text.translate(_ONE_LINE)
        case Double():
            return b",%b\r\n" % reply.text if protocol == 3 else encode(reply.text, protocol)
        case list():
            return b"*%d\r\n%b" % (len(reply), b"".join([encode(item, protocol) for item in reply]))
        case Pushes():
            mark = b">" if protocol == 3 else b"*"
            return b"".join([mark + encode(message, protocol)[1:] for message in reply.messages])
        case dict():
            head = b"%%%d\r\n" % len(reply) if protocol == 3 else b"*%d\r\n" % (2 * len(reply))
            return head + b"".join([encode(item, protocol) for pair in reply.items() for item in pair])
