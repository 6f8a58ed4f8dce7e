"""Records the use of fenced stores, so that the test kit can keep one test's tokens from fencing the next test."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final


@dataclass
class Usage:
    has_new_tokens: bool = True
    """Whether a store may have seen a token since the last simulation began. At first, an earlier run counts."""


usage: Final = Usage()
