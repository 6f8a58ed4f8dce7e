"""Parsing of command arguments, with the rules and error texts of Redis 7.0."""

from __future__ import annotations

import math
import re
from collections.abc import Sequence
from typing import Final

from .replies import Error, Refused

INTEGER_MIN: Final = -(1 << 63)
INTEGER_MAX: Final = (1 << 63) - 1
SYNTAX: Final = "ERR syntax error"

_EXCERPT_BYTES_MAX: Final = 128
_INTEGER: Final = re.compile(rb"0|-?[1-9]\d{0,18}")
_FLOAT: Final = re.compile(
    rb"\s*+[-+]?(?:0x(?P<hex>[\da-f]++\.?[\da-f]*+|\.[\da-f]++)(?:p[-+]?\d++)?"
    rb"|(?P<decimal>\d++\.?\d*+|\.\d++)(?:e[-+]?\d++)?|inf|infinity|nan)",
    re.IGNORECASE,
)


def integer(text: bytes) -> int:
    """Parse a 64-bit integer. Redis accepts no spaces, plus sign or leading zeros."""
    if _INTEGER.fullmatch(text) and INTEGER_MIN <= (number := int(text)) <= INTEGER_MAX:
        return number
    raise Error("ERR value is not an integer or out of range")


def strtod(text: bytes) -> float | None:
    """Parse all of ``text`` like the C function of this name, or return None if it is not a number."""
    match = _FLOAT.fullmatch(text)
    if match is None:
        return None
    try:
        return float.fromhex(text.decode()) if match["hex"] else float(text)
    except OverflowError:
        return -math.inf if text.lstrip().startswith(b"-") else math.inf


def double(text: bytes) -> float:
    """Parse a floating-point number. Redis accepts no leading space, NaN, overflow or underflow."""
    number, match = strtod(text), _FLOAT.fullmatch(text)
    if number is not None and match and not math.isnan(number) and not text[:1].isspace():
        has_nonzero_digit = (match["hex"] or match["decimal"] or b"").strip(b"0.")
        if not (has_nonzero_digit and (number == 0 or math.isinf(number))):
            return number
    raise Error("ERR value is not a valid float")


def fits_arity(argv: Sequence[bytes], arity: int) -> bool:
    """Return whether a command has ``arity`` words, including its name. A negative arity is a minimum."""
    return len(argv) == arity if arity >= 0 else len(argv) >= -arity


def is_flush_mode(options: Sequence[bytes]) -> bool:
    """Return whether these are valid options of ``FLUSHDB``, ``FLUSHALL`` or ``SCRIPT FLUSH``."""
    return [option.lower() for option in options] in ([], [b"sync"], [b"async"])


def excerpt(argument: bytes) -> str:
    """Return the start of an argument for an error message."""
    return argument[:_EXCERPT_BYTES_MAX].decode(errors="replace")


def wrong_arity(name: bytes) -> Error:
    """Return the error for a command with too few or too many arguments."""
    return Error(b"ERR wrong number of arguments for '%s' command" % name.lower())


def unknown_command(argv: Sequence[bytes]) -> Refused:
    """Return the error for a command that is not supported."""
    quoted = b""
    for argument in argv[1:]:
        if len(quoted) >= _EXCERPT_BYTES_MAX:
            break
        quoted += b"'%s' " % argument[: _EXCERPT_BYTES_MAX - len(quoted)]
    arguments = quoted.decode(errors="replace")
    return Refused(f"ERR unknown command '{excerpt(argv[0])}', with args beginning with: {arguments}")
