"""String validation and quoting for the meta machine that does not depend on the interpreter's Unicode tables.

From level 5 on, labels follow the same rule as lock names, and ports must have ASCII digits. Below level 5, earlier
releases used the interpreter's tables. If Python versions disagree on a character in a log entry below level 5, the
result must match that of the Python version that first applied the entry.
"""

from __future__ import annotations

from dataclasses import dataclass

from holdfast_common.protocol.levels import NEWEST, PORTABLE_TEXT_LEVEL
from holdfast_common.protocol.text.characters import (
    is_version_dependent,
    pythons_where_decimal,
    pythons_where_printable,
)


class PythonUnknown(Exception):
    """The result of a log entry depends on the Python version that first applied it, and that version is not
    configured.

    The entry has been partly applied, so the machine must not be used again.
    """


@dataclass(frozen=True, slots=True)
class TextRules:
    level: int = NEWEST
    python: str | None = None
    """The Python version under which earlier releases applied the log entries below level 5, if the operator has
    specified it."""

    def is_label(self, text: str, *, stored: bool = False) -> bool:
        """Return whether a label may have these characters below level 5. May raise :class:`PythonUnknown`.

        ``stored`` means that the state already contains this label, which proves that the Python version that first
        applied it accepted it.
        """
        versions = pythons_where_printable(text)
        return bool(versions) if stored and self.python is None else self._is_accepted(text, versions)

    def is_port(self, text: str) -> bool:
        """Return whether ``text`` consists of digits. May raise :class:`PythonUnknown`."""
        if self.level >= PORTABLE_TEXT_LEVEL:
            return bool(text) and all("0" <= character <= "9" for character in text)
        return self._is_accepted(text, pythons_where_decimal(text))

    def _is_accepted(self, text: str, versions: tuple[str, ...]) -> bool:
        if not is_version_dependent(versions):
            return bool(versions)
        if self.python is None:
            raise PythonUnknown(f"versions of Python disagree on whether {text!a} is valid")
        return self.python in versions


def quoted(text: str) -> str:
    """Quote a label as ``repr`` quotes a printable string."""
    quote = '"' if "'" in text and '"' not in text else "'"
    return quote + text.replace("\\", "\\\\").replace(quote, "\\" + quote) + quote
