"""Jobs that run once per window, on hosts whose wall clocks differ.

The job must start once per window. With ``retry``, it must run again after a failure, and never after an acknowledged
success. After the faults, it must run in a new window. A daily job whose callers wait out outages must not be skipped
by all of them.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from dataclasses import dataclass, field, replace
from math import inf
from zlib import crc32

import holdfast
from holdfast._steps.once import CLOCK_ALLOWANCE_MS
from tests.simulation.plan import JOBS, SKEW_S, Plan, Step
from tests.simulation.processes import DRIFT
from tests.simulation.recipes.program import Program, Recipe
from tests.simulation.watch import Ask, Watch

DAY_S = 86_400.0
DAILY_WAIT_S = 900.0
"""The wait of a daily job. It is longer than the time for which a group remembers a client."""
SCHEDULES = {1.0: "* * * * * *", DAY_S: "@daily"}
"""The schedule that has the same windows as a period. Half of the programs pass it instead."""


class JobFailed(Exception):
    pass


@dataclass(slots=True)
class _Job:
    every: float
    retry: bool
    started: set[float] = field(default_factory=set)
    finished: float = -inf
    """The latest window in which the job's body finished."""
    succeeded: dict[float, tuple[float, int]] = field(default_factory=dict)
    """The time and token of each window's acknowledged success."""


class Jobs(Recipe):
    def __init__(self, watch: Watch, plan: Plan) -> None:
        super().__init__(watch, plan)
        self._jobs = {name: _Job(*terms) for name, terms in JOBS.items()}
        self._unfinished: Counter[str] = Counter()
        """The number of calls of each daily job that have neither returned nor been skipped."""

    async def _run_daily(self, program: Program, step: Step) -> bool:
        """Run a job with a long window and a long wait. Each second has a new one, so that faults meet its start."""
        name = f"daily {int(self.world.now)}"
        self._jobs.setdefault(name, _Job(DAY_S, retry=False))
        self._unfinished[name] += 1
        has_run = await self.run(program, replace(step, name=name, wait=DAILY_WAIT_S))
        self._unfinished[name] -= 1
        return has_run

    async def run(self, program: Program, step: Step) -> bool:
        """Run the job, which fails if ``flag`` is set. Return False if it was not due."""
        if step.number == 3 and step.name == "job":
            return await self._run_daily(program, step)
        job, began, wall_s = self._jobs[step.name], self.world.now, program.process.wall_s()
        windows = {"every": job.every}
        if job.every in SCHEDULES and crc32(program.who.encode()) % 2:
            windows = {"schedule": SCHEDULES[job.every], "timezone": "UTC", "tolerance": 0}
            self.reached("job called with a schedule")
        once = program.client.once(
            step.name, **windows, retry=job.retry, ttl=step.ttl, wait=step.wait, metadata=program.who
        )
        finished: list[int] = []

        async def body(ask: Ask) -> None:
            self._started(ask, once.window, began)
            await program.stay(step)
            if step.flag:
                raise JobFailed
            job.finished = max(job.finished, once.window)
            finished.append(ask.lock.token)

        try:
            await self.under(program, once, body)
        except JobFailed:
            self.reached("job failed")
        except holdfast.NotDue as error:
            self.reached("job skipped while it runs" if error.running else "job skipped")
            if job.retry and not error.running and job.finished + job.every < min(wall_s, program.process.wall_s()):
                self.watch.violate("a job that is due runs", f"{program.who} skipped a window without a success")
            return False
        except holdfast.Conflict:
            if all(fault.what != "wall_clock" for fault in self.plan.faults):
                self.watch.violate("a job that is due runs", f"no clock is off by {CLOCK_ALLOWANCE_MS} ms")
            self.reached("job refused for a wrong clock")
        else:
            for token in finished:
                job.succeeded.setdefault(once.window, (self.world.now, token))
        return True

    def _started(self, ask: Ask, window: float, called: float) -> None:
        name = ask.lock.name
        job, text = self._jobs[name], f"{ask.who} starts {name} again in window {window}"
        self.reached("job started again" if window in job.started else "job started")
        if window in job.started and not job.retry:
            self.watch.violate("a window starts once", text)
        elif window in job.succeeded:
            acknowledged, token = job.succeeded[window]
            # After a steal with ``now`` two runs may overlap. A later call sees the success even then.
            if acknowledged < called or not self.watch.robberies.is_robbed(name, min(token, ask.lock.token)):
                self.watch.violate("a success is not repeated", text)
        job.started.add(window)

    async def when_calm(self, program: Program) -> None:
        """Check that a host whose clock is ahead runs each job in a new window, and reruns a failed job that has
        ``retry``."""
        for name, unfinished in self._unfinished.items():
            if not (unfinished or self._jobs[name].started):
                self.watch.violate("a job that is due runs", f"all callers of {name} were skipped")
        program.application.machine.set_wall(SKEW_S)
        await asyncio.sleep(max(every for every, _ in JOBS.values()) * (1 + 2 * DRIFT))
        for name, (_, retry) in JOBS.items():
            step = Step("run", name, ttl=30.0)
            for each in (replace(step, flag=True), step) if retry else (step,):
                if not await self.run(self.another(program), each):
                    self.watch.violate("a job that is due runs", f"{name} was skipped in a new window")
