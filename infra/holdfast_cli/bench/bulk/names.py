"""Chooses the names of a bulk caller."""

from __future__ import annotations

import itertools
import random
from collections.abc import Container
from typing import Final

BLOCKS: Final = 4
"""The number of calls after which a caller uses its own names again. Reuse lets a checker compare their tokens."""
CONTENDED_NAMES: Final = 128
CONTENDED_PER_CALL_MAX: Final = 8
CONTENDED_ONE_IN: Final = 4


class BulkNames:
    """The names of one caller, whose calls have up to ``size`` names. Callers with the same ``prefix`` contend."""

    def __init__(self, prefix: str, caller: object, size: int) -> None:
        self._random = random.Random()  # noqa: S311 - the choice is no secret
        self._contended = [f"{prefix}/{number}" for number in range(CONTENDED_NAMES)]
        self._blocks = itertools.cycle(
            [f"{prefix}/{caller}/{block * size + number}" for number in range(size)] for block in range(BLOCKS)
        )

    def own(self, count: int) -> list[str]:
        """Return names that no other caller uses, and that differ from those of the previous call."""
        return next(self._blocks)[:count]

    def contended(self, call_size: int, held: Container[str] = ()) -> list[str]:
        """Return the contended names for a call of this size. They exclude those that the caller holds."""
        count = (call_size + self._random.randrange(CONTENDED_ONE_IN)) // CONTENDED_ONE_IN
        candidates = [name for name in self._contended if name not in held]
        return self._random.sample(candidates, min(count, CONTENDED_PER_CALL_MAX))
