"""The load shapes that ``--shape`` selects. ``-u`` is the peak number of users, and ``-t`` is the duration."""

from __future__ import annotations

import time
from typing import Any, ClassVar, Final

from locust import LoadTestShape
from locust.user import User

from .plans import RAMP_S, Stage, Turn, soak, spike, stage_at, steps


class PlannedShape(LoadTestShape):
    """A shape that follows a plan. It records in ``turns`` when each stage really began, which can differ from the
    plan."""

    abstract: ClassVar[bool] = True

    def __init__(self) -> None:
        super().__init__()
        self.turns: list[Turn] = []

    def stages(self, users: int, seconds: float) -> tuple[Stage, ...]:
        raise NotImplementedError

    def tick(self) -> tuple[int, float] | tuple[int, float, list[type[User]] | None] | None:
        assert self.runner is not None, "Locust ticks a shape once it has a runner"
        options: Any = self.runner.environment.parsed_options
        stage = stage_at(self.stages(options.num_users, options.run_time), self.get_run_time())
        if stage is None:
            return None
        before = self.turns[-1].users if self.turns else 0
        if stage.users != before:
            self.turns.append(Turn(time.time(), stage.users))
        # The spawn rate must stay constant within a stage, because Locust treats a change as a new stage.
        return stage.users, max(options.num_users / RAMP_S, 1.0)


class Steps(PlannedShape):
    abstract: ClassVar[bool] = False

    def stages(self, users: int, seconds: float) -> tuple[Stage, ...]:
        return steps(users, seconds)


class Spike(PlannedShape):
    abstract: ClassVar[bool] = False

    def stages(self, users: int, seconds: float) -> tuple[Stage, ...]:
        return spike(users, seconds)


class Soak(PlannedShape):
    abstract: ClassVar[bool] = False

    def stages(self, users: int, seconds: float) -> tuple[Stage, ...]:
        return soak(users, seconds)


SHAPES: Final[dict[str, type[PlannedShape]]] = {"steps": Steps, "spike": Spike, "soak": Soak}
