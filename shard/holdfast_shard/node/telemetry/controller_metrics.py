"""The metrics that show what the controller wants, what it waits for, and which steps a node has taken for it."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable
from typing import Final, get_args

from opentelemetry.metrics import Observation

from holdfast_common.protocol.layout import ControllerView, NodeState
from holdfast_common.servers.telemetry.metrics import Instruments, Observe, observe_value
from holdfast_shard.node.control.controller import Controller
from holdfast_shard.node.control.executor import StepExecutor

REASONS: Final = ("catching_up", "node_down", "no_leader", "pinned", "too_large", "old_claims", "unreached")
"""The reasons that are reported even while no group waits for them, so that their series have no gaps."""


def create_controller_metrics(instruments: Instruments, controller: Controller, executor: StepExecutor) -> None:
    def from_view(observe: Callable[[ControllerView], Iterable[Observation]]) -> Observe:
        """Report a metric only while this node runs the controller."""
        return lambda: iter(() if (view := controller.view) is None else observe(view))

    gauge = instruments.gauge
    gauge(
        "node.slow",
        observe_value(lambda: int(bool(executor.slow_reason))),
        "Whether this node is much slower than the others",
    )
    instruments.counter(
        "leader_transfers",
        lambda: (Observation(count, {"reason": reason}) for reason, count in executor.transfers.items()),
        "Leadership transfers that this node has started for the controller, by `reason`: `balance`, `slow`, "
        "`unreached`, `link`, `zone` or `membership`",
    )
    gauge(
        "controller.active", observe_value(lambda: int(controller.is_active)), "Whether this node runs the controller"
    )
    gauge(
        "controller.waiting",
        observe_value(lambda: len(controller.waiting)),
        "Number of steps that the controller wants but cannot take yet",
    )
    gauge(
        "controller.settled",
        from_view(lambda view: [Observation(int(view.settled))]),
        "Whether all groups have the replicas and slots that the controller wants",
    )
    gauge(
        "controller.wanted_replicas",
        from_view(lambda view: [Observation(view.layout.replicas)]),
        "Number of replicas that each shard group should have",
    )
    gauge("controller.slots", from_view(_observe_slots), "Number of slots that the `group` has")
    gauge("controller.wanted_slots", from_view(_observe_wanted_slots), "Number of slots that the `group` should have")
    gauge(
        "controller.stragglers",
        from_view(lambda view: (Observation(count, {"group": group}) for group, count in view.stragglers.items())),
        "Number of busy names that have stayed in the `group` when their slots left",
    )
    gauge("controller.group_pool", from_view(_observe_pools), "1 for each `group` and its `pool`, if there are several")
    gauge(
        "controller.nodes", from_view(_observe_nodes), "Number of nodes, by `state`: `joining`, `active` or `leaving`"
    )
    gauge(
        "controller.learners", from_view(_observe_learners), "Number of nodes that should become voters of the `group`"
    )
    gauge(
        "controller.groups_waiting",
        from_view(_observe_waiting),
        "Number of groups whose change is waiting, by `reason`",
    )


def _observe_slots(view: ControllerView) -> Iterable[Observation]:
    return (Observation(view.slots.get(each.group, 0), {"group": each.group}) for each in view.layout.groups[1:])


def _observe_wanted_slots(view: ControllerView) -> Iterable[Observation]:
    return (Observation(count, {"group": group}) for group, count in view.layout.wanted_slots(view.slots).items())


def _observe_pools(view: ControllerView) -> Iterable[Observation]:
    pools = view.layout.pools_by_group() if view.layout.added_pools else {}
    return (Observation(1, {"group": group, "pool": pool.name}) for group, pool in pools.items())


def _observe_nodes(view: ControllerView) -> Iterable[Observation]:
    counts = Counter(each.state for each in view.layout.nodes)
    return (Observation(counts[state], {"state": state}) for state in get_args(NodeState))


def _observe_learners(view: ControllerView) -> Iterable[Observation]:
    return (Observation(len(each.newcomers), {"group": each.group}) for each in view.layout.groups)


def _observe_waiting(view: ControllerView) -> Iterable[Observation]:
    counts = dict.fromkeys(REASONS, 0) | Counter(each.reason for each in view.waiting)
    return (Observation(count, {"reason": reason}) for reason, count in counts.items())
