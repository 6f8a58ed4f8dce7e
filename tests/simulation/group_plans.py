"""Plans in which groups are added and drained while names in the moving slots are held, claimed and watched."""

from __future__ import annotations

import random
from dataclasses import replace
from functools import cache
from itertools import count, islice

from holdfast_common.protocol.levels import NEWEST, SPLIT_SLOTS_LEVEL
from holdfast_common.protocol.names import slot_of
from tests.simulation.change_plans import draw_ambush
from tests.simulation.plan import ORDERS, Change, Client, Fault, Plan, Step
from tests.simulation.tables import even_table
from tests.simulation.watch import TENANT

GROUPS = (1, 2, 3, 4)
BETWEEN_CHANGES_S = (0.5, 2.0)
"""The range of times between two changes. A new group gets its first slots after about a second."""
RESIDENTS = "name-r"
"""The prefix of the untagged names that share a few slots. Other clients' names have the prefix "name-" too."""
HOLDERS = 4
"""The number of workers that hold a lock for longer than a pause, so that its name stays behind."""
LONG_TTL_S = 3600.0
TAGGED_ORDERS_SHARE = 0.5
CLAIMS_SHARE = 0.6
UPGRADED_SHARE = 0.3
"""The fraction of these plans that begin with moves of whole slots, and upgrade the cluster group by group."""


@cache
def restless_slots() -> list[int]:
    """Return the slots that have another owner for each number of groups up to three."""
    return [slot for slot, owners in enumerate(zip(even_table(2), even_table(3), strict=True)) if owners == (2, 3)]


@cache
def names_in_slot(slot: int, form: str) -> tuple[str, ...]:
    """Return two names in a slot. ``form`` has a ``%d`` for a number."""
    return tuple(islice((name for number in count() if slot_of(TENANT, name := form % number) == slot), 2))


def with_group_changes(plan: Plan) -> Plan:
    """Replace the plan's changes with changes of groups, and add the clients that make stragglers."""
    chance = random.Random(f"{plan.seed}/groups")
    changes, at, groups = [], 0.5 + chance.random(), plan.groups
    for _ in range(chance.randint(3, 4)):
        groups = chance.choice([number for number in GROUPS if number != groups])
        changes.append(Change(round(at, 3), "set_groups", groups))
        at += chance.uniform(*BETWEEN_CHANGES_S)
    ambushes = tuple(draw_ambush(chance, tuple(changes)) for _ in range(chance.randint(0, 3)))
    plan = replace(plan, changes=tuple(changes), ambushes=ambushes, narrow=True, level=NEWEST, upgrades=False)
    plan = replace(plan, lasts_s=max(plan.lasts_s, at))
    return with_residents(_with_upgrade(plan, chance) if chance.random() < UPGRADED_SHARE else plan)


def _with_upgrade(plan: Plan, chance: random.Random) -> Plan:
    """Begin an upgrade with a change of groups, and interrupt it after each group."""
    first = chance.randrange(len(plan.changes) - 1)
    at, groups = plan.changes[first].at, max(plan.groups, *(change.number for change in plan.changes[: first + 1]))
    steps = []
    for group in range(1, groups + 1):
        at += 0.3 * chance.random()
        steps.append(Change(round(at, 3), "upgrade_up_to", group))
    steps.append(Change(round(at + 0.3 * chance.random(), 3), "upgrade"))
    changes = sorted((*plan.changes, *steps), key=lambda change: change.at)
    return replace(plan, changes=tuple(changes), level=SPLIT_SLOTS_LEVEL - 1)


def with_residents(plan: Plan) -> Plan:
    """Add clients whose names and tags share two slots that most changes of groups move, and clients that watch."""
    chance = random.Random(f"{plan.seed}/residents")
    slots, lasts = chance.sample(restless_slots()[:8], 2), plan.faults_end
    plain = [name for slot in slots for name in names_in_slot(slot, f"{RESIDENTS}%d")]
    tag, orders_tag = names_in_slot(slots[0], "{r%d}/")
    names = [*plain, *(f"{tag}{letter}" for letter in "abc")]
    has_claims = "claims" in plan.recipes or chance.random() < CLAIMS_SHARE
    if has_claims and chance.random() < TAGGED_ORDERS_SHARE:
        plan = _with_orders(plan, orders_tag)

    def hold(what: str, longest_s: float) -> Step:
        ttl, wait = chance.choice((2.0, 10.0, LONG_TTL_S)), chance.choice((0.2, 1.0, 3.0))
        name, hold_s = chance.choice(names), chance.uniform(0.2, 1.0) * longest_s
        return Step(what, name, ttl, wait, hold_s, chance.uniform(0.0, 0.6), number=chance.randrange(2), names=(name,))

    def recipe(recipe: str, what: str, drawn: list[str], pause_s: float) -> Step:
        some = tuple(chance.sample(drawn, chance.randint(1, 3)))
        think, number = chance.random() * pause_s, chance.randrange(4)
        return Step(what, some[0], LONG_TTL_S, 1.0, 0.3 * chance.random(), think, False, number, recipe, some)

    def worker(what: tuple[str, ...], longest_s: float) -> tuple[Step, ...]:
        return tuple(hold(chance.choice(what), longest_s) for _ in range(round(lasts / (0.3 + 0.6 * longest_s))))

    holders = tuple(worker(("hold", "hold", "hold_shared", "session"), 3.0) for _ in range(HOLDERS))
    gates = tuple(recipe("gate", "show", names, lasts / 3) for _ in range(4))
    targets = [RESIDENTS, "name-", tag, plan.orders]
    watches = (
        *(recipe("watches", "watch_prefix", targets, lasts / 3) for _ in range(4)),
        recipe("watches", "watch_name", names, 0.0),
    )
    lists = tuple(recipe("watches", "list_prefix", targets, lasts / 6) for _ in range(12))
    clients = [
        Client(True, (*holders, gates)),
        Client(True, (watches[::-1], lists)),
        Client(False, (worker(("hold",), 1.0),), agent=True)
        if chance.random() < 0.5
        else Client(False, (worker(("take", "keep", "keep_resumable"), 1.5),)),
    ]
    recipes, faults = {*plan.recipes, "gate", "watches"}, plan.faults
    if has_claims:
        offered = [f"{plan.orders}{number}" for number in range(4)]
        orders = (recipe("claims", what, offered, lasts / 4) for what in ("stand_by", "offer", "claim") * 2)
        choices = (replace(recipe("claims", "choose", names, lasts / 4), wait=3.0) for _ in range(4))
        at = round(chance.uniform(1.0, plan.changes[-1].at), 3)
        faults += (Fault(at, "kill_client", len(plan.clients) + len(clients), seconds=0.3, amount=chance.random()),)
        clients.append(Client(True, (tuple(orders), tuple(choices))))
        recipes.add("claims")
    return replace(
        plan,
        clients=(*plan.clients, *clients),
        faults=faults,
        recipes=tuple(sorted(recipes)),
        total=plan.total and plan.total + 2 * len(names),
    )


def _with_orders(plan: Plan, prefix: str) -> Plan:
    """Give the offers of a plan another prefix."""

    def rename(step: Step) -> Step:
        name, *names = (each.replace(ORDERS, prefix) for each in (step.name, *step.names))
        return replace(step, name=name, names=tuple(names))

    clients = (
        replace(each, workers=tuple(tuple(map(rename, steps)) for steps in each.workers)) for each in plan.clients
    )
    return replace(plan, clients=tuple(clients), orders=prefix)
