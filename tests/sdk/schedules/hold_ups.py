"""Holds threads up, collects garbage and sends signals at seeded places in the SDK."""

from __future__ import annotations

import inspect
from random import Random
from types import FrameType

from .places import module_of
from .threads import ThreadProgram

PRIME = 1_000_003
HOLD_UPS_MAX = 12
HOLD_UPS_PER_PLACE_MAX = 3
_RESUMABLE = inspect.CO_GENERATOR | inspect.CO_COROUTINE | inspect.CO_ASYNC_GENERATOR


class HoldUps:
    """Selects a few functions, and a few places in them, so that a rare place gets as much attention as a busy one."""

    def __init__(self, program: ThreadProgram) -> None:
        self._program, self._record = program, program.record
        self._rng = Random(f"places {program.plan.seed}")
        self._factor = self._rng.randrange(1, PRIME)
        self._place_rate = self._rng.choice([0.05, 0.15, 0.4])
        self._left = HOLD_UPS_MAX
        self._left_at: dict[tuple[str, int], int] = {}

    def wants(self, key: int) -> bool:
        return key * self._factor % PRIME < PRIME // 10

    def visit(self, frame: FrameType, *, is_start: bool) -> None:
        program, rng, code = self._program, self._rng, frame.f_code
        if not program.is_running or not program.stage.may_hold_up():
            return
        if is_start and program.awaits_signal() and not code.co_flags & _RESUMABLE and rng.random() < 0.3:
            program.stage.signal_self(program.handle_signal, frame)
        place = code.co_qualname, frame.f_lasti
        if place not in self._left_at:
            self._left_at[place] = HOLD_UPS_PER_PLACE_MAX * (rng.random() < self._place_rate)
        if self._left > 0 and self._left_at[place] > 0 and rng.random() < 0.5:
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
        goal, seconds = record.position + self._rng.randint(1, 6), self._rng.choice([1, 2, 4]) * stage.tick_s
        record.delay_s += seconds
        stage.hold_up(lambda: record.position >= goal, seconds)
        record.trace("goes on")
