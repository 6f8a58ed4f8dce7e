"""The number of users over time for each load shape."""

from __future__ import annotations

from typing import Final

import msgspec

STEPS: Final = 10
STEP_S_MIN: Final = 4.0
"""The shortest step. Its first second is not counted, so it must last several."""
SPIKE_BASE: Final = 0.1
"""The fraction of the users that run before and after a spike."""
RAMP_S: Final = 1.0
"""The time in which the users of a new stage start."""


class Stage(msgspec.Struct, frozen=True):
    """A period with a constant number of users. It ends ``until_s`` seconds after the start of the run."""

    until_s: float
    users: int


def steps(users: int, seconds: float, count: int = STEPS) -> tuple[Stage, ...]:
    """Increase the users in equal steps. Use fewer than ``count`` steps if there are too few users or seconds."""
    count = max(min(count, users, int(seconds / STEP_S_MIN)), 1)
    return tuple(Stage(seconds * step / count, users * step // count) for step in range(1, count + 1))


def spike(users: int, seconds: float) -> tuple[Stage, ...]:
    """Run all users during the middle fifth of the time, and a tenth of them before and after."""
    base = max(int(users * SPIKE_BASE), 1)
    return Stage(seconds * 0.4, base), Stage(seconds * 0.6, users), Stage(seconds, base)


def soak(users: int, seconds: float) -> tuple[Stage, ...]:
    """Run all users for the whole time."""
    return (Stage(seconds, users),)


def stage_at(stages: tuple[Stage, ...], at_s: float) -> Stage | None:
    """Return the stage at ``at_s`` seconds after the start, or None if the run is over."""
    return next((stage for stage in stages if at_s < stage.until_s), None)


class Turn(msgspec.Struct, frozen=True):
    """A change in the number of users."""

    at_s: float
    """The Unix time of the change."""
    users: int
