"""Records the use of fenced stores, so that the test kit can keep one test's tokens from fencing the next test."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Final


@dataclass
class Usage:
    has_new_tokens: bool = True
    """Whether a store may have seen a token since the last simulation began. At first, an earlier run counts."""
    is_in_test: bool = False
    committed: dict[str, int] = field(default_factory=dict)
    """The token of each resource that ``postgresql.fence`` has committed in a test, ahead of its transaction."""
    left_over: dict[str, int] = field(default_factory=dict)
    """The part of ``committed`` that stems from earlier tests, and that the present test has not reached."""


usage: Final = Usage()
