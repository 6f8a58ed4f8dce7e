"""Zones, which tell the controller which nodes may fail together. A zone is ``REGION/ZONE`` or a single word."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Collection, Iterable
from typing import Final

from .errors import InvalidArgument
from .layout import Layout
from .machines import NO_SHARED_MACHINES, Machines
from .messages import META_GROUP
from .redact import quoted, without_secrets

ZONE_PART_CHARS_MAX: Final = 63
GROUPS_NAMED_MAX: Final = 8
_PART: Final = rf"[A-Za-z0-9._-]{{1,{ZONE_PART_CHARS_MAX}}}"
_ZONE: Final = re.compile(rf"(?:{_PART}(?:/{_PART})?)?")


def is_zone(text: str) -> bool:
    """Return whether the text is a zone, or the empty string that stands for none."""
    return _ZONE.fullmatch(text) is not None


def zone_rule(setting: str) -> str:
    """Return the sentence that describes a valid zone, for an error message about ``setting``."""
    return f"{setting} must be NAME or REGION/NAME, each part with 1 to {ZONE_PART_CHARS_MAX} letters, digits, . _ or -"


def check_zone(text: str, setting: str = "zone") -> None:
    """Raise :class:`InvalidArgument` unless the text is a zone or empty. Zones are public, so no secret is one."""
    if without_secrets(text) != text:
        raise InvalidArgument(f"{setting} must be the name of a zone, got the secret {quoted(text)}")
    if not is_zone(text):
        raise InvalidArgument(f"{zone_rule(setting)}, got {quoted(text)}")


def region_of(zone: str) -> str:
    """Return the region of a zone. A single word is its own region."""
    return zone.partition("/")[0]


def nodes_in_zone(layout: Layout, zone: str) -> set[int]:
    """Return the nodes in a zone or region. The empty string has none."""
    return {each.node for each in layout.nodes if zone and zone in (each.zone, region_of(each.zone))}


def leader_zones(layout: Layout) -> dict[int, str]:
    """Return the zone or region in which each group's leader should be. The meta group follows the default pool."""
    zones = {group: pool.leader_zone for pool in layout.pools for group in (*pool.groups, *layout.planned_groups(pool))}
    return {META_GROUP: layout.leader_zone} | zones


def preferred_leaders(layout: Layout) -> dict[int, set[int]]:
    """Return the nodes in each group's leader zone. There are none if its leader may be anywhere."""
    zones = leader_zones(layout)
    nodes = {zone: nodes_in_zone(layout, zone) for zone in set(zones.values())}
    return {group: nodes[zone] for group, zone in zones.items()}


def node_zones(layout: Layout, machines: Machines) -> dict[int, str]:
    """Return the zone of each node. A node without one is in that of its machine's first node that has one."""
    inherited = {machines.of(each.node): each.zone for each in reversed(layout.nodes) if each.zone}
    return {each.node: each.zone or inherited.get(machines.of(each.node), "") for each in layout.nodes}


def placement_warnings(layout: Layout, machines: Machines, up: Collection[int]) -> list[str]:
    """Return all warnings about where the replicas are. ``up`` names the nodes that respond."""
    return zone_warnings(layout, machines) + _idle_node_warnings(layout, machines, up)


def zone_warnings(layout: Layout, machines: Machines = NO_SHARED_MACHINES) -> list[str]:
    """Warn of each zone or machine whose failure would stop groups, and of groups that cannot lead where wanted."""
    zones = node_zones(layout, machines)
    groups_at_risk: dict[str, list[int]] = {}
    if len(set(zones.values())) > 1:
        for group in layout.groups:
            for zone, count in Counter(zones[node] for node in group.voters).items():
                if zone and count > 1 and 2 * count > len(group.voters):
                    groups_at_risk.setdefault(zone, []).append(group.group)
    warnings = [
        _majority_warning(f"zone {zone}", groups, "run nodes in at least three zones")
        for zone, groups in sorted(groups_at_risk.items())
    ]
    in_one_zone = {group for groups in groups_at_risk.values() for group in groups}
    on_one_machine: dict[str, list[int]] = {}
    for group in layout.groups:
        if group.group not in in_one_zone and (machine := machines.with_majority(group.voters)):
            on_one_machine.setdefault(machine, []).append(group.group)
    can_spread = machines.can_spread(layout.remaining_nodes, max(layout.replicas, 3))
    advice = "wait until the controller has moved them" if can_spread else "run nodes on more machines"
    warnings += [
        _majority_warning(f"machine {name}", groups, advice) for name, groups in sorted(on_one_machine.items())
    ]
    wanted_zones, preferred = leader_zones(layout), preferred_leaders(layout)
    outside: dict[str, list[int]] = {}
    for group in layout.groups:
        if wanted_zones[group.group] and preferred[group.group].isdisjoint(group.voters):
            outside.setdefault(wanted_zones[group.group], []).append(group.group)
    return warnings + [
        f"the leader zone {zone} has no voter of {format_numbers('group', each)}" for zone, each in outside.items()
    ]


def _majority_warning(place: str, groups: Iterable[int], advice: str) -> str:
    names = format_numbers("group", groups)
    return f"{place} has most voters of {names}, so the cluster would not survive its failure: {advice}"


def _idle_node_warnings(layout: Layout, machines: Machines, up: Collection[int]) -> list[str]:
    """Warn of running nodes without a replica, if a node that is down or a lack of groups is the reason."""
    voters = {node for group in layout.groups for node in group.voters}
    idle = [
        each.node for each in layout.nodes if each.state == "active" and each.node in up and each.node not in voters
    ]
    if not idle or any(group.newcomers for group in layout.groups):
        return []
    text = f"{format_numbers('node', idle)} {'has' if len(idle) == 1 else 'have'} no replica"
    if down := [node for node in layout.remaining_nodes if node not in up]:
        names = " ".join(machines.of(nodes[0]) if len(nodes) > 1 else str(nodes[0]) for nodes in machines.bundle(down))
        advice = f"start what is down, or run 'holdfast node remove {names}' if it is lost"
        return [f"{text}, and the controller does not replace {format_numbers('node', down)} by itself: {advice}"]
    if machines.shared.keys().isdisjoint(idle):
        return []
    return [f"{text}: add groups with 'holdfast cluster set --groups', or run fewer nodes"]


def format_numbers(noun: str, numbers: Iterable[int]) -> str:
    """Return a phrase such as "node 1" or "groups 1, 2 and 3". A long list ends with the number of the others."""
    names = [str(number) for number in numbers]
    if len(names) > GROUPS_NAMED_MAX:
        names[GROUPS_NAMED_MAX - 1 :] = [f"{len(names) - GROUPS_NAMED_MAX + 1} others"]
    *first, last = names
    return f"{noun}s {', '.join(first)} and {last}" if first else f"{noun} {last}"
