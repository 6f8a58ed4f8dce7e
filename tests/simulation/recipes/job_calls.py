"""Records how the calls of a job without ``retry`` end, and checks that none of them loses a run in silence.

A caller that has used up a window must run the job, or get an error that is not definite. A definite error excuses
nothing. Only a call that was killed or cancelled has no result to check.
"""

from __future__ import annotations

import asyncio
import enum
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from math import inf

import holdfast
from tests.simulation.failures import Violation
from tests.simulation.world import World

DUE_JOB_RUNS = "a job that is due runs"
USED_WINDOW_RUNS = "a caller that uses up a window runs the job"


class Outcome(enum.Enum):
    NONE = "no result"
    RAN = "ran"
    SKIPPED = "skipped"
    SKIPPED_WHILE_HELD = "skipped while the lock is held"
    DEFINITE = "definite error"
    INDEFINITE = "indefinite error"


@dataclass(slots=True)
class JobCall:
    who: str
    began: float
    outcome: Outcome = Outcome.NONE
    window: float | None = None
    """The window of the call, or None if its process was killed first."""
    ended: float = inf

    @property
    def explains_used_window(self) -> bool:
        return self.outcome in (Outcome.RAN, Outcome.INDEFINITE, Outcome.NONE)


class JobCalls:
    """The calls of one job."""

    def __init__(self, world: World, name: str) -> None:
        self._world = world
        self._name = name
        self._calls: list[JobCall] = []

    @contextmanager
    def record(self, who: str, once: holdfast.Once) -> Iterator[JobCall]:
        """Record the call that the block makes. The block sets the outcome if the job starts."""
        call = JobCall(who, self._world.now)
        self._calls.append(call)
        try:
            yield call
        except holdfast.HoldfastError as error:
            if call.outcome is Outcome.NONE:
                call.outcome, call.window, call.ended = _outcome_of(error), once.window, self._world.now
            raise
        except asyncio.CancelledError:
            call.window = call.window or once.window
            raise

    @property
    def may_have_run(self) -> bool:
        return any(call.explains_used_window for call in self._calls)

    def check_skips(self, *, has_other_holder: bool = False) -> None:
        """Check a job that has one window. A caller may be skipped only if another has run the job, or may have.

        A caller that finds the lock held cannot know that its holder is about to fail before it uses the window. The
        job is then still due, so the final checks call it again.
        """
        if self.may_have_run:
            return
        failed_from = min((call.began for call in self._calls if call.outcome is Outcome.DEFINITE), default=inf)
        for call in self._calls:
            is_explained = has_other_holder or failed_from < call.ended
            if call.outcome is Outcome.SKIPPED or (call.outcome is Outcome.SKIPPED_WHILE_HELD and not is_explained):
                self._violate(DUE_JOB_RUNS, f"{call.who} was skipped, but {self._name} never ran")

    def check_used(self, window: float, used_at: float) -> None:
        """Check that a call accounts for a window that the log has shown as used since ``used_at``."""
        calls = (call for call in self._calls if call.began < used_at and call.window in (window, None))
        if not any(call.explains_used_window for call in calls):
            self._violate(USED_WINDOW_RUNS, f"window {window} of {self._name} is used, but the job never ran in it")

    def _violate(self, rule: str, text: str) -> None:
        outcomes = "; ".join(f"{call.who}: {call.outcome.value}" for call in self._calls[-8:])
        self._world.violate(Violation(rule, f"{text} ({outcomes})"))


def _outcome_of(error: holdfast.HoldfastError) -> Outcome:
    if isinstance(error, holdfast.NotDue):  # A decorator hides this error, whatever its ``definite`` is.
        return Outcome.SKIPPED_WHILE_HELD if error.running else Outcome.SKIPPED
    return Outcome.DEFINITE if error.definite else Outcome.INDEFINITE
