"""Adds applications that lock with Redis commands to a plan."""

from __future__ import annotations

import random
from dataclasses import replace

from holdfast.protocol.levels import NEWEST
from tests.simulation.plan import TTLS_S, WORKERS, Client, Plan, Step, draw_step

KEYS_FROM = 50_000
"""The first seed that may have keys."""
KEYS_SHARE = 0.7
OLDER_SHARE = 0.3
"""The fraction of clusters that keep the level that was drawn. An older one refuses keys until its upgrade."""
CLIENTS = 2
KEY_STEPS = {
    "take": 14, "take_for_ever": 8, "abandon": 3, "overstay": 2, "prolong": 8, "persist": 3, "shorten": 4,
    "hand_over": 4, "transact": 5, "join": 12, "intrude": 5,
}  # fmt: skip
"""The weights of the methods of ``key_callers.KeyCaller``."""
NATIVE = ("name-2", "pool-0", "pool-1")
"""The names that no Redis client acquires, so that no plain DEL or PEXPIRE may ever succeed on them."""
SHARED = ("name-0", "name-1", "name-0 of all agents", "name-1 of all agents")
OWN = ("key-0", "key-1")
"""The names without other holders, whose queues would let few keys in."""


def has_keys(seed: int) -> bool:
    return seed >= KEYS_FROM and random.Random(f"{seed}/has keys").random() < KEYS_SHARE


def with_keys(plan: Plan) -> Plan:
    chance = random.Random(f"{plan.seed}/keys")
    steps = len(plan.clients[0].workers[0])
    lasts_s = max(fault.at for fault in plan.faults)
    ttls = chance.choice(TTLS_S)

    def step() -> Step:
        drawn = draw_step(chance, KEY_STEPS, [*SHARED, *OWN], [], 1.5 * lasts_s / steps, ttls)
        if drawn.what == "intrude":
            return replace(drawn, name=chance.choice(NATIVE))
        if drawn.what == "join":  # No operator breaks a sorted set that its members have left behind.
            return replace(drawn, ttl=chance.choice(TTLS_S[0]))
        return replace(drawn, hold=chance.uniform(0.3, 2.0)) if chance.random() < 0.15 else drawn

    def client() -> Client:
        return Client(False, tuple(tuple(step() for _ in range(steps)) for _ in range(WORKERS)), redis=True)

    clients = (*plan.clients, *(client() for _ in range(CLIENTS)))
    level = plan.level if chance.random() < OLDER_SHARE else NEWEST
    return replace(plan, clients=clients, level=level, upgrades=True)
