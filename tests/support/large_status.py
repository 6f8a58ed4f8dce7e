"""A made-up status of a large cluster: 39 nodes on three machines, 40 shard groups and eight routers."""

from __future__ import annotations

from holdfast_common.protocol.status import ClusterStatus, GroupStatus, NodeStatus, RouterStatus

MACHINES = ("10.0.0.1", "10.0.0.2", "10.0.0.3")
GROUPS = range(41)


def voters_of(group: int) -> list[int]:
    """Return one node of each machine. Nodes that joined at the same time have mixed numbers."""
    return [group % 13 * 3 + machine for machine in (1, 2, 3)]


def leader_of(group: int) -> int:
    return voters_of(group)[group % 3]


def large_status(down: int = 0) -> ClusterStatus:
    """Return the status, in which the node with the number ``down`` does not respond."""

    def replica(group: int, node: int) -> GroupStatus:
        leads = node == leader_of(group)
        return GroupStatus(
            group, "leader" if leads else "follower", leader_of(group), 2, leads, commit=123456, applied=123456,
            digest="0123456789abcdef", digest_index=123392, slots=102, held=25000, waiters=12, leader_changes=1,
            commit_ms=(1.25, 14.5), apply_ms=(0.1, 0.4), voters=voters_of(group),
        )  # fmt: skip

    def node(number: int) -> NodeStatus:
        address = f"{MACHINES[(number - 1) % 3]}:{7301 + (number - 1) // 3}"
        if number == down:
            return NodeStatus(number, False, address)
        groups = [replica(group, number) for group in GROUPS if number in voters_of(group)]
        times = {"sync_ms": (0.5, float(number)), "loop_late_ms": (0.2, 3.0)}
        return NodeStatus(number, True, address, 1000 + number, groups=groups, controls=number == 1, **times)

    routers = [
        RouterStatus("[::]:8420", 2000 + at, name=f"db{at // 3 + 1}#{at % 3 + 1}:8420", clients=100) for at in range(8)
    ]
    return ClusterStatus(routers[0], [node(number) for number in range(1, 40)], whole=True, routers=routers)
