"""Chooses the first fencing token of each simulation.

Simulations repeat their tokens, so that runs can be compared. Once a fenced store may remember a token, the next
simulation starts above all earlier ones. The wall clock extends that to the earlier runs of a test suite.
"""

from __future__ import annotations

import sys
import time
from typing import Final

from holdfast._util.store_usage import usage
from holdfast.protocol.levels import EPOCH_S, TOKENS_PER_SECOND_BITS, stamp_of

from .world import World


class _Tokens:
    def __init__(self) -> None:
        self._floor = 0
        self._highest = 0

    def begin(self, world: World) -> None:
        if usage.has_new_tokens and "holdfast.fencing" in sys.modules:
            usage.has_new_tokens, unix_s = False, time.time()
            by_clock = int((unix_s - EPOCH_S) * (1 << TOKENS_PER_SECOND_BITS)) if stamp_of(unix_s) else 0
            self._floor = max(self._highest, by_clock)
        if self._floor:
            world.service.last_token = self._floor

    def end(self, world: World) -> None:
        self._highest = max(self._highest, world.service.last_token)


tokens: Final = _Tokens()
