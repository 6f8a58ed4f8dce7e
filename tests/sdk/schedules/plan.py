"""Draws a program from a seed. Durations are in ticks, whose length depends on the stage."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import dataclass, replace
from random import Random

from .kinds import KINDS

SHUTDOWNS = ("close", "end-session")
"""The events that notify holders of a loss, but must not pass a lock on while its holder works."""
LOSSES = ("steal", "steal-now", "break", "break-own", "expire", "outage", "max_duration", "no-renewal", *SHUTDOWNS)
"""The events that can take a grant from its holder."""
SHAPES = ((1, 2), (2, 2), (3, 1), (1, 1, 1), (2, 1, 1), (2, 1, 1), (1, 2, 2), (2, 2, 2), (1, 1, 1, 1), (3, 2, 1, 1))
"""The numbers of steps of a program's callers."""
PACES = (((0,), (0, 0, 1)), ((0, 0, 0, 1, 2), (0, 1, 1, 2, 4)), ((0, 1, 2), (2, 7)))
"""The choices of pauses and of work: in a rush, mixed, and with holders that outlast their waiters."""
BLOCK_FORMS = ("block", "decorator", "name_function", "stack", "early_release")
DETACHED_FORMS = ("hand_over", "release_elsewhere", "end_elsewhere")
"""The forms in which a helper thread or task finishes the call."""
OWN_OBJECT_FORMS = ("name_function", "attempt", "drop")
"""The forms that acquire through a new lock object."""


@dataclass(frozen=True)
class Moment:
    """A time that is ``notes`` lines of the trace and then ``turns`` iterations of the event loop away."""

    notes: int
    turns: int


@dataclass(frozen=True)
class Step:
    """One use of a lock object."""

    form: str
    """The name of the method in ``threads`` or ``tasks``."""
    pause: int
    work: int
    turns: int
    """The iterations of the event loop that a task adds to the pause and the work."""
    timeout: int
    habits: frozenset[str]
    wrapper: str
    """The asyncio function through which a task awaits explicit calls."""
    interruption: str | None
    moment: Moment
    """The time of the interruption, from the start of the call or, with the habit ``late``, the end of its body."""

    def __str__(self) -> str:
        return " ".join(filter(None, [self.form, self.wrapper, self.interruption, *sorted(self.habits)]))


class Plan:
    def __init__(self, seed: int, *, has_tasks: bool, is_simulated: bool, without: Collection[str] = ()) -> None:
        rng = self._rng = Random(seed)
        self._helper_rng = Random(f"helpers {seed}")
        self._mistake_rng = Random(f"mistakes {seed}")
        self._owner_rng = Random(f"owners {seed}")
        self.seed, self.has_tasks, self._without = seed, has_tasks, without
        self.kind_name = rng.choice(self._allowed([*KINDS, *["exclusive"] * 3, "reentrant", "claim"]))
        self.kind = KINDS[self.kind_name]
        sharings = {"one object": 14 if is_simulated else 7, "two objects": 1, "new objects": 2, "own names": 1}
        self.sharing = rng.choices(list(sharings), list(sharings.values()))[0]
        self.lags = is_simulated and rng.random() < (0.5 if has_tasks else 0.3)
        """Whether the client's messages wait for the next tick. Otherwise the test kit delivers them at once."""
        self._pauses, self._works = rng.choice(PACES)
        self.has_jobs = rng.random() < (0.5 if has_tasks else 0.35)
        """Whether each step is a job of a pool thread, or a task of its own."""
        self.wait = rng.choice([0, 1, 2, 3, None, None])
        self.listens = rng.random() < 0.5
        self.collects = rng.random() < 0.15
        self.events = self._draw_events(is_simulated) | self._draw_shutdown()
        # The kit expires a lease before its holder's deadline. No real service does, so that notice must not lag.
        self.lags &= "expire" not in self.events
        self.lags &= "close" not in self.events  # The kit drops the messages of a client that closes while paused.
        self.has_losses = any(event in LOSSES for event in self.events)
        self._forms = rng.choices(self._allowed(self._possible_forms()), k=rng.randint(1, 3))
        self._interruption_rate = rng.choice([0, 0.3, 0.6] if has_tasks else [0, 0, 0.4])
        self.scripts = [[self._draw_step() for _ in range(steps)] for steps in rng.choice(SHAPES)]
        if (forms := self._allowed(self._helper_forms())) and self._owner_rng.random() < 0.25:
            self.scripts = [[self._vary(step, forms) for step in script] for script in self.scripts]

    def __str__(self) -> str:
        events = ", ".join(self.events) or "no events"
        return f"{self.kind_name}, {self.sharing}, wait={self.wait}, jobs={self.has_jobs}, lags={self.lags}, {events}"

    def _allowed(self, words: Iterable[str]) -> list[str]:
        return [word for word in words if word not in self._without]

    def _draw_events(self, is_simulated: bool) -> dict[str, Moment]:
        weights = {"compete": 8, "steal": 2, "steal-now": 3, "break": 3, "break-own": 6, "reconnect": 1}
        if is_simulated:
            weights |= {"expire": 3, "outage": 1, "reconnect": 4}
        else:
            weights["break-own"] *= 2  # Only here do the SDK's own threads receive the losses.
        if self.kind_name != "election":
            weights["max_duration"] = 1
        if not (self.kind.is_recipe or self.kind.has_session):
            weights["no-renewal"] = 1
        events = self._rng.choices(list(weights), list(weights.values()), k=self._rng.choice([0, 0, 1, 1, 2]))
        return {event: self._draw_moment(12) for event in self._allowed(events)}

    def _draw_shutdown(self) -> dict[str, Moment]:
        rng = self._owner_rng
        event = rng.choice(SHUTDOWNS) if self.kind.has_session else "close"
        if event in self._without or rng.random() >= (0.4 if self.kind.has_session else 0.12):
            return {}
        return {event: Moment(rng.randrange(10), rng.choice([0, 0, 0, 1, 2, 3, 4, 6]))}

    def _helper_forms(self) -> list[str]:
        """Return the possible forms in which a helper acquires the lock and ends."""
        kind, forms = self.kind, []
        if kind.has_one_grant and not (self.has_losses or kind.is_recipe or kind.has_levels):
            forms.append("try_then_wait")
        if "break-own" in self.events and not (kind.is_recipe or kind.has_session):  # Only a break ends that grant.
            forms.append("drop")
        return forms

    def _vary(self, step: Step, forms: list[str]) -> Step:
        if self._owner_rng.random() < 0.5:
            return step
        habits = step.habits - {"late", "leaves-helper", "leaves-job"}
        return replace(step, form=self._owner_rng.choice(forms), habits=habits, wrapper="", interruption=None)

    def _draw_moment(self, notes: int) -> Moment:
        return Moment(self._rng.randrange(notes), self._rng.choice([0, 0, 0, 1, 2, 3, 4, 6]))

    def _possible_forms(self) -> list[str]:
        kind = self.kind
        forms = ["block", "block", "block", "decorator", "stack", "explicit", "timed", "acquire_and_enter"]
        forms += ["hand_over", "observe"]
        if self.has_tasks:  # Their rules for entering a grant have the most cases.
            forms += ["acquire_and_enter"] * 3
        if kind.is_plain or self.kind_name == "claim":
            forms.append("attempt")
        if not kind.is_recipe or self.kind_name == "once":
            forms.append("name_function")
        if not kind.has_levels:
            forms.append("early_release")
        # With several grants, of which some may be lost, the SDK can only guess which one a stranger releases.
        if kind.has_one_grant and not self.has_losses:
            forms.append("release_elsewhere")
        if not self.has_tasks or (self.has_jobs and not kind.has_levels):
            forms.append("end_elsewhere")
        return forms

    def _draw_step(self) -> Step:
        rng, form = self._rng, self._rng.choice(self._forms)
        rates = {
            "raises": 0.8 if self.kind_name == "once" else 0.15,
            "keeps-error": 0.5,
            "collects": 0.3 * self.collects,
            "verifies": 0.7 if self.has_losses else 0.3,
            "checks-ownership": 0.5,
            "renews": 0.1,
            "nests": 0.5 * self.kind.has_levels,
            "breaks": 0.6 * ("break-own" in self.events),
            "awaits-loss": 0.2 * self.has_losses,
            "polls": 0.7 * self.has_losses,
        }
        if self.has_tasks:
            interruptions = [] if form in DETACHED_FORMS else ["cancel", "cancel", "time-limit"]
        else:
            # Only these forms promise to clean up after an exception at any place.
            is_safe = form in ("block", "decorator", "explicit", "timed")
            interruptions = ["signal-uses-client", *["signal", "signal", "signal-in-wait"] * is_safe]
        interruptions = self._allowed(interruptions)
        interruption = rng.choice(interruptions) if interruptions and rng.random() < self._interruption_rate else None
        # A helper task can succeed while its caller is cancelled, and the program would have to release that grant.
        wrappers = ["gather", "shield", "wait_for", "create_task"] * (
            self.has_tasks and not interruption and form not in BLOCK_FORMS
        )
        rates["late"] = 0.4 * bool(interruption)
        habits = frozenset(self._allowed(habit for habit, rate in rates.items() if rng.random() < rate))
        if form in BLOCK_FORMS and self._helper_rng.random() < 0.4:
            habits = habits.union(self._allowed(["leaves-helper"]))
        mistakes = {"leaves-job": 0.4, "ends-anyway": 0.6, "shields": 0.5 * self.has_tasks}
        habits = habits.union(
            self._allowed(each for each, rate in mistakes.items() if self._mistake_rng.random() < rate)
        )
        if form == "acquire_and_enter" and self._owner_rng.random() < 0.5:
            habits = habits.union(self._allowed(["enters-anyway"]))
        return Step(
            form=form,
            pause=rng.choice(self._pauses),
            work=rng.choice(self._works),
            turns=rng.choice([0, 0, 0, 1, 2, 5, 9]),
            timeout=rng.randrange(3),
            habits=habits,
            wrapper=rng.choice([""] * 4 + self._allowed(wrappers)),
            interruption=interruption,
            moment=self._draw_moment(1 if "late" in habits else 6),
        )
