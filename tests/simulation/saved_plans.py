"""Plans in JSON files. A seed draws another plan whenever the drawing changes, but a saved plan stays as it is."""

from __future__ import annotations

import dataclasses
import json
from pathlib import Path

import msgspec

from tests.simulation.plan import Plan

FOLDER = Path(__file__).parent / "saved"
"""The plans that once showed a bug, or a false alarm."""


def load(path: Path) -> Plan:
    return msgspec.json.decode(path.read_bytes(), type=Plan)


def save(plan: Plan, path: Path) -> None:
    """Write the fields that differ from their defaults, with one line for each client, fault or change."""
    lines = []
    for name, value in _reduced(plan).items():
        is_table = isinstance(value, list) and value and isinstance(value[0], dict)
        text = "[\n  " + ",\n  ".join(map(_compact, value)) + "\n ]" if is_table else _compact(value)
        lines.append(f' "{name}": {text}')
    path.write_text("{\n" + ",\n".join(lines) + "\n}\n")


def _reduced(value: object) -> object:
    if dataclasses.is_dataclass(value):
        fields = ((field, getattr(value, field.name)) for field in dataclasses.fields(value))
        return {field.name: _reduced(each) for field, each in fields if each != field.default}
    return [_reduced(each) for each in value] if isinstance(value, tuple) else value


def _compact(value: object) -> str:
    return json.dumps(value, separators=(",", ":"))
