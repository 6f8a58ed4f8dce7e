"""What the clients for asyncio and for threads share when a program drops one without closing it."""

from __future__ import annotations

import warnings
from typing import Final

RECHECK_S: Final = 1.0
"""How often a forgotten client that still holds a lock checks whether it can disconnect."""


def warn_of_forgotten_client() -> None:
    """Call this last: the program may have turned warnings into errors."""
    text = "unclosed Holdfast client: call close(), or open the client in a 'with' or 'async with' statement"
    warnings.warn(text, ResourceWarning, stacklevel=3)
