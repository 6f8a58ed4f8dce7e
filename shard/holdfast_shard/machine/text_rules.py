"""How the meta machine checks and quotes strings, without asking the interpreter's Unicode tables.

From level 5 on, labels follow the rule of lock names, and ports have ASCII digits. Below it, earlier releases asked the
interpreter, so an entry with a character on which versions of Python disagree has the meaning that its Python gave it.
"""

from __future__ import annotations

from dataclasses import dataclass

from holdfast.protocol.characters import decimal_in, is_disputed, printable_in
from holdfast.protocol.levels import HARDENED, NEWEST
from holdfast.protocol.names import has_control_character


class PythonUnknown(Exception):
    """The meaning of an entry depends on the Python that applied it first, and the operator has not stated that.

    The entry is applied in part. The machine must not be used any more.
    """


@dataclass(frozen=True, slots=True)
class TextRules:
    level: int = NEWEST
    python: str | None = None
    """The version under which earlier releases applied the entries below level 5, if the operator has stated it."""

    def is_label(self, text: str, *, stored: bool = False) -> bool:
        """Return whether the characters of ``text`` are allowed in a label. Raises :class:`PythonUnknown`.

        ``stored``: the state has this label already, which shows that the Python in question accepted it.
        """
        if self.level >= HARDENED:
            return not has_control_character(text)
        versions = printable_in(text)
        return bool(versions) if stored and self.python is None else self._verdict(text, versions)

    def is_port(self, text: str) -> bool:
        """Return whether ``text`` consists of digits. Raises :class:`PythonUnknown`."""
        if self.level >= HARDENED:
            return bool(text) and all("0" <= character <= "9" for character in text)
        return self._verdict(text, decimal_in(text))

    def _verdict(self, text: str, versions: tuple[str, ...]) -> bool:
        if not is_disputed(versions):
            return bool(versions)
        if self.python is None:
            raise PythonUnknown(f"versions of Python disagree on whether {text!a} is valid")
        return self.python in versions


def quoted(text: str) -> str:
    """Quote a label as ``repr`` quotes a printable string."""
    quote = '"' if "'" in text and '"' not in text else "'"
    return quote + text.replace("\\", "\\\\").replace(quote, "\\" + quote) + quote
