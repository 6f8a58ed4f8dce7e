"""Machines, whose nodes fail together. A node's machine is the host of its advertised address."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from typing import Final


def host_of(address: str) -> str:
    """Return the host of ``HOST:PORT``, without IPv6 brackets. An unknown address is empty, and so is its host."""
    return address.rpartition(":")[0].strip("[]").lower()


class Machines:
    """The machines of the nodes with these addresses. If all have one host, as in a trial, each is its own machine."""

    def __init__(self, addresses: Mapping[int, str]) -> None:
        # A node has the address of the one that it replaces, which does not make their machine a shared one.
        counts = Counter(host_of(address) for address in set(addresses.values()) if address)
        hosts = {node: host_of(address) for node, address in addresses.items()} if len(counts) > 1 else {}
        self.shared = {node: host for node, host in hosts.items() if counts[host] > 1}
        """The host of each node whose machine has several."""

    def of(self, node: int) -> str:
        """Return a name that the node has in common with the other nodes of its machine, and with no others."""
        return self.shared.get(node) or f"node {node}"

    def siblings(self, node: int) -> set[int]:
        """Return the other nodes of the node's machine."""
        return {other for other, host in self.shared.items() if host == self.shared.get(node)} - {node}

    def count(self, nodes: Iterable[int]) -> Counter[str]:
        """Return how many of the nodes each machine has."""
        return Counter(map(self.of, nodes))

    def with_majority(self, voters: Collection[int]) -> str | None:
        """Return the machine that has several of the voters and most of them, if there is one."""
        return next((name for name, count in self.count(voters).items() if count > max(len(voters) // 2, 1)), None)

    def can_spread(self, nodes: Iterable[int], voters: int) -> bool:
        """Return whether this many voters can be chosen among the nodes so that no machine has most of them."""
        return sum(min(count, voters // 2) for count in self.count(nodes).values()) >= voters

    def bundle(self, nodes: Collection[int]) -> list[list[int]]:
        """Return one list for each machine whose nodes are all among ``nodes``, and one for each other node."""
        bundles: dict[str | int, list[int]] = {}
        for node in nodes:
            bundles.setdefault(self.of(node) if self.siblings(node).issubset(nodes) else node, []).append(node)
        return list(bundles.values())


NO_SHARED_MACHINES: Final = Machines({})
