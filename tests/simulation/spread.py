"""Checks, by trying every alternative, that replicas are spread over regions, then zones, then nodes."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping
from itertools import combinations


def better_placement(voters: Mapping[int, tuple[int, ...]], zones: Mapping[int, str], groups: int) -> str | None:
    """Describe an improvement, or return None if there is none. ``zones`` has every node, with "" for no zone.

    Only the lock groups up to ``groups`` count as load, because the others are drained.
    """

    def sharing(nodes: Iterable[int]) -> tuple[int, int]:
        pairs = list(combinations(filter(None, map(zones.get, nodes)), 2))
        return sum(one.split("/")[0] == two.split("/")[0] for one, two in pairs), sum(one == two for one, two in pairs)

    loads = Counter(node for group, nodes in voters.items() if 0 < group <= groups for node in nodes)
    for group, present in voters.items():
        for others in combinations(zones, len(present)):
            sources, targets = {*present} - {*others}, {*others} - {*present}
            evens = 0 < group <= groups and len(sources) == 1 and loads[min(sources)] - loads[min(targets)] > 1
            if sharing(others) < sharing(present) or (evens and sharing(others) == sharing(present)):
                return f"group {group} is on {present} instead of {others}, with zones {zones} and loads {dict(loads)}"
    return None
