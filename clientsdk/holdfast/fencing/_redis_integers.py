"""Gets exact 64-bit integers out of a Redis script, although Lua rounds integers from 2**53 upward.

The script returns a large counter as a string. A wide BITFIELD field is additionally read in two halves.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

from holdfast.fencing._redis_commands import Command, keyword

_EXACT_BITS: Final = 53
_LOW_BITS: Final = 32
_COUNTER_COMMANDS: Final = {"DECR", "DECRBY", "HINCRBY", "INCR", "INCRBY"}
_BITFIELD_COMMANDS: Final = {"BITFIELD", "BITFIELD_RO"}
_OPERATION_WORDS: Final = {"GET": 3, "SET": 4, "INCRBY": 4, "OVERFLOW": 2}


def with_exact_reads(command: Command) -> Command:
    """Return the command to send in place of ``command``. :func:`exact_reply` converts its reply back."""
    if keyword(command[0]) not in _BITFIELD_COMMANDS:
        return command
    words = list(command[:2])
    for operation, half_reads in _bitfield_operations(command):
        # INCRBY returns the value after the operation, GET and SET the value before it.
        words += operation + half_reads if keyword(operation[0]) == "INCRBY" else half_reads + operation
    return tuple(words)


def exact_reply(command: Command, reply: Any) -> Any:
    """Return the reply that Redis gives outside a script. Raise OverflowError if only a rounded one is known."""
    name = keyword(command[0])
    if name in _COUNTER_COMMANDS:
        return int(reply)
    if name in _BITFIELD_COMMANDS:
        return list(_bitfield_values(command, iter(reply)))
    if _is_rounded(reply):
        raise OverflowError
    return reply


def _is_rounded(reply: Any) -> bool:
    """Return whether a reply contains an integer so large that Lua may have rounded it."""
    if isinstance(reply, list):
        return any(map(_is_rounded, reply))
    return isinstance(reply, int) and abs(reply) >= 1 << _EXACT_BITS


def _bitfield_operations(command: Command) -> Iterator[tuple[Command, Command]]:
    """Yield each operation, and the operations that read the halves of its field if the field is too wide for Lua."""
    index = 2
    while index < len(command):
        operation = command[index : index + _OPERATION_WORDS.get(keyword(command[index]), len(command))]
        index += len(operation)
        try:
            encoding, offset = keyword(operation[1]).lower(), keyword(operation[2])
            bits = int(encoding[1:])
            start = int(offset[1:]) * bits if offset.startswith("#") else int(offset)
        except (IndexError, ValueError):  # OVERFLOW, or a mistake that Redis reports
            bits = 0
        if bits > _EXACT_BITS:
            high_bits = bits - _LOW_BITS
            yield operation, ("GET", f"{encoding[0]}{high_bits}", start, "GET", f"u{_LOW_BITS}", start + high_bits)
        else:
            yield operation, ()


def _bitfield_values(command: Command, replies: Iterator[Any]) -> Iterator[int | None]:
    """Yield the exact results of BITFIELD, rebuilding each wide value from separate reads of its two halves."""
    for operation, half_reads in _bitfield_operations(command):
        name = keyword(operation[0])
        if half_reads:
            values = next(replies), next(replies), next(replies)
            rounded, high, low = values if name == "INCRBY" else (values[2], *values[:2])
            yield None if rounded is None else (high << _LOW_BITS) + low
        elif name != "OVERFLOW":
            yield next(replies)
