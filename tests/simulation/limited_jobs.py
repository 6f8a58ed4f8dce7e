"""Daily jobs of further tenants, whose rate, quota or network fails at a chosen step of the job's start.

Each tenant has one job, which one or two hosts call. If no call has run it or had an unknown outcome, the operator
lifts the limits, and a last call must run it. ``recipes/job_calls.py`` has the rules.
"""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

import holdfast
from holdfast_common.protocol.frames import Kind, decode_batch
from holdfast_common.protocol.messages import Msg, decode_request
from tests.simulation.failures import Violation
from tests.simulation.plan import JobCaller, LimitedJob, Plan
from tests.simulation.processes import TIMEOUT_S, ClientMachine, forever_connect
from tests.simulation.recipes.job_calls import JobCalls, Outcome
from tests.simulation.tenant_plans import CREATED_S
from tests.simulation.workload import TROUBLE

if TYPE_CHECKING:
    from tests.simulation.operators import Operator
    from tests.simulation.processes import RouterMachine
    from tests.simulation.provisioning import Provisioning

NAME = "billing"
WINDOWS: dict[str, dict[str, Any]] = {
    "schedule": {"schedule": "@daily", "timezone": "UTC"},
    "zoned": {"every": 86_400, "timezone": "Europe/Berlin"},
    "plain": {"every": 3600},
}
"""The arguments of each kind of job. Runs begin over a quarter of an hour before any of these windows ends."""
ERRORS = (*TROUBLE, holdfast.Throttled)
SHORT_TIMEOUT_S = 0.6
"""A timeout within which a rate of one operation per second admits no further step."""
LIFTED = {"rate": 1000, "burst": 1000, "held": 100}
CUTS = (("GET", 1), ("ACQUIRE", 1), ("ACQUIRE", 2), *(("MARK", number) for number in (1, 1, 2, 2, 3, 3)))
RIVAL_S = 3.0
AGAIN_S = 0.3


def with_limited_jobs(plan: Plan) -> Plan:
    chance = random.Random(f"{plan.seed}/limited jobs")
    return replace(plan, limited_jobs=tuple(_draw_job(chance) for _ in range(3)))


def _draw_job(chance: random.Random) -> LimitedJob:
    limit = chance.choice(("rate", "rate", "quota", "quota", "none"))
    callers = (_draw_caller(chance, limit, number) for number in range(chance.choice((1, 1, 2))))
    return LimitedJob(
        round(chance.uniform(*CREATED_S), 3),
        chance.choice(tuple(WINDOWS)),
        tuple(callers),
        burst=chance.randint(2, 7) if limit == "rate" else 0,
        held=chance.choice((1, 2, 2, 2)) if limit == "quota" else 0,
    )


def _draw_caller(chance: random.Random, limit: str, number: int) -> JobCaller:
    caller = JobCaller(
        after=round(number * chance.choice((0.01, 2.0)) * chance.random(), 3),
        wait=chance.choice((0.0, 0.0, 3.0)),
        ttl=chance.choice((0.3, 0.3, 2.0)),
        timeout=SHORT_TIMEOUT_S if limit == "rate" or chance.random() < 0.3 else TIMEOUT_S,
    )
    if limit == "rate" and chance.random() < 0.5:
        return caller
    return replace(
        caller,
        cut_at=chance.choice(CUTS),
        cut_s=chance.choice((0.1, 0.5, 0.5, 1.5)),
        passes_requests=chance.random() < 0.6,
        rival=chance.choice(("quota", "quota", "") if limit == "quota" else ("lock", "")),
    )


class _Driver:
    """A wrapper around a client's transport that reports each batch with a step of a job's start."""

    def __init__(self, transport: Any, on_step: Callable[[Kind], None]) -> None:
        self._transport = transport
        self._on_step = on_step

    def __getattr__(self, name: str) -> Any:
        return getattr(self._transport, name)

    def send(self, message: int, group: int, request: int, body: bytes) -> None:
        if message in (Msg.OPS, Msg.READ):
            kinds = decode_batch(decode_request(body).batch).kinds
            if step := next((kind for kind in (Kind.GET, Kind.ACQUIRE, Kind.MARK) if kind in kinds), None):
                self._on_step(step)
        self._transport.send(message, group, request, body)


class JobTenant:
    def __init__(self, tenant: str, job: LimitedJob, operator: Operator, routers: list[RouterMachine]) -> None:
        self._tenant = tenant
        self._job = job
        self._operator = operator
        self._routers = routers
        self._world = operator.machine.world
        self._calls = JobCalls(self._world, f"the job of {tenant}")
        self._machines: list[ClientMachine] = []
        self._key = ""
        self._runs = 0

    async def run(self, provisioning: Provisioning, pool: int) -> None:
        """Create the tenant, make its calls and check them."""
        job = self._job
        await asyncio.sleep(job.at - self._world.now)
        quotas = ({"rate": 1, "burst": job.burst} if job.burst else {}) | ({"held": job.held} if job.held else {})
        self._key = await provisioning.create_tenant(self._tenant, pool, quotas)
        await self._on_hosts(*(partial(self._call, caller) for caller in job.callers))
        has_other_holder = any(caller.rival == "lock" for caller in job.callers)
        self._calls.check_skips(has_other_holder=has_other_holder)
        if not self._calls.may_have_run:
            await self._operator.insist({"type": "tenant.set", "tenant": self._tenant, "quotas": LIFTED})
            await self._on_hosts(self._call_until_run)
            self._calls.check_skips(has_other_holder=has_other_holder)
            self._world.count("state: job called again after definite errors")
        for machine in self._machines:
            machine.kill()

    def _start(self, work: Callable[[ClientMachine], Any]) -> list[None]:
        """Start ``work`` on a new machine. Return a list that gets an item when it has ended."""
        machine = ClientMachine(self._world, f"{self._tenant}-{len(self._machines)}", self._routers, self._key)
        self._machines.append(machine)
        ended: list[None] = []

        async def main() -> None:
            await work(machine)
            ended.append(None)

        machine.boot().spawn(main(), "main")
        return ended

    async def _on_hosts(self, *works: Callable[[ClientMachine], Any]) -> None:
        ends = [self._start(work) for work in works]
        while not all(ends):
            await asyncio.sleep(AGAIN_S)

    async def _call(self, caller: JobCaller, machine: ClientMachine) -> None:
        await asyncio.sleep(caller.after)
        machine.timeout_s = caller.timeout
        client, sent = await forever_connect(machine, machine.process), Counter[Kind]()

        def on_step(kind: Kind) -> None:
            sent[kind] += 1
            if kind == Kind.ACQUIRE and sent[Kind.MARK]:
                self._world.count("state: job acquired again after a mark")
            if (kind.name, sent[kind]) == caller.cut_at:
                self._world.count(f"state: job cut off at its {kind.name}")
                self._cut_off(machine, caller)

        core = client._transport.core
        core.driver = _Driver(core.driver, on_step)
        await self._attempt(client, machine.host, caller)

    def _cut_off(self, machine: ClientMachine, caller: JobCaller) -> None:
        world, cause = self._world, object()
        for router in self._routers:
            for path in [(router.host, machine.host), (machine.host, router.host)][: 2 - caller.passes_requests]:
                world.network.cut(*path, cause)
                world.at(world.now + caller.cut_s, world.network.mend, *path, cause)
        if caller.rival:
            self._start(partial(_compete, NAME if caller.rival == "lock" else "another name"))

    async def _attempt(self, client: holdfast.Client, who: str, caller: JobCaller) -> bool:
        """Call the job, and return whether that has run it or found its window used."""
        world = self._world
        once = client.once(NAME, **WINDOWS[self._job.windows], ttl=caller.ttl, wait=caller.wait)
        try:
            with self._calls.record(who, once) as call:
                async with once:
                    call.outcome = Outcome.RAN
                    self._runs += 1
                    world.note(f"{who} runs its job")
                    if self._runs > 1:
                        world.violate(Violation("a window starts once", f"{who} starts its job again"))
        except ERRORS as error:
            world.note(f"{who} gets {error!r}, definite={error.definite}")
            if isinstance(error, holdfast.Throttled | holdfast.QuotaExceeded):
                world.count(f"state: job {'refused' if error.definite else 'left in doubt'} by {type(error).__name__}")
        return call.outcome in (Outcome.RAN, Outcome.SKIPPED)

    async def _call_until_run(self, machine: ClientMachine) -> None:
        client = await forever_connect(machine, machine.process)
        while not await self._attempt(client, machine.host, JobCaller(wait=2 * RIVAL_S)):
            await asyncio.sleep(AGAIN_S)


async def _compete(name: str, machine: ClientMachine) -> None:
    """Take the job's lock, or its part of the quota, if that becomes free soon."""
    client, until = await forever_connect(machine, machine.process), machine.world.now + RIVAL_S
    while machine.world.now < until:
        with suppress(*ERRORS):
            async with client.lock(name, ttl=1.0, wait=1.0):
                await asyncio.sleep(until - machine.world.now)
        await asyncio.sleep(0.05)
