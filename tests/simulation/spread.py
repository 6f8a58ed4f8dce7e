"""Checks, by trying every alternative, that replicas are spread over regions, then zones, then nodes."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping
from itertools import combinations

from holdfast_shard.machine import META_GROUP


def better_placement(voters: Mapping[int, tuple[int, ...]], zones: Mapping[int, str]) -> str | None:
    """Describe an improvement, or return None if there is none. ``zones`` has every node, with "" for no zone."""

    def sharing(nodes: Iterable[int]) -> tuple[int, int]:
        pairs = list(combinations(filter(None, map(zones.get, nodes)), 2))
        return sum(one.split("/")[0] == two.split("/")[0] for one, two in pairs), sum(one == two for one, two in pairs)

    loads = Counter(node for group, nodes in voters.items() if group != META_GROUP for node in nodes)
    for group, present in voters.items():
        for others in combinations(zones, len(present)):
            sources, targets = {*present} - {*others}, {*others} - {*present}
            evens = group != META_GROUP and len(sources) == 1 and loads[min(sources)] - loads[min(targets)] > 1
            if sharing(others) < sharing(present) or (evens and sharing(others) == sharing(present)):
                return f"group {group} is on {present} instead of {others}, with zones {zones} and loads {dict(loads)}"
    return None
