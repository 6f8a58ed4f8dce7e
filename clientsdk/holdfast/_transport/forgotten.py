"""Handling of clients that a program drops without closing them, common to asyncio and threads."""

from __future__ import annotations

import warnings
from typing import Final

RECHECK_S: Final = 1.0
"""The interval at which an unclosed client that still holds a lock checks whether it can disconnect."""


def warn_of_forgotten_client() -> None:
    """Emit the warning about an unclosed client. Call this last, because the program may turn warnings into errors."""
    text = "unclosed Holdfast client: call close(), or open the client in a 'with' or 'async with' statement"
    warnings.warn(text, ResourceWarning, stacklevel=3)
