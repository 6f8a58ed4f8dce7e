"""What a router says of itself and of every node."""

from __future__ import annotations

import msgspec

Percentiles = tuple[float, float] | None
"""Median and 99th percentile of the latest measurements. None if there are none, or the server does not say."""


class GroupStatus(msgspec.Struct):
    """One replica of a group. ``leader`` is a node, 0 when unknown; ``ready`` is true on a leader that serves. A tenant
    is told the first five."""

    group: int
    role: str
    leader: int
    term: int
    ready: bool
    epoch: int = 0
    commit: int = 0
    applied: int = 0
    last: int = 0
    digest: str = ""
    digest_index: int = 0
    level: int = 1
    slots: int = 0
    held: int = 0
    waiters: int = 0
    sessions: int = 0
    clients: int = 0
    commit_ms: Percentiles = None
    apply_ms: Percentiles = None
    leader_changes: int | None = None
    """Since the node started."""
    checkpoints: list[tuple[int, str]] = []
    """Earlier indexes with their digests."""
    members_away: list[int] = []
    members_diverged: list[int] = []
    """Nodes that lost what they had acknowledged to this leader."""


class NodeStatus(msgspec.Struct):
    """``pid`` 0 and no groups when the node did not answer in time (``up`` false). ``dropped`` counts messages of other
    nodes that were bad, stale or repeated, ``received`` all messages of the stream on the connections that are open,
    ``syncs`` the times that the journal was synced since the node's start,
    ``compiled`` is whether it runs the machine's extensions. A tenant is told ``node`` and ``up``."""

    node: int
    up: bool
    address: str = ""
    pid: int = 0
    dropped: int = 0
    received: int = 0
    syncs: int = 0
    compiled: bool = False
    groups: list[GroupStatus] = []
    sync_ms: Percentiles = None
    loop_late_ms: Percentiles = None
    clock_ahead_s: float | None = None
    certificates: dict[str, float] = {}
    """File -> when its first certificate ends, in Unix time."""


class RouterStatus(msgspec.Struct):
    """``received``: messages of the stream on the connections that are open, not what comes by HTTP or gRPC."""

    address: str
    pid: int = 0
    received: int = 0
    leaders: dict[str, int] = {}
    """Of every group: the node that the router sends to, or 0."""
    loop_late_ms: Percentiles = None
    certificates: dict[str, float] = {}


class ClusterStatus(msgspec.Struct):
    """``whole``: as the operator sees it; a tenant is told less, and what it is not told is 0 or empty."""

    router: RouterStatus
    nodes: list[NodeStatus]
    whole: bool = False

    def leaders(self) -> dict[int, int]:
        """Group -> the node that leads it and serves; of two that say so, the one of the higher term."""
        found: dict[int, tuple[int, int]] = {}
        for node in self.nodes:
            for group in node.groups:
                if group.role == "leader" and group.ready:
                    found[group.group] = max(found.get(group.group, (0, 0)), (group.term, node.node))
        return {group: node for group, (_, node) in found.items()}

    def diverged(self) -> list[str]:
        """Groups whose replicas had different digests at the same index; empty as long as all is well."""
        return list(self.disagreements().values())

    def disagreements(self) -> dict[tuple[int, int, int], str]:
        """The same by group and the two nodes."""
        seen: dict[tuple[int, int], tuple[int, str]] = {}
        found: dict[tuple[int, int, int], int] = {}
        for node in self.nodes:
            for group in node.groups:
                for index, digest in sorted([*group.checkpoints, (group.digest_index, group.digest)]):
                    other, others_digest = seen.setdefault((group.group, index), (node.node, digest))
                    if digest != others_digest:
                        found.setdefault((group.group, other, node.node), index)
        return {at: f"group {at[0]}: nodes {at[1]} and {at[2]} differ at index {index}" for at, index in found.items()}
