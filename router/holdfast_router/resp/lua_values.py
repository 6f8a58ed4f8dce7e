"""The values of a Lua script.

nil is ``None``, a number is a ``float``, a string is ``bytes``, and a function is a Python function of the library.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from typing import Final, TypeAlias

from .arguments import strtod
from .replies import Refused

STRING_BYTES_MAX: Final = 4 * 1024

Value: TypeAlias = "bool | float | bytes | Table | Callable[..., list[Value]] | None"
FieldKey: TypeAlias = "Value | tuple[bool]"
"""A key in ``Table.fields``. A boolean is wrapped in a tuple, because Python takes True for 1."""


class LuaError(Exception):
    """A run-time error that Lua defines. It ends the script but, as in Redis, keeps the writes made before it."""


class Table:
    """A Lua table. A table with a ``library`` name is shared by all scripts and cannot be changed."""

    __slots__ = ("array", "fields", "library")

    def __init__(
        self, items: Iterable[Value] = (), fields: dict[FieldKey, Value] | None = None, library: str = ""
    ) -> None:
        self.array = list(items)
        """The values of the keys from 1 to the table's length. The last one is never nil."""
        self.fields = fields or {}
        """The values of all other keys."""
        self.library = library

    def get(self, key: Value) -> Value:
        if isinstance(key, float) and 1 <= key <= len(self.array) and key.is_integer():
            return self.array[int(key) - 1]
        value = self.fields.get((key,) if isinstance(key, bool) else key)
        if value is None and self.library and isinstance(key, bytes):
            raise unsupported(f"'{self.library}.{key.decode('latin-1')}'")
        return value

    def set(self, key: Value, value: Value) -> None:
        if self.library:
            raise LuaError("Attempt to modify a readonly table")
        if key is None or (isinstance(key, float) and math.isnan(key)):
            raise LuaError(f"table index is {'nil' if key is None else 'NaN'}")
        if isinstance(key, float) and 1 <= key <= len(self.array) and key.is_integer():
            self.array[int(key) - 1] = value
        else:
            self.fields[(key,) if isinstance(key, bool) else key] = value
        self._normalize_array()

    def set_items(self, items: list[Value]) -> None:
        """Set the first items at once. As in a constructor, a nil between them does not shorten the table."""
        for index in range(1, len(items) + 1):
            self.fields.pop(index, None)
        self.array[: len(items)] = items
        self._normalize_array()

    def _normalize_array(self) -> None:
        while self.fields.get(len(self.array) + 1) is not None:
            self.array.append(self.fields.pop(len(self.array) + 1))
        while self.array and self.array[-1] is None:
            self.array.pop()


def unsupported(construct: str) -> Refused:
    return Refused(
        f"UNSUPPORTED {construct} is not supported in scripts: Holdfast runs only the Lua that lock libraries use"
    )


def check_string(text: bytes) -> bytes:
    if len(text) > STRING_BYTES_MAX:
        raise Refused(f"LIMIT a string in a script must have at most {STRING_BYTES_MAX} bytes, got {len(text)}")
    return text


def is_true(value: Value) -> bool:
    return value is not None and value is not False


def type_name(value: Value) -> str:
    return _TYPE_NAMES.get(type(value), "function")


_TYPE_NAMES: Final = {type(None): "nil", bool: "boolean", float: "number", bytes: "string", Table: "table"}


def c_string(text: bytes) -> bytes:
    """Return the part before the first zero byte, which is all that the C functions of Lua and Redis read."""
    return text.partition(b"\0")[0]


def to_number(value: Value) -> float | None:
    """Convert a string to a number as arithmetic does. Return None if the value is not a number."""
    if isinstance(value, bytes):
        return strtod(c_string(value).strip())
    return value if isinstance(value, float) else None


def to_string(value: Value, digits: int = 14) -> bytes | None:
    """Convert a number to a string as concatenation does. Return None if the value is neither."""
    if isinstance(value, float):
        return b"-nan" if math.isnan(value) and math.copysign(1, value) < 0 else b"%.*g" % (digits, value)
    return value if isinstance(value, bytes) else None


def to_integer(number: float) -> int:
    """Truncate a number to 64 bits. As in Redis on x86-64, one that does not fit becomes the lowest integer."""
    return int(number) if abs(number) < 2**63 else -(2**63)


def rounded(direction: Callable[[float], int], number: float) -> float:
    """Apply ``math.floor`` or ``math.ceil`` as C does, which keeps infinity, NaN and the sign of zero."""
    return math.copysign(direction(number), number) if math.isfinite(number) else number
