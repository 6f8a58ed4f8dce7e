"""Reads the TOML files that people write: the servers' settings, and the tenants for ``holdfast tenant apply``."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable
from typing import Any

from .values import file_text


def parse_toml(data: bytes) -> dict[str, Any]:
    """Parse a file. Raises ``ValueError`` with a message to which the caller prepends the file's name."""
    import tomllib  # noqa: PLC0415 - most programs have no file

    try:
        return tomllib.loads(file_text(data))
    except UnicodeDecodeError:
        raise ValueError("is not valid UTF-8: save it in that encoding") from None
    except (ValueError, RecursionError) as error:
        is_repeated = re.match("Cannot (declare|overwrite|redefine|mutate)|Duplicate", str(error))
        fix = ": write each table and each key only once" if is_repeated else ""
        raise ValueError(f"is not valid TOML: {error}{fix}") from None


def suggest_name(name: str, known: Iterable[str], display: Callable[[str], str] = str) -> str:
    """Return the end of the message for an unknown name: the most similar known name, or else all of them."""
    from difflib import get_close_matches  # noqa: PLC0415 - seldom needed

    matches = get_close_matches(name, list(known), 1)
    return (
        f": did you mean {display(matches[0])}?" if matches else f"; expected one of {', '.join(map(display, known))}"
    )
