"""The faults that a run can inject, and how often it chooses each of them."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from enum import Enum

from . import agent_faults, changes, child_faults, damage, disk_faults, floods, link_faults, network, process_faults
from .cluster import libfaketime
from .scene import Scene
from .steady import SHORT_SYNC_S, SYNC_S


class Lane(Enum):
    """A sequence of faults that are injected one at a time. Different lanes run concurrently.

    All faults that crash a node or lose its data share one lane, so that they never combine to lose a majority.
    """

    NODES = "nodes"
    ROUTERS = "routers"
    CLIENTS = "clients"
    AGENTS = "agents"
    SLOTS = "slots"
    TENANTS = "tenants"


class Need(Enum):
    """A capability of the machine that a fault requires. Without network namespaces, a proxy cuts and slows links."""

    NETWORK = "network"
    MOUNT = "mount"
    CLOCKS = "clocks"


def missing_needs() -> dict[Need, str]:
    """Return the capabilities that this machine lacks, each with the reason."""
    found = {
        Need.NETWORK: network.missing(),
        Need.MOUNT: damage.missing(),
        Need.CLOCKS: "" if libfaketime() is not None else "libfaketime is not installed",
    }
    return {need: why for need, why in found.items() if why}


@dataclass(frozen=True, slots=True)
class Fault:
    act: Callable[[Scene], Awaitable[None]]
    lane: Lane
    weight: int
    need: Need | None = None
    is_tolerated: bool = False
    """Whether the fault alone leaves every holder a router that reaches a connected majority."""
    sync_s: float = 0.0
    """The longest time that a sync takes, if the fault slows down disks."""

    @property
    def name(self) -> str:
        return self.act.__name__


FAILURES = (
    Fault(process_faults.kill_node, Lane.NODES, 6, is_tolerated=True),
    Fault(process_faults.kill_majority, Lane.NODES, 1),
    Fault(process_faults.kill_all_nodes, Lane.NODES, 2),
    Fault(process_faults.term_node, Lane.NODES, 2, is_tolerated=True),
    Fault(process_faults.stop_node, Lane.NODES, 5, is_tolerated=True),
    Fault(process_faults.stop_all_nodes, Lane.NODES, 1),
    Fault(process_faults.turn_wall_clock, Lane.NODES, 2, Need.CLOCKS),
    Fault(link_faults.cut_node, Lane.NODES, 3, is_tolerated=True),
    Fault(link_faults.mute_node, Lane.NODES, 2, is_tolerated=True),
    Fault(link_faults.deafen_node, Lane.NODES, 2, is_tolerated=True),
    Fault(link_faults.cut_pair, Lane.NODES, 2, is_tolerated=True),
    Fault(link_faults.cut_every_node, Lane.NODES, 1),
    Fault(link_faults.slow_node, Lane.NODES, 2),
    Fault(link_faults.lossy_node, Lane.NODES, 2),
    Fault(disk_faults.fill_disk, Lane.NODES, 1, Need.MOUNT),
    Fault(disk_faults.tear_journal, Lane.NODES, 2),
    Fault(disk_faults.flip_and_restore, Lane.NODES, 1),
    Fault(process_faults.kill_router, Lane.ROUTERS, 3, is_tolerated=True),
    Fault(process_faults.term_router, Lane.ROUTERS, 1, is_tolerated=True),
    Fault(process_faults.stop_router, Lane.ROUTERS, 2, is_tolerated=True),
    Fault(link_faults.cut_router_from_node, Lane.ROUTERS, 4, is_tolerated=True),
    Fault(link_faults.cut_router_from_nodes, Lane.ROUTERS, 2, is_tolerated=True),
    Fault(link_faults.cut_clients_from_router, Lane.ROUTERS, 2, is_tolerated=True),
    Fault(process_faults.kill_client, Lane.CLIENTS, 2),
    Fault(process_faults.stop_client, Lane.CLIENTS, 3),
    Fault(agent_faults.kill_agent, Lane.AGENTS, 3),
    Fault(agent_faults.term_agent, Lane.AGENTS, 2),
    Fault(agent_faults.stop_agent, Lane.AGENTS, 2),
    Fault(agent_faults.reload_agent, Lane.AGENTS, 2),
    Fault(agent_faults.cut_agent_from_routers, Lane.AGENTS, 2),
    Fault(agent_faults.rob_cut_off_agent, Lane.AGENTS, 2),
    Fault(agent_faults.kill_parent, Lane.AGENTS, 2),
)
CHANGES = (
    Fault(changes.replace_node, Lane.NODES, 2),
    Fault(changes.flip_and_replace, Lane.NODES, 1),
    Fault(changes.add_and_remove_node, Lane.NODES, 2),
    Fault(changes.change_replicas, Lane.NODES, 1),
    Fault(changes.change_groups, Lane.SLOTS, 3),
    Fault(changes.add_pool, Lane.SLOTS, 1),
)
SLOW_DISKS = (
    Fault(disk_faults.slow_disk, Lane.NODES, 2, is_tolerated=True, sync_s=SHORT_SYNC_S),
    Fault(disk_faults.slow_all_disks, Lane.NODES, 2, is_tolerated=True, sync_s=SHORT_SYNC_S),
    Fault(disk_faults.very_slow_disk, Lane.NODES, 2, is_tolerated=True, sync_s=SYNC_S),
    Fault(disk_faults.very_slow_all_disks, Lane.NODES, 2, is_tolerated=True, sync_s=SYNC_S),
)
FLOOD = Fault(floods.flood, Lane.TENANTS, 1)
CHILDREN = (
    Fault(child_faults.kill_node_child, Lane.NODES, 5, is_tolerated=True),
    Fault(child_faults.stop_node_child, Lane.NODES, 4, is_tolerated=True),
    Fault(child_faults.kill_router_child, Lane.ROUTERS, 3, is_tolerated=True),
    Fault(child_faults.stop_router_child, Lane.ROUTERS, 2, is_tolerated=True),
    Fault(child_faults.hang_router_child, Lane.ROUTERS, 1, is_tolerated=True),
)
"""The faults that apply only to services with several processes."""
FAULTS = (*FAILURES, *CHANGES, *SLOW_DISKS, FLOOD, *CHILDREN)
