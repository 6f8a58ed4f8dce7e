"""The place of a call in the program, for warnings and deadlock reports."""

from __future__ import annotations

from types import CodeType

Place = tuple[CodeType, int]
"""The code and the instruction of a call. Finding its line takes longer, and is rarely needed."""


def describe_place(place: Place | None) -> str:
    if place is None:
        return "an unknown place"
    code, offset = place
    line = next((line for start, end, line in code.co_lines() if start <= offset < end), code.co_firstlineno)
    return f"{code.co_filename}:{line}"
