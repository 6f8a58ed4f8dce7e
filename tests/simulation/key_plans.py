"""Adds applications that lock with Redis commands to a plan."""

from __future__ import annotations

import random
from dataclasses import replace

from tests.simulation.plan import TTLS_S, Client, Plan, Step, draw_step

HASHES_SHARE = 0.25
CLIENTS = 2
PACE_S = 0.25
"""The time of the run for which a worker has one step."""
KEY_STEPS = {
    "take": 14, "take_for_ever": 8, "abandon": 3, "overstay": 2, "prolong": 8, "persist": 3, "shorten": 4,
    "hand_over": 4, "transact": 5, "join": 12, "intrude": 5,
}  # fmt: skip
"""The weights of the methods of ``key_callers.KeyCaller``."""
REPLACED_BY_HASHES = ("take", "prolong", "join")
"""The steps that become ``reenter`` in a run with hashes, each with a chance of one in two."""
KEEPING = {"take": 2, "take_for_ever": 3, "prolong": 2, "persist": 1, "join": 1}
"""The steps of a worker that holds its keys for long, so that faults, steals and slot moves meet them."""
MEDDLING = {"steal": 3, "steal_now": 1, "force": 3, "force_now": 1, "absent": 4, "attempt": 2, "look": 2}
MEDDLING_OVER_HTTP = {"dismiss": 2, "rob": 1}
"""The steps of the other clients that use the names in ``OWN`` and ``KEPT``."""
NATIVE = ("name-2", "pool-0", "pool-1")
"""The names that no Redis client acquires, so that no plain DEL or PEXPIRE may ever succeed on them."""
SHARED = ("name-0", "name-1", "name-0 of all agents", "name-1 of all agents")
OWN = ("key-0", "key-1")
KEPT = tuple(f"kept-{number}" for number in range(4))
"""The names that other clients seldom wait for. A queue lets no key in."""


def with_keys(plan: Plan) -> Plan:
    chance = random.Random(f"{plan.seed}/keys")
    lasts_s = max(fault.at for fault in plan.faults)
    ttls = chance.choice(TTLS_S)
    has_hashes = chance.random() < HASHES_SHARE

    def step(weights: dict[str, int], names: tuple[str, ...], pace_s: float) -> Step:
        drawn = draw_step(chance, weights, list(names), [], pace_s, ttls)
        if drawn.what == "intrude":
            return replace(drawn, name=chance.choice(NATIVE))
        if drawn.what == "join":  # No operator breaks a sorted set that its members have left behind.
            drawn = replace(drawn, ttl=chance.choice(TTLS_S[0]))
        if has_hashes and drawn.what in REPLACED_BY_HASHES and chance.random() < 0.5:
            return replace(drawn, what="reenter", ttl=chance.choice(TTLS_S[0]))
        return drawn

    def worker(weights: dict[str, int], names: tuple[str, ...], pace_s: float) -> tuple[Step, ...]:
        return tuple(step(weights, names, pace_s) for _ in range(int(lasts_s / pace_s) + 1))

    def client() -> Client:
        brief = (worker(KEY_STEPS, names, PACE_S) for names in (SHARED, OWN))
        slow = tuple(replace(each, think=0.1, hold=chance.uniform(0.5, 2.0)) for each in worker(KEEPING, KEPT, 1.0))
        return Client(False, (*brief, slow), redis=True)

    clients = (
        *plan.clients,
        *(client() for _ in range(CLIENTS)),
        Client(True, (worker(MEDDLING, OWN + KEPT, 2 * PACE_S),)),
        Client(False, (worker(MEDDLING_OVER_HTTP, KEPT, 4 * PACE_S),)),
    )
    return replace(plan, clients=clients)
