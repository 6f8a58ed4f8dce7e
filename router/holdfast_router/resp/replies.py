"""The replies to Redis commands, before they are encoded for a connection or converted for a script.

``None`` is nil, an ``int`` is an integer, ``bytes`` are a bulk string, a ``list`` is an array and a ``dict`` is a map.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final, TypeAlias

from holdfast_common.protocol.errors import Rejected


@dataclass(frozen=True, slots=True)
class Status:
    """A simple string, such as ``+OK``."""

    text: bytes


@dataclass(frozen=True, slots=True)
class Double:
    """A formatted floating-point number. RESP2 and scripts get it as a bulk string."""

    text: bytes


class Verbatim(bytes):
    """Text for people to read, which RESP3 distinguishes from other strings."""


class NilArray:
    """The nil of an aborted ``EXEC`` and of a ``BLPOP`` that timed out, which RESP2 encodes as an array."""


@dataclass(frozen=True, slots=True)
class Pushes:
    """Confirmations and messages of subscriptions. Each is sent on its own, as a push in RESP3 and else as an array."""

    messages: list[list[Reply]]


class Error(Exception):
    """An error reply whose text starts with its code, such as ``ERR``.

    A command that raises it has changed nothing. As in Redis, ``redis.pcall`` catches it, a transaction continues after
    it, and earlier writes are kept.
    """

    def __init__(self, text: str | bytes) -> None:
        super().__init__(text)
        self.text = text if isinstance(text, bytes) else text.encode(errors="replace")


@dataclass(frozen=True, slots=True)
class UnparsableError:
    """An error for which both PHP clients throw, even Predis with its exceptions turned off.

    It is sent as an array of the error and a lone line feed, which is not valid RESP. Predis throws for the line feed,
    and connects again for its next command. phpredis throws for the error, skips that byte and keeps its connection.
    """

    text: bytes


class Refused(Rejected):
    """A command or script that Redis would run, but Holdfast does not. The text starts with a code, such as ``LIMIT``.

    Nothing in a script or transaction can catch it, and all of their writes are discarded. phpredis turns ``ERR`` into
    false, which means "taken" to its callers, so that code is only for the texts by which clients detect features.
    """


class SecondKey(Refused):
    """A script or transaction has used more than one key."""


Reply: TypeAlias = (
    "int | bytes | Status | Double | NilArray | Error | UnparsableError | Pushes | list[Reply] | dict[bytes, Reply] "
    "| None"
)

OK: Final = Status(b"OK")
NIL_ARRAY: Final = NilArray()
WRONG_TYPE: Final = "WRONGTYPE Operation against a key holding the wrong kind of value"
