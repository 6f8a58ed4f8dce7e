"""Plans with holders whose locks outlast the run unless their releases arrive (``releases.py``)."""

from __future__ import annotations

import random
from dataclasses import replace
from enum import IntEnum, IntFlag

from holdfast_common.protocol.limits import DELEGATED_TTL_MS_MAX
from tests.simulation.plan import Client, Fault, Plan, Step

PREFIX = "long/"
"""The prefix of the names that the operator never breaks, because that would hide a lost release."""
LONG_TTLS_S = (DELEGATED_TTL_MS_MAX / 1000, 3600.0)
LENT_TTLS_S = (0.3, 0.6, 1.0)
STEPS_PER_WORKER = 4
OUTAGES = ("pause_all", "kill_all", "power_all", "cut_all")
"""The faults during which a group's clock stands still, so that a lease ends sooner on an agent's clock."""
OVERLOOKING_AGENTS = 3
OVERLOOKED_TTL_S = 4.0
RECLAIMED_S = 4.0
"""The time for which the fault phase continues after the outage, because programs skip their pauses after it."""


class AgentEvent(IntEnum):
    """The event around the release of a ``hold_long`` step through an agent. It is the step's ``number``."""

    NONE = 0
    RESTART_BEFORE = 1
    RESTART_DURING = 2
    RESTART_AFTER = 3
    REPLACEMENT = 4
    """The agent is suspended, a new one takes its socket, and the old one resumes."""


class Ending(IntEnum):
    """The action of a ``lend`` step after it has passed its LockID on. It is the step's ``number``."""

    EXPIRE = 0
    RELEASE = 1
    """The first client releases the lock after its own deadline."""
    REUSE = 2
    """The first client tries to acquire the same lock object again after its deadline."""
    BREAK = 3
    """Another client breaks the lock without ``now``."""
    EXIT = 4
    """The program of an agent is killed after its deadline. A direct client only exits through a fault."""


class Reclaim(IntFlag):
    """The variation of an ``overlook`` step. It is the step's ``number``."""

    ADOPTED = 1
    """The agent also restarts before the outage, so that the lock expires in an agent that has adopted it."""
    KILLED = 2
    """The agent is killed after the outage, instead of being shut down."""
    UNRENEWED = 4
    """The lock has ``renew=False``."""


def with_overlooked_losses(plan: Plan) -> Plan:
    """Add an outage that outlasts a TTL, and agents that restart after it, before their programs have read the loss."""
    chance = random.Random(f"{plan.seed}/overlooked losses")
    at = round(chance.uniform(3.0, max(plan.faults_end, 3.0) + 3.0), 3)
    outage = Fault(at, chance.choice(OUTAGES), seconds=round(OVERLOOKED_TTL_S + chance.uniform(0.2, 2.0), 3))

    def client() -> Client:
        lead_s = chance.uniform(0.8, 1.5)
        step = Step(
            "overlook",
            f"{PREFIX}{chance.getrandbits(32):x}",
            ttl=OVERLOOKED_TTL_S,
            wait=1.0,
            hold=lead_s + outage.seconds,
            think=at - lead_s,
            flag=chance.random() < 0.75,
            number=chance.getrandbits(len(Reclaim)),
        )
        return Client(False, ((step,),), agent=True)

    return replace(
        plan,
        clients=(*plan.clients, *(client() for _ in range(OVERLOOKING_AGENTS))),
        faults=(*plan.faults, outage),
        lasts_s=max(plan.lasts_s, at + outage.seconds + RECLAIMED_S),
    )


def with_stalled_programs(plan: Plan) -> Plan:
    """Add an agent whose program is stopped, or busy in a call into C, while it holds a lock."""
    chance = random.Random(f"{plan.seed}/stalled programs")
    name = f"{PREFIX}{chance.getrandbits(32):x}"
    steps = tuple(
        Step("stall", name, ttl=chance.choice((1.5, 2.0, 4.0)), wait=1.0, think=chance.random(), flag=is_stopped)
        for is_stopped in chance.sample((False, True), 2)
    )
    return replace(plan, clients=(*plan.clients, Client(False, (steps,), agent=True)))


def with_long_holders(plan: Plan) -> Plan:
    """Add a direct client and two agents. Only one agent restarts, and it also has programs that wait."""
    chance = random.Random(f"{plan.seed}/long holders")

    def worker(what: str, ttls: tuple[float, ...], numbers: list[int], name: str = "") -> tuple[Step, ...]:
        return tuple(
            Step(
                what,
                name or f"{PREFIX}{chance.getrandbits(32):x}",
                ttl=chance.choice(ttls),
                wait=1.0,
                hold=chance.choice((0.0, 0.01, 0.5)) * chance.random(),
                think=chance.random() * (0.5 if turn else 1.5),
                flag=chance.random() < 0.5,
                number=int(chance.choice(numbers)),
            )
            for turn in range(STEPS_PER_WORKER)
        )

    def workers(*events: AgentEvent) -> tuple[tuple[Step, ...], ...]:
        return worker("hold_long", LONG_TTLS_S, [*events]), worker("lend", LENT_TTLS_S, [*Ending])

    restarter, lender = workers(*AgentEvent)
    # This program wants the same names, so that a suspended agent may have granted them again.
    rival = tuple(replace(step, number=int(AgentEvent.NONE)) for step in restarter)
    waiter = worker("hold", (2.0, 10.0), [1], "name-0")
    added = (
        Client(True, workers(AgentEvent.NONE)),
        Client(False, workers(AgentEvent.NONE), agent=True),
        Client(False, (restarter, lender, rival, waiter), agent=True),
    )
    # The locks of a killed client would fill a low quota for the rest of the run.
    return replace(plan, clients=(*plan.clients, *added), total=0)
