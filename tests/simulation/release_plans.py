"""Plans with holders whose locks outlast the run unless their releases arrive (``releases.py``)."""

from __future__ import annotations

import random
from dataclasses import replace
from enum import IntEnum

from holdfast_common.protocol.limits import DELEGATED_TTL_MS_MAX
from tests.simulation.plan import Client, Plan, Step

PREFIX = "long/"
"""The prefix of the names that the operator never breaks, because that would hide a lost release."""
LONG_TTLS_S = (DELEGATED_TTL_MS_MAX / 1000, 3600.0)
LENT_TTLS_S = (0.3, 0.6, 1.0)
STEPS_PER_WORKER = 4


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
