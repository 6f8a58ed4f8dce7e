"""Records the use of fenced stores, so that the test kit can keep one test's tokens from fencing the next test."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, Final
from weakref import WeakSet


@dataclass
class Usage:
    has_new_tokens: bool = True
    """Whether a store may have seen a token since the last simulation began. At first, an earlier run counts."""
    is_in_test: bool = False
    committed: dict[str, int] = field(default_factory=dict)
    """The token of each resource that ``postgresql.fence`` has committed in a test, ahead of its transaction."""
    left_over: dict[str, int] = field(default_factory=dict)
    """The part of ``committed`` that stems from earlier tests, and that the present test has not reached."""
    real_links: WeakSet[Any] = field(default_factory=WeakSet)
    """The links that have kept locks of a real cluster during a test."""

    @property
    def has_only_test_tokens(self) -> bool:
        """Whether a test is running without a real holder beside it, whose tokens must never be undone."""
        return self.is_in_test and all(link.core.closed for link in self.real_links)


usage: Final = Usage()
