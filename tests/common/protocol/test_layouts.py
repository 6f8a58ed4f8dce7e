"""No layout that Holdfast stores or sends by position changes unnoticed."""

from __future__ import annotations

import difflib

import pytest

from .layouts import Layouts, current_layouts, recorded_layouts

ADVICE = """\
A layout differs from tests/common/protocol/layouts.txt. Its definition says whether it is stored or only sent.

- Never reorder, renumber or remove a released member, and never change its type or its default.
- If it is in log entries or snapshots, even an addition needs a new level, and lower levels must keep their encoding.
  Otherwise replicas diverge. See "Add a counter" in docs/internals/extending.md.
- If it is in another file, later releases must still read the old form. See docs/internals/levels.md.
- If it is only sent, you may append a field with a default, or add a member with a new number.
- A new layout is harmless, and so is a new name for a class, a constant or a field of an array.

If the change follows these rules, record it: .venv/bin/python -m tests.common.protocol.layouts
"""


def name_of(layout: str) -> str:
    return layout.split()[1]


def describe_changes(recorded: set[str], current: Layouts) -> str:
    """Return a diff of each layout that has changed, with its module."""
    removed, added = sorted(recorded - current.keys()), sorted(current.keys() - recorded)
    lines: list[str] = []
    for name in sorted({*map(name_of, removed), *map(name_of, added)}):
        before, after = ([each for each in layouts if name_of(each) == name] for layouts in (removed, added))
        lines.append(f"{name} in {current[after[0]]}:" if after else f"{name} is gone:")
        diff = difflib.ndiff("\n".join(before).splitlines(), "\n".join(after).splitlines())
        lines += [line for line in diff if not line.startswith("?")]
    return "\n".join(lines)


def test_layouts_equal_their_recording() -> None:
    if changes := describe_changes(recorded_layouts(), current_layouts()):
        pytest.fail(f"{changes}\n\n{ADVICE}", pytrace=False)


def test_changed_layout_is_reported_with_its_module_and_members() -> None:
    recorded = {"array Row\n    a: int", "array Row\n    b: int", "binary HEAD = <I"}
    current = {"array Row\n    a: int": "first", "array Row\n    b: int\n    c: int = 0": "second"}
    assert describe_changes(recorded, current).splitlines() == [
        "HEAD is gone:",
        "- binary HEAD = <I",
        "Row in second:",
        "  array Row",
        "      b: int",
        "+     c: int = 0",
    ]
