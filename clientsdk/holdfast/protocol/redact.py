"""Hides secrets in the ``repr`` of a struct, so that they do not appear in logs or debuggers."""

from __future__ import annotations

from typing import Final

import msgspec

REDACTED: Final = "<hidden>"


def redacted(value: msgspec.Struct, *secret: str) -> str:
    """Return a ``repr`` that hides the values of the fields named in ``secret``, unless they are empty."""
    parts = []
    for name in value.__struct_fields__:
        field = getattr(value, name)
        parts.append(f"{name}={REDACTED if name in secret and field else repr(field)}")
    return f"{type(value).__name__}({', '.join(parts)})"
