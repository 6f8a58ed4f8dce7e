"""Executes one plan and returns its verdict."""

from __future__ import annotations

import base64
import contextlib
import gc
import logging
import random
import sys
import time
import traceback
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cache
from typing import Any, NoReturn
from unittest import mock

import msgspec

from holdfast_common.protocol.messages import GroupRecord, NodeRecord
from holdfast_common.protocol.security.api_keys import SALT_BYTES, SECRET_CHARS, key_record
from holdfast_common.protocol.tenants import DEFAULT_POOL, OPERATOR, KeyRole
from holdfast_common.servers.connections import Acceptor
from holdfast_common.servers.formation import FormationFile
from holdfast_router.dispatch.group import GroupDispatch
from holdfast_router.dispatch.records import Outcome, PendingBatch
from holdfast_router.meta.shape import Shape
from holdfast_shard.formation import BUILT_IN_TENANT, VERSION_OF_LEVEL_1, Formation, new_formation, pack_slots
from holdfast_shard.machine import META_GROUP
from tests.simulation.agents import with_agent
from tests.simulation.ambushes import Ambushes
from tests.simulation.change_plans import REMOVALS
from tests.simulation.changes import Changes, join_addresses
from tests.simulation.conditions import Conditions
from tests.simulation.disk_plans import DISK_FAULTS
from tests.simulation.failures import BrokenScenario, Failure, NoProgress, ReadsRealClock, Violation, unexpected
from tests.simulation.faults import Nemesis
from tests.simulation.foundings import Foundings
from tests.simulation.idle import Idle
from tests.simulation.key_callers import with_redis
from tests.simulation.lines import listen
from tests.simulation.logs import Logs
from tests.simulation.neighbours import Neighbour
from tests.simulation.operators import Operator
from tests.simulation.outages import Bulkheads, fixed_placement, nodes_of
from tests.simulation.plan import Client, Plan, Step
from tests.simulation.processes import (
    DAMAGE,
    DEFAULT_TIMEOUT_S,
    DISK_TROUBLE,
    ClientMachine,
    NodeMachine,
    RouterMachine,
    first_address,
    known_by_name,
)
from tests.simulation.punctual import punctual_with_redis, punctual_without_sdk
from tests.simulation.rebalancing import rebalancing
from tests.simulation.recipes.workload import Recipes
from tests.simulation.releases import Releases
from tests.simulation.restores import Disaster, drawn_circumstances
from tests.simulation.shortages import Shortages
from tests.simulation.strays import MisledRouter, Stray
from tests.simulation.tables import NarrowTables
from tests.simulation.tenants import Tenants
from tests.simulation.tunnels import TunnelMachine
from tests.simulation.upgrades import ending_old_claims, interrupted_upgrades, serving_below_newest
from tests.simulation.watch import NEIGHBOUR, Watch
from tests.simulation.without_sdk import without_sdk
from tests.simulation.workload import Applier, Begin
from tests.simulation.world import World

KEY = f"hf_simulatedaaa_{'s' * SECRET_CHARS}"
NEIGHBOUR_KEY = f"hf_neighbouraaa_{'n' * SECRET_CHARS}"
OPERATOR_KEY = f"hf_operatorsaaa_{'o' * SECRET_CHARS}"
LISTED = (
    "holdfast.core.session.HOLDS_PAGE_MAX",
    "holdfast.core.session.LOST_REMEMBERED_MAX",
    "holdfast_shard.machine.handlers.inspection.HOLDS_PAGE_MAX",
    "holdfast_shard.machine.table.lease_table.REMEMBERED_MAX",
)
"""The limits, in clients and servers, on how many of a session's locks one response lists."""
ANSWERED_S = 25.0
"""The time after the last fault within which every call must return."""
RESTARTED_S = 2.5
"""The time after the last fault within which every stopped process is running again."""
RECOVERED_S = 6.0
"""The time after the last fault within which every router reaches every group."""
SETTLED_S = 20.0
"""The time after the last operation within which all replicas must be equal."""


@dataclass(frozen=True, slots=True)
class Verdict:
    seed: int
    violation: str
    """The description of the failure, or an empty string if there was none."""
    cause: str
    """The kind of failure and the rule that failed. Copies of a failure have the same cause."""
    seconds: float
    """The simulated duration of the run."""
    counts: Counter[str]
    trace: list[str]

    @property
    def blames_service(self) -> bool:
        return bool(self.cause) and not self.cause.startswith(BrokenScenario.verdict)


class _Secrets:
    """A stand-in for the module :mod:`secrets` that draws from the seed."""

    def __init__(self, world: World) -> None:
        self.token_bytes = world.stream("API keys").randbytes

    def token_urlsafe(self, size: int) -> str:
        return base64.urlsafe_b64encode(self.token_bytes(size)).rstrip(b"=").decode()


@contextmanager
def _only_simulated_clocks(world: World) -> Iterator[None]:
    """Fail the run if the code reads a real clock.

    CLOCK_BOOTTIME is replaced by the simulated machine's clock. The wall clock jumps, because nothing may depend on it.
    """

    def forbidden(*_: Any) -> NoReturn:
        raise ReadsRealClock("the code under simulation reads a clock of this machine")

    def boottime(clock: int) -> float:
        assert clock == time.CLOCK_BOOTTIME
        assert world.running is not None
        return world.running.boottime_s()

    def wall() -> float:
        return world.running.wall_s() if world.running is not None else 0.0

    with (
        mock.patch.object(time, "monotonic", forbidden),
        mock.patch.object(time, "perf_counter", forbidden),
        mock.patch.object(time, "clock_gettime", boottime),
        mock.patch.object(time, "time", wall),
    ):
        yield


def _hurried_controller(plan: Plan) -> contextlib.AbstractContextManager[object]:
    """Shorten the controller's waits in every third run, so that it moves leaders while the faults last.

    A run with a leader zone would otherwise have to wait a minute for its leaders.
    """
    if plan.seed % 3 != 2 and all(change.what != "set_leader_zone" for change in plan.changes):
        return contextlib.nullcontext()
    return mock.patch.multiple(
        "holdfast_shard.node.control.leader_plan", CONNECTED_MIN_S=0.5, MOVE_EVERY_S=2.0, SLOW_COOLDOWN_S=2.0
    )


def _with_waiter_quotas(formation: Formation, plan: Plan) -> Formation:
    replace = msgspec.structs.replace
    limits = {name: limit for name in ("waiters", "waiters_per_lock") if (limit := getattr(plan, name))}
    tenants = (replace(tenant, quotas=replace(tenant.quotas, **limits)) for tenant in formation.tenants)
    return replace(formation, tenants=tuple(tenants))


@cache
def formation_of(
    count: int,
    groups: int,
    total: int,
    level: int,
    doomed: tuple[int, ...],
    replicas: int,
    meta_replicas: int,
    machines: tuple[int, ...] = (),
) -> Formation:
    """Return a formation with fixed identities and keys in place of random ones, so that runs are reproducible.

    The ``doomed`` groups are placed so that they alone can lose their majority. See ``Plan`` for the other arguments.
    """
    addresses = [first_address(f"node{number}", each) for number, each in enumerate(machines or [0] * count, start=1)]
    formation, *_ = new_formation(addresses, groups, replicas or count, 0)
    placed = list(formation.groups)
    if doomed:
        placed = [GroupRecord(group, nodes_of(group, doomed)) for group in range(groups + 1)]
    if meta_replicas:
        placed[META_GROUP] = GroupRecord(META_GROUP, tuple(range(1, meta_replicas + 1)))
    nodes = tuple(NodeRecord(node.node, node.address, f"identity-{node.node}") for node in formation.nodes)
    keys = {
        number: (key_record(text, "first", KeyRole.ADMIN, "", 0, bytes(SALT_BYTES)),)
        for number, text in ((OPERATOR, OPERATOR_KEY), (BUILT_IN_TENANT, KEY), (NEIGHBOUR, NEIGHBOUR_KEY))
    }
    replace = msgspec.structs.replace
    tenants = tuple(
        replace(tenant, keys=keys[tenant.number], quotas=replace(tenant.quotas, held=total or tenant.quotas.held))
        for tenant in (*formation.tenants, replace(formation.tenants[-1], number=NEIGHBOUR, id="neighbour"))
    )
    version = formation.version if level > 1 else VERSION_OF_LEVEL_1
    return replace(
        formation,
        version=version,
        cluster="simulated",
        secret="secret",
        nodes=nodes,
        groups=tuple(placed),
        tenants=tenants,
        first_level=level,
        requires=level,
    )


class Run:
    def __init__(self, plan: Plan, *, trace: bool = False) -> None:
        self.plan = plan
        world = self.world = World(plan.seed)
        world.trace = [] if trace else None
        world.network.place(plan.geography)
        formation = formation_of(
            plan.nodes, plan.groups, plan.total, plan.level, plan.outage.groups if plan.outage else (), plan.replicas,
            plan.meta_replicas, plan.machines,
        )  # fmt: skip
        if plan.waiters or plan.waiters_per_lock:
            formation = _with_waiter_quotas(formation, plan)
        if plan.narrow:
            formation = msgspec.structs.replace(formation, slots=pack_slots(NarrowTables(plan).table(plan.groups)))
        key, neighbour_key = KEY, NEIGHBOUR_KEY
        if plan.home != DEFAULT_POOL:
            formation, key, neighbour_key = msgspec.structs.replace(formation, tenants=formation.tenants[:1]), "", ""
        self.watch = Watch(world, formation, plan.home)
        self.logs = Logs(self.watch)
        self.nodes = [
            NodeMachine.formed(world, number, formation, self.logs.watch_node) for number in range(1, plan.nodes + 1)
        ]
        for node in self.nodes:
            node.zone = plan.zone_of(node.number)
            node.share(plan.machines[node.number - 1] if plan.machines else 0)
        file = FormationFile(formation.cluster, formation.secret, formation.nodes, formation.groups)
        # Without --join, a router finds the cluster only as long as one of the nodes that it knows remains.
        join = join_addresses(plan) if any(change.what in REMOVALS for change in plan.changes) else []
        if any(fault.what == "move_node" for fault in plan.faults):
            # The one node that keeps its address may be among those that go.
            for node in self.nodes:
                node.join_with(join, None)
        self.routers = [RouterMachine(world, number, file, join) for number in range(1, plan.routers + 1)]
        self.watch.conditions = Conditions(self.watch, self.logs.membership, self.nodes, self.routers)
        self._shortages = Shortages(world, plan, self.nodes)
        self.recipes = Recipes(self.watch, plan)
        self.applications = [
            Applier(
                (TunnelMachine if client.tunnel else ClientMachine)(
                    world, f"client{number}", [self.routers[each - 1] for each in client.routers] or self.routers, key
                ),
                client.workers,
                self.watch,
                self._way_of(client),
                plan.operations_min,
            )
            for number, client in enumerate(plan.clients, start=1)
        ]

        self.idle = Idle(self.watch, self.logs, self.nodes, self.routers)
        machine = ClientMachine(world, "operator", self.routers, key)
        self.operator = Operator(machine, self.idle, OPERATOR_KEY, upgrades=plan.upgrades)
        renewer = ClientMachine(world, "renewer", self.routers, key)
        self.watch.long_leases = Releases(self.watch, self.logs, plan, renewer)

        self.neighbour = Neighbour(ClientMachine(world, "neighbour", self.routers, neighbour_key))
        self.tenants = Tenants(plan, self.operator, self.logs, self.routers)
        misled = MisledRouter(world, plan.routers + 1, file, join, pool=int(plan.home == DEFAULT_POOL))
        self._stray = Stray(self.watch, misled) if plan.has_stray else None

    def _way_of(self, client: Client) -> Begin:
        if client.is_punctual:
            return punctual_with_redis if client.redis else punctual_without_sdk
        if client.redis:
            return with_redis
        return with_agent if client.agent else self.recipes.with_sdk if client.sdk else without_sdk

    def judge(self) -> Verdict:
        failure: Failure | None = None
        try:
            if self.plan.founds:
                self.found_clusters()
            else:
                with self.simulated(), _hurried_controller(self.plan):
                    self._go()
        except Exception as error:  # noqa: BLE001 - every error is a verdict, so that a search continues
            failure = unexpected(error, "the run")
        world = self.world
        world.note(f"ends with {dict(sorted(world.counts.items()))}")
        if failure is not None:
            if failure.__cause__ is not None:
                world.note("".join(traceback.format_exception(failure.__cause__)))
            world.note(f"{failure.verdict}: {failure}")
        return Verdict(
            self.plan.seed,
            "" if failure is None else str(failure),
            "" if failure is None else failure.cause,
            world.now,
            world.counts,
            world.trace or [],
        )

    @contextmanager
    def simulated(self) -> Iterator[None]:
        """Isolate the code from the real machine, and monitor the batches that routers receive."""
        dispatch = mock.patch("holdfast_router.dispatch.groups.GroupDispatch", self._dispatch)
        drawn = mock.patch(
            "holdfast_router.operations.local_transport.SystemRandom",
            return_value=self.world.stream("routers' own draws"),
        )
        metrics = mock.patch(
            "holdfast_router.process.Metrics", **{"return_value.instruments.loop_watch.recent_lags_s": ()}
        )
        patches = contextlib.ExitStack()
        patches.enter_context(mock.patch.object(Acceptor, "listen", listen))
        patches.enter_context(mock.patch.object(logging.Logger, "_log", self._logged))
        patches.enter_context(mock.patch("holdfast_agent.tunnel.addresses_of", known_by_name))
        patches.enter_context(mock.patch("holdfast_common.protocol.limits.FREED_PER_ENTRY_MAX", self.plan.freed_max))
        patches.enter_context(mock.patch("holdfast_common.protocol.limits.STEPS_PER_ENTRY_MAX", self.plan.steps_max))
        patches.enter_context(mock.patch("holdfast_common.protocol.security.api_keys.secrets", _Secrets(self.world)))
        patches.enter_context(rebalancing(self.world, self.plan.rebalance_s))
        for place in LISTED if self.plan.listed_max else ():
            patches.enter_context(mock.patch(place, self.plan.listed_max))
        if self.plan.clients:  # Their waits last for only a few seconds.
            patches.enter_context(
                mock.patch.multiple("holdfast_router.operations.rounds", ROUND_MS_MIN=100, PARKED_S=0.4)
            )
        if self.plan.changes:
            patches.enter_context(mock.patch("holdfast_shard.node.cluster.old_copies.EXCHANGE_S", 0.5))
            patches.enter_context(mock.patch("holdfast_shard.node.control.moves.RETRY_SLOT_S", 0.3))
            patches.enter_context(interrupted_upgrades(self.operator.may_raise))
        if not self.plan.may_split:
            patches.enter_context(mock.patch.object(Shape, "begins_splitting", return_value=False))
        if self.plan.upgrades:
            patches.enter_context(serving_below_newest())
        if self.plan.narrow:
            patches.enter_context(NarrowTables(self.plan).wanted())
        if self.plan.old_claims:
            patches.enter_context(
                mock.patch.multiple("holdfast.core.claim", FOLLOWS_SLOT_TABLE=1, FOLLOWS_SLOT_TABLE_NOT_SDK_HELD=0)
            )
            patches.enter_context(ending_old_claims())
        if self.plan.outage is not None:
            patches.enter_context(fixed_placement(self.plan.outage))
        with _only_simulated_clocks(self.world), dispatch, drawn, metrics, patches:
            random.seed(f"{self.plan.seed}/global")
            yield

    def _logged(self, level: int, message: str, arguments: object, exc_info: Any = None, **fields: object) -> None:
        """Fail the run if a server logs a violation of Raft's protocol, or an exception that no code expected."""
        if "violates Raft's protocol" in str(message):
            self.world.violate(Violation("nodes follow Raft's protocol", str(fields["extra"])))
        error = sys.exception() if exc_info is True else exc_info
        if isinstance(error, Exception) and not isinstance(error, DISK_TROUBLE + DAMAGE):
            self.world.violate(unexpected(error, f"logged {message!r}"))

    def _dispatch(self, group: int) -> GroupDispatch:
        logs = self.logs

        class Watched(GroupDispatch):
            def submit(self, batch: PendingBatch, *, looked: bool = False) -> None:
                logs.submitted(batch)
                super().submit(batch, looked=looked)

            def on_refusal(self, request_id: int, refusal: Any, now: float) -> None:
                logs.node_refused(refusal)
                super().on_refusal(request_id, refusal, now)

            def _finish(self, batch: PendingBatch, answers: bytes | None, refusal: Any = None) -> None:
                if not batch.done:
                    logs.delivered(Outcome(batch, answers, refusal))
                super()._finish(batch, answers, refusal)

        return Watched(group)

    def _go(self) -> None:
        world = self.world
        nemesis = Nemesis(world, self.nodes, self.routers, self.applications)
        for node in self.nodes:
            node.start()
        for router in self.routers:
            router.start()
        for application, client in zip(self.applications, self.plan.clients, strict=True):
            application.machine.set_wall(client.skew)
            if client.routers and any(fault.what in DISK_FAULTS for fault in self.plan.faults):
                application.machine.timeout_s = self.watch.timeouts_s[application.machine.host] = DEFAULT_TIMEOUT_S
            application.start()
        self.idle.start()
        self.operator.start()
        self.watch.long_leases.start()
        if self.plan.neighbour:
            self.neighbour.start()
        own = [self.operator.machine, *(application.machine for application in self.applications)]
        self.tenants.start(own, self.neighbour.machine, self._stray)
        nemesis.on_removed = self.logs.membership.stopped_as_removed
        changes = Changes(world, self.plan, self.operator, nemesis, self.logs, self.nodes)
        if self.plan.changes:
            changes.start()
        self.logs.membership.on_moment = Ambushes(world, self.plan, nemesis, self.nodes).on_moment
        nemesis.schedule(self.plan.faults)
        world.run(self.plan.faults_end)
        nemesis.end()
        world.note("no more faults")
        for application in self.applications:
            application.hurry = True
        self.tenants.calm_down()
        self._await_clients()
        if (missing := self.plan.operations_min - world.counts["operations"]) > 0:
            # A hold whose acquire is rejected makes only one call.
            self.applications[0].make_up((Step("hold", "name-0"),) * missing)
            self._await_clients()
        if self.plan.changes:
            changes.check()
        self.watch.long_leases.finish()
        if self.plan.recipes:
            world.run(self.plan.faults_end + RESTARTED_S)
            self.recipes.check_when_calm(ANSWERED_S)
        self.tenants.check()
        key = self.operator.machine.key
        if self.plan.outage is not None:
            world.run(max(world.now, self.plan.faults_end) + RECOVERED_S)
            Bulkheads(self.plan.outage, self.watch, self.logs, self.nodes, self.routers, key).check(OPERATOR_KEY)
        self.tenants.stop()
        deadline = world.now + SETTLED_S
        world.run(world.now + 1.0)
        # Leaders keep appending ticks, which followers apply a heartbeat later. A check at fixed intervals could
        # fall into that gap every time, so this one runs after each event.
        if not world.run(deadline, lambda: self.logs.settled(self.nodes) is None):
            why = self.logs.settled(self.nodes)
            raise NoProgress("replicas catch up", f"{SETTLED_S:g} s after the last operation: {why}")
        self.logs.compare_rows(self.nodes)
        self._shortages.check_pauses_end()
        if self.plan.restores:
            world.run(max(world.now, self.plan.faults_end + RECOVERED_S))
            disaster = Disaster(self.logs, self.nodes, self.routers, key, drawn_circumstances(world, self.plan))
            disaster.check(changes.before_backup)
            self.tenants.restart(disaster.logs)
            self.tenants.check()
        for failed in world.unretrieved():
            world.violate(failed)
        if world.violation is not None:
            raise world.violation

    def found_clusters(self, events: tuple[str, ...] = ()) -> None:
        """Run :class:`Foundings` and raise the first failure."""
        try:
            with self.simulated():
                Foundings(self.world, events).check()
            for failed in self.world.unretrieved():
                raise failed
        finally:
            self.world.dispose()

    def _await_clients(self) -> None:
        world = self.world
        operator = self.operator

        def is_over() -> bool:
            return not (operator.upgrades or self.tenants.is_busy) and all(each.over for each in self.applications)

        if world.run(world.now + ANSWERED_S, is_over):
            return
        after = f"still waiting after {ANSWERED_S:g} s"
        if operator.upgrades:
            raise NoProgress("an upgrade finishes", after)
        if self.tenants.is_busy:
            raise NoProgress("pools and tenants are created", f"{after}, last refusal: {operator.refusal}")
        waiting = "; ".join(each.where() for each in self.applications if not each.over)
        raise NoProgress("every call returns", f"{after}: {waiting}")


def run(plan: Plan, *, trace: bool = False) -> Verdict:
    """Execute a plan. Failures are returned in the verdict rather than raised."""
    disabled = logging.root.manager.disable
    logging.disable(logging.WARNING)
    collects = gc.isenabled()
    gc.disable()
    this = Run(plan, trace=trace)
    try:
        with mock.patch("holdfast_router.dispatch.groups.ROUND_GROUPS_MIN", 2):  # Plans have few groups.
            return this.judge()
    finally:
        this.world.dispose()
        logging.disable(disabled)
        if collects:
            gc.enable()
