"""Jobs that run once per window, on hosts whose wall clocks differ.

The job must start once per window. With ``retry``, it must run again after a failure, and never after an acknowledged
success. After the faults, it must run in a new window. Without ``retry``, each window that the log shows as used must
have a run or a call with an unknown outcome (``job_calls.py``). A late call of a schedule keeps its own window.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field, replace
from math import inf
from zlib import crc32

import holdfast
from holdfast._steps.once import CLOCK_ALLOWANCE_MS
from holdfast_common.protocol.frames import MarkKind
from holdfast_shard.machine import LockMachine
from tests.simulation.entries import row_of
from tests.simulation.plan import JOBS, SKEW_S, Plan, Step
from tests.simulation.processes import DRIFT
from tests.simulation.recipes.job_calls import JobCalls, Outcome
from tests.simulation.recipes.program import Program, Recipe
from tests.simulation.watch import Ask, Watch

DAY_S = 86_400.0
DAILY_WAIT_S = 900.0
"""The wait of a daily job. It is longer than the time for which a group remembers a client."""
SCHEDULES = {1.0: "* * * * * *", DAY_S: "@daily"}
"""The schedule that has the same windows as a period. Half of the programs pass it instead."""
TOLERANCES_S = {1.0: 0.1, DAY_S: 30.0}
"""The documented default tolerance of each schedule."""
ROUNDING_S = 0.002


class JobFailed(Exception):
    pass


@dataclass(slots=True)
class _Job:
    every: float
    retry: bool
    calls: JobCalls
    used: dict[float, float] = field(default_factory=dict)
    """The time at which the log first showed each window as used."""
    started: set[float] = field(default_factory=set)
    finished: float = -inf
    """The latest window in which the job's body finished."""
    finished_for_schedule: float = -inf
    """The same for calls with a schedule, which count any run that began within their tolerance as an early one."""
    succeeded: dict[float, tuple[float, int]] = field(default_factory=dict)
    """The time and token of each window's acknowledged success."""


class Jobs(Recipe):
    def __init__(self, watch: Watch, plan: Plan) -> None:
        super().__init__(watch, plan)
        self._jobs = {name: _Job(*terms, JobCalls(self.world, name)) for name, terms in JOBS.items()}
        watch.on_entry.append(self._note_used_windows)

    def _note_used_windows(self, machine: LockMachine, group: int, index: int) -> None:
        for name, job in self._jobs.items():
            row = None if job.retry else row_of(machine, name)
            mark = None if row is None else row.mark(int(MarkKind.WINDOW))
            if mark is not None and mark.value:
                every_ms = round(job.every * 1000)
                job.used.setdefault(mark.value // every_ms * every_ms / 1000, self.world.now)

    async def _run_daily(self, program: Program, step: Step) -> bool:
        """Run a job with a long window and a long wait. Each second has a new one, so that faults meet its start."""
        name = f"daily {int(self.world.now)}"
        self._jobs.setdefault(name, _Job(DAY_S, retry=False, calls=JobCalls(self.world, name)))
        return await self.run(program, replace(step, name=name, wait=DAILY_WAIT_S))

    async def run(self, program: Program, step: Step) -> bool:
        """Run the job, which fails if ``flag`` is set. Return False if it was not due."""
        if step.number == 3 and step.name == "job":
            return await self._run_daily(program, step)
        job, began, wall_s = self._jobs[step.name], self.world.now, program.process.wall_s()
        windows = {"every": job.every, "timezone": "UTC" if job.every == DAY_S else None}
        if job.every in SCHEDULES and crc32(program.who.encode()) % 2:
            windows = {"schedule": SCHEDULES[job.every], "timezone": "UTC"}
            self.reached("job called with a schedule")
        once = program.client.once(
            step.name, **windows, retry=job.retry, ttl=step.ttl, wait=step.wait, metadata=program.who
        )
        finished: list[int] = []

        async def body(ask: Ask) -> None:
            call.outcome, call.window = Outcome.RAN, once.window
            self._started(ask, once.window, began)
            if "schedule" in windows and program.application.machine.disturbed_until < began:
                self._check_own_window(program, job, once.window, wall_s)
            counted_s = program.process.wall_s() + TOLERANCES_S.get(job.every, 0.0)
            await self.use_checkpoint(program, step, ask)
            await program.stay(step)
            if step.flag:
                raise JobFailed
            job.finished = max(job.finished, once.window)
            early_window = min(counted_s // job.every * job.every, once.window + job.every)
            job.finished_for_schedule = max(job.finished_for_schedule, once.window, early_window)
            finished.append(ask.lock.token)

        try:
            with job.calls.record(program.who, once) as call:
                await self.under(program, once, body)
        except JobFailed:
            self.reached("job failed")
        except holdfast.NotDue as error:
            self.reached("job skipped while it runs" if error.running else "job skipped")
            last = job.finished_for_schedule if "schedule" in windows else job.finished
            if job.retry and not error.running and last + job.every < min(wall_s, program.process.wall_s()):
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

    def _check_own_window(self, program: Program, job: _Job, window: float, called_s: float) -> None:
        """Check that a scheduled run has taken neither a window that had ended, nor one beyond the tolerance."""
        early_s = window - program.process.wall_s()
        if called_s % job.every > job.every / 2 and window < called_s:
            self.reached("job called late with a schedule")
        if early_s > TOLERANCES_S[job.every] + ROUNDING_S or window + job.every < called_s - ROUNDING_S:
            self.watch.violate("a late call keeps its window", f"{program.who} runs {early_s:.3f} s before {window}")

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
        """Check that no run was lost in silence. A host whose clock is ahead must then run each job in a new window,
        and rerun a failed job that has ``retry``."""
        for job in self._jobs.values():
            if job.every == DAY_S:
                job.calls.check_skips()
            for window, used_at in job.used.items():
                job.calls.check_used(window, used_at)
        program.application.machine.set_wall(SKEW_S)
        await asyncio.sleep(max(every for every, _ in JOBS.values()) * (1 + 2 * DRIFT))
        for name, (_, retry) in JOBS.items():
            step = Step("run", name, ttl=30.0)
            for each in (replace(step, flag=True), step) if retry else (step,):
                if not await self.run(self.another(program), each):
                    self.watch.violate("a job that is due runs", f"{name} was skipped in a new window")
