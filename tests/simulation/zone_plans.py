"""Plans whose machines are in three zones with distance between them.

A *spaced* plan keeps within the assumptions of guarantee 8: its faults are far apart, and its holders renew on time.
The other plans get distance on top of their dense faults, which tests the safety of forwarding and pipelining.
"""

from __future__ import annotations

import itertools
import random
from collections.abc import Iterable, Sequence
from dataclasses import replace

from holdfast_common.protocol.names import slot_of
from tests.simulation.conditions import ROUND_TRIP_S_MAX, SPACING_S
from tests.simulation.disk_plans import DISK_FAULTS
from tests.simulation.geography import FAR, ZONES, Geography
from tests.simulation.plan import CALLER_STEPS, STEPS, TTLS_S, Change, Client, Fault, Plan, Step, draw_step
from tests.simulation.rolling import STALE_S_MAX
from tests.simulation.tables import even_table
from tests.simulation.tenures import TTL_S_MIN
from tests.simulation.watch import TENANT

ROUND_TRIPS_S = (0.002, 0.03, 0.08, 0.15, ROUND_TRIP_S_MAX)
BITS_PER_S = (0, 20_000_000, 1_000_000)

ACQUIRE_S = 5.0
"""The time by which a distant cluster is ready."""
FIRST_FAULT_S = 14.0
"""The time by which the holders have their locks, except for some locks of distant sessions."""
FIRST_DISK_FAULT_S = 22.0
"""The time by which those have their locks and streams too. Opening a stream takes two commits."""
RESTART_S = 1.5
"""The longest time from the end of a fault to the start of the process that it stopped."""
ROLL_S = 6.0
"""The time that a rolling restart gets for each server, apart from the wait for DNS."""
EPISODES = 3
OVERLAP_SHARE = 0.25
"""The fraction of later faults that last until another one has come and gone."""

WAYS = {
    "sdk": (Client(True, ()), "hold", 1),
    "sdk-session": (Client(True, ()), "session", 1),
    "tunnel": (Client(True, (), tunnel=True), "hold", 1),
    "agent": (Client(False, (), agent=True), "hold", 1),
    "http": (Client(False, (), is_punctual=True), "prolong", 0),
    "grpc": (Client(False, (), is_punctual=True), "prolong", 1),
    "http-session": (Client(False, (), is_punctual=True), "session", 1),
    "attach": (Client(False, (), is_punctual=True), "attach", 1),
    "resumable": (Client(False, (), is_punctual=True), "keep_resumable", 3),
    "redis": (Client(False, (), is_punctual=True, redis=True), "prolong", 1),
}
"""The client, the step and the step's ``number`` for each way to hold a lock."""

LINK_FAULTS = {"cut_links": 12, "cut_zone": 4, "cut_between_zones": 3}
ZONE_FAULTS = {**LINK_FAULTS, "lose_zone": 2, "roll_nodes": 2, "roll_routers": 1}
SPACED_FAULTS = {
    **ZONE_FAULTS, "kill_leader": 2, "power_leader": 2, "pause_leader": 2, "terminate_node": 1, "isolate_leader": 2,
    "cut_one_way": 2, "kill_router": 2, "pause_router": 2, "terminate_router": 1, "isolate_router": 2,
    "deafen_router": 1, **DISK_FAULTS,
}  # fmt: skip
INNER_FAULTS = {**LINK_FAULTS, **DISK_FAULTS}
"""The faults that may come and go while another one lasts."""
CHANGES = ("join", "join behind a firewall", "join and remove", "replace_by_address", "set_groups", "set_leader_zone")
CHANGES_SHARE = 0.4

Holder = tuple[str, tuple[int, ...]]
"""One of ``WAYS``, and the numbers of the holder's routers."""


def cut(at: float, seconds: float, sources: Iterable[str], target: str, *, both_ways: bool = True) -> Fault:
    """Return a fault that silently cuts the links from some hosts to another."""
    links = [(source, target) for source in sources]
    return Fault(at, "cut_links", seconds=seconds, links=(*links, *(link[::-1] for link in links if both_ways)))


def hosts(kind: str, count: int) -> list[str]:
    return [f"{kind}{number}" for number in range(1, count + 1)]


def spaced_plan(
    seed: int, holders: Sequence[Holder], faults: Sequence[Fault], geography: Geography = FAR, groups: int = 3
) -> Plan:
    """Return a plan with a node and a router in each zone, whose holders keep a lock in every group throughout."""
    chance = random.Random(f"{seed}/holders")
    lasts_s = max(fault.at + fault.seconds for fault in faults) + RESTART_S + TTL_S_MIN

    def client(index: int, way: str, routers: tuple[int, ...]) -> Client:
        kind, what, number = WAYS[way]
        names = tuple(name_in(group, groups, f"{way}-{index}") for group in range(1, groups + 1))
        workers = []
        for own in [names] if what in ("session", "attach") else [(name,) for name in names]:
            think = ACQUIRE_S + chance.random() * TTL_S_MIN / 3  # Faults meet the holders in all phases of a renewal.
            workers.append((Step(what, own[0], TTL_S_MIN, None, lasts_s - think, think, number=number, names=own),))
        return replace(kind, workers=tuple(workers), routers=routers)

    clients = tuple(client(index, *holder) for index, holder in enumerate(holders, start=1))
    return Plan(seed, groups, 3, clients, tuple(faults), replicas=3, zones=ZONES, geography=geography, lasts_s=lasts_s)


def name_in(group: int, groups: int, prefix: str) -> str:
    names = (f"{prefix}-{number}" for number in itertools.count())
    return next(name for name in names if even_table(groups)[slot_of(TENANT, name)] == group)


def draw_spaced_plan(seed: int) -> Plan:
    chance = random.Random(f"{seed}/spaced")
    # A holder with one router depends on forwarding, and one with several may have to move.
    holders = [(way, tuple(chance.sample((1, 2, 3), count))) for way in WAYS for count in (chance.choice((1, 2)), 3)]
    chance.shuffle(holders)
    nodes, groups = chance.choice((3, 3, 3, 3, 5)), chance.choice((1, 2, 2))
    change = chance.choice(CHANGES) if chance.random() < CHANGES_SHARE else ""
    changes, faults, at = _draw_changes(chance, change, nodes, groups)
    faults += _draw_spaced_faults(chance, at, EPISODES - bool(change), nodes, len(holders))
    plan = spaced_plan(seed, holders, faults, _draw_geography(chance), groups)
    contenders = (_contender(chance, plan.lasts_s, sdk=sdk) for sdk in (True, False))
    clients, replicas = (*plan.clients, *contenders), chance.choice((3, nodes))
    return replace(plan, clients=clients, nodes=nodes, replicas=replicas, changes=changes, narrow=bool(changes))


def _gap_s(chance: random.Random) -> float:
    return round(SPACING_S + 2 * chance.random(), 3)


def _draw_changes(
    chance: random.Random, what: str, nodes: int, groups: int
) -> tuple[tuple[Change, ...], list[Fault], float]:
    """Return the commands and faults of one of ``CHANGES``, and the time of the next fault, which may interrupt it."""
    at, choice = FIRST_FAULT_S, chance.randrange(12)
    join, soon = Change(at, "join", 1), round(at + SPACING_S * chance.random(), 3)
    match what:
        case "join":
            return (join,), [], soon
        case "join behind a firewall":
            firewall = cut(at, 3 * SPACING_S, hosts("router", 3), f"node{nodes + 1}")
            return (join,), [firewall], at + firewall.seconds + _gap_s(chance)
        case "join and remove":
            return (join, Change(at, "remove", choice)), [], soon + SPACING_S / 2
        case "replace_by_address":
            return (Change(at, what, choice),), [], soon + 1.5 * SPACING_S
        case "set_groups":
            return (Change(at, what, groups % 2 + 1),), [], soon
        case "set_leader_zone":
            return (Change(at, what, choice),), [], soon
    return (), [], at


def _draw_spaced_faults(chance: random.Random, at: float, count: int, nodes: int, clients: int) -> list[Fault]:
    faults: list[Fault] = []
    while len(faults) < count:
        fault = _draw_fault(chance, SPACED_FAULTS, at, _gap_s(chance), (nodes, 3, clients))
        if fault.what in DISK_FAULTS:
            fault = replace(fault, at=(at := round(max(at, FIRST_DISK_FAULT_S), 3)))
        if fault.what == "roll_nodes":
            fault = replace(fault, seconds=round(nodes * (ROLL_S + fault.amount * STALE_S_MAX), 3))
        elif fault.what == "roll_routers":
            fault = replace(fault, seconds=3 * ROLL_S)
        elif chance.random() < OVERLAP_SHARE and faults:  # It comes last, because it may excuse every loss.
            inner = _draw_fault(chance, INNER_FAULTS, at + fault.seconds, _gap_s(chance), (nodes, 3, clients))
            faults.append(inner)
            fault = replace(fault, seconds=round(fault.seconds + inner.seconds + _gap_s(chance), 3))
        faults.append(fault)
        at += fault.seconds + (0.0 if fault.what in LINK_FAULTS else RESTART_S) + _gap_s(chance)
    return faults


def _draw_fault(
    chance: random.Random, kinds: dict[str, int], at: float, seconds: float, counts: tuple[int, int, int]
) -> Fault:
    """Draw a fault. ``counts`` are the numbers of nodes, routers and clients."""
    what, at = chance.choices(list(kinds), list(kinds.values()))[0], round(at, 3)
    if what != "cut_links":
        fault = Fault(at, what, chance.randrange(12), chance.randrange(12), seconds, round(chance.random(), 3))
        return replace(fault, amount=1.0) if what in DISK_FAULTS and chance.random() < 0.5 else fault
    nodes, routers, clients = map(hosts, ("node", "router", "client"), counts)
    chance.shuffle(nodes)
    router = chance.choice(routers)
    # Each client loses a single link, and all do so at once, so that every way to hold meets the fault.
    ends = chance.choice(((nodes[1:2], nodes[0]), ([router], nodes[0]), ([router], nodes[0]), (clients, router)))
    fault = cut(at, seconds, *ends, both_ways=chance.random() < 0.6)
    return fault if chance.random() < 0.5 else replace(fault, links=tuple(link[::-1] for link in fault.links))


def _draw_geography(chance: random.Random) -> Geography:
    one, two, three = FAR.between_s if chance.random() < 0.4 else chance.choices(ROUND_TRIPS_S, k=3)
    within_s = chance.choice((0.0, 0.0, min(one, two, three)))
    return Geography((one, two, three), within_s, chance.choice(BITS_PER_S), has_tls=chance.random() < 0.5)


def _contender(chance: random.Random, lasts_s: float, *, sdk: bool) -> Client:
    """Return a client with ordinary steps on other names, so that waits and events also cross the broken network."""
    pace_s, steps = 8.0, STEPS if sdk else CALLER_STEPS

    def worker() -> tuple[Step, ...]:
        count = int(lasts_s / pace_s)
        return tuple(draw_step(chance, steps, ["name-0"], ["pool-0"], pace_s, TTLS_S[2]) for _ in range(count))

    return Client(sdk, (worker(), worker()))


def with_distance(plan: Plan) -> Plan:
    """Give a plan with dense faults distance, and cuts that last long enough to be routed around."""
    chance = random.Random(f"{plan.seed}/distance")
    counts = plan.nodes, plan.routers, len(plan.clients)
    last_s = max(fault.at for fault in plan.faults) + 1.0
    cuts = [
        _draw_fault(chance, LINK_FAULTS, chance.uniform(2.0, last_s), round(chance.uniform(1.0, 8.0), 3), counts)
        for _ in range(chance.randint(1, 3))
    ]
    return replace(plan, geography=_draw_geography(chance), faults=(*plan.faults, *cuts))
