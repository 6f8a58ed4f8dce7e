"""Plans in which holders load and save checkpoints (``checkpoints.py``)."""

from __future__ import annotations

import random
from dataclasses import replace

from holdfast_common.protocol.levels import CHECKPOINTS_LEVEL
from tests.simulation.plan import Client, Plan, Step

ACTIONS = {"load": 2, "save": 6, "delete": 2, "save_together": 2, "save_impatiently": 3, "save_beside_another": 2}
HOLDING_STEPS = {
    "hold", "hold_shared", "permits", "attempt", "block", "session", "steal", "steal_now", "hold_again", "die",
    "kill_agent", "reload_agent", "take", "take_shared", "rob", "attach",
}  # fmt: skip
HOLDING_RECIPES = {
    ("election", "campaign"),
    ("once", "run"),
    ("claims", "claim"),
    ("claims", "choose"),
    ("tree", "hold"),
}
STEPS_SHARE = 0.6
"""The fraction of the holders of the chosen names that use their checkpoints."""
NAMES_SHARE = 0.8
"""The fraction of the names that get checkpoints. The others can still be cached and delegated."""


def reaches_checkpoints(plan: Plan) -> bool:
    """Return whether the cluster has the level of checkpoints at some time."""
    return plan.level >= CHECKPOINTS_LEVEL or plan.upgrades or any(each.what == "upgrade" for each in plan.changes)


def with_checkpoints(plan: Plan) -> Plan:
    """Let some holders load and save. Under a low quota, which checkpoints would fill, only one name has them."""
    chance = random.Random(f"{plan.seed}/checkpoints")
    steps = [step for client in plan.clients for worker in client.workers for step in worker if _holds(step)]
    names = {name for name in sorted({step.name for step in steps}) if chance.random() < NAMES_SHARE}
    if plan.total:
        names = {step.name for step in steps[:1]}

    def redraw(step: Step) -> Step:
        has_one_name = not step.recipe and step.what != "hold_again"
        if not _holds(step) or step.name not in names or (plan.total and not has_one_name):
            return step
        actions = chance.choices(list(ACTIONS), list(ACTIONS.values()), k=chance.randint(1, 2))
        first = chance.choice(("load", "load", "save"))  # Either may be the one that recalls a delegated hold.
        return replace(step, checkpoints=(first, *actions)) if chance.random() < STEPS_SHARE else step

    def client(before: Client) -> Client:
        if before.redis:
            return before
        return replace(before, workers=tuple(tuple(map(redraw, worker)) for worker in before.workers))

    return replace(plan, clients=tuple(map(client, plan.clients)), total=plan.total and plan.total + 1)


def _holds(step: Step) -> bool:
    return (step.recipe, step.what) in HOLDING_RECIPES if step.recipe else step.what in HOLDING_STEPS
