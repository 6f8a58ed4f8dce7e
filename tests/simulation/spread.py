"""Checks, by trying every alternative, that replicas are spread over regions, then zones, then nodes."""

from __future__ import annotations

from collections import Counter
from collections.abc import Container, Iterable, Mapping
from itertools import combinations


def better_placement(
    voters: Mapping[int, tuple[int, ...]],
    zones: Mapping[int, str],
    working: Container[int],
    leader_zones: Mapping[int, str],
) -> str | None:
    """Describe an improvement, or return None if there is none. ``zones`` has every node, with "" for no zone.

    Only the ``working`` groups count as load. The others are the meta group and drained groups. An even load is not
    worth a group's last voter in its leader zone.
    """

    def sharing(nodes: Iterable[int]) -> tuple[int, int]:
        pairs = list(combinations(filter(None, map(zones.get, nodes)), 2))
        return sum(one.split("/")[0] == two.split("/")[0] for one, two in pairs), sum(one == two for one, two in pairs)

    def can_lead(group: int, nodes: Iterable[int]) -> bool:
        wanted = leader_zones.get(group)
        return any(wanted and wanted in (zones[node], zones[node].split("/")[0]) for node in nodes)

    loads = Counter(node for group, nodes in voters.items() if group in working for node in nodes)
    for group, present in voters.items():
        for others in combinations(zones, len(present)):
            sources, targets = {*present} - {*others}, {*others} - {*present}
            evens = group in working and len(sources) == 1 and loads[min(sources)] - loads[min(targets)] > 1
            evens = evens and can_lead(group, others) >= can_lead(group, present)
            if sharing(others) < sharing(present) or (evens and sharing(others) == sharing(present)):
                return f"group {group} is on {present} instead of {others}, with zones {zones} and loads {dict(loads)}"
    return None
