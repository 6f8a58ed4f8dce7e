"""Holds threads up, collects garbage and sends signals at seeded places in the SDK."""

from __future__ import annotations

import inspect
import threading
from collections import Counter
from functools import cache
from random import Random
from types import FrameType

from .places import module_of
from .threads import ThreadProgram

FUNCTION_RATE = 0.06
"""The share of programs that select a function which every program calls."""
HOLD_UPS_MAX = 16
HOLD_UPS_PER_PLACE_MAX = 3
_RESUMABLE = inspect.CO_GENERATOR | inspect.CO_COROUTINE | inspect.CO_ASYNC_GENERATOR


class HoldUps:
    """Selects some functions, and some places in them, with a preference for the code that few programs reach.

    ``popularity`` counts the earlier programs that have reached each function and place.
    """

    def __init__(self, program: ThreadProgram, popularity: Counter) -> None:
        self._program, self._record, self._popularity = program, program.record, popularity
        self._rng = Random(f"places {program.plan.seed}")
        self._place_rate = self._rng.choice([0.1, 0.2, 0.4])
        self._is_for_background = (
            program.plan.has_losses and not program.stage.is_simulated and self._rng.random() < 0.5
        )
        """Whether only the SDK's own threads are held up, and for longer, so that a holder can outrun its loss."""
        self._scale = 3 if self._is_for_background else 1
        self._left = HOLD_UPS_MAX
        self._left_at: dict[tuple[int, int], int] = {}
        popularity["programs"] += 1
        self.wants = cache(self._draw_function)

    def _draw_function(self, key: int) -> bool:
        is_wanted = self._draw(key, FUNCTION_RATE * self._scale**2, "programs")
        self._popularity[key, "wanted"] += is_wanted
        return is_wanted

    def _draw(self, subject: object, rate: float, whole: object) -> bool:
        """Return true at the rate, divided by the subject's share of the whole."""
        self._popularity[subject] += 1
        return self._rng.random() < min(0.7, rate * self._popularity[whole] / self._popularity[subject])

    def visit(self, key: int, frame: FrameType, *, is_start: bool) -> None:
        program, rng, code = self._program, self._rng, frame.f_code
        if not program.is_running or not program.stage.may_hold_up():
            return
        if is_start and program.awaits_signal() and not code.co_flags & _RESUMABLE and rng.random() < 0.3:
            program.stage.signal_self(program.handle_signal, frame)
        if self._is_for_background and not (
            self._record.threats and threading.current_thread().name.startswith("holdfast")
        ):
            return
        place = key, frame.f_lasti
        if place not in self._left_at:
            self._left_at[place] = HOLD_UPS_PER_PLACE_MAX * self._draw(place, self._place_rate, (key, "wanted"))
        if self._left > 0 and self._left_at[place] > 0 and rng.random() < 0.6:
            self._left -= 1
            self._left_at[place] -= 1
            self._disturb(f"{module_of(frame)}:{frame.f_lineno} {code.co_qualname}")

    def _disturb(self, place: str) -> None:
        record, stage = self._record, self._program.stage
        if record.plan.collects and self._rng.random() < 0.2:
            record.trace(f"collects garbage at {place}")
            record.collect_garbage()
            return
        record.trace(f"is held up at {place}")
        record.counts["hold-ups"] += 1
        goal, seconds = (
            record.position + self._scale * self._rng.choice([1, 1, 2, 3, 4, 6]),
            self._scale * self._rng.choice([1, 2, 4]) * stage.tick_s,
        )
        record.delay_s += seconds
        stage.hold_up(lambda: record.position >= goal or not self._program.unfinished, seconds)
        record.trace("goes on")
