"""One chaos run: start a cluster and client processes, inject faults, repair everything and check the history."""

from __future__ import annotations

import asyncio
import errno
import itertools
import os
import random
import signal
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass, field
from enum import StrEnum
from pathlib import Path
from typing import Final

import holdfast
from holdfast.cluster import ClusterError, ClusterStatus
from holdfast.errors import HoldfastError
from loadtests.floods.line import Tally
from loadtests.harness.relays import Relays
from loadtests.harness.used import use

from .agents import Agent, AgentFailed
from .changes import create_pool_with_tenant
from .cluster import NODE_HOSTS, ChaosCluster, libfaketime
from .coverage import Coverage, coverage_of
from .events import EventFile, now, read_events
from .faults import CHILDREN, FAULTS, FLOOD, Fault, Lane, Need, missing_needs
from .floods import create_flooders
from .history import History
from .judge import violations
from .keeping import Keeping, check_keeping
from .nemesis import Nemesis, Span
from .network import Network
from .process_faults import stop_client
from .recipes import JOB, ORDERS
from .recorder import Recorder, Wish
from .releases import stalls
from .scene import READY_S
from .services import ServiceCluster
from .sets import Set, SetStore
from .starvation import Starvation
from .steady import SteadyHolders
from .workers import Workers
from .workload import CAPACITY, HOME, LISTENED, NAMES

HOSTS: Final = max(NODE_HOSTS)
JITTER: Final = 0.05
FINISH_S: Final = 45.0
"""The time after the faults within which every pending call must return. It covers the longest wait and a lease
expiry."""
HAD_S: Final = 15.0
"""The time within which every lock must then be acquirable."""
HAD_AT_ONCE: Final = 500
EVEN_S: Final = 15.0
"""The time within which all replicas must then reach the same index."""


class InPool(StrEnum):
    """The clients whose tenant is in a second pool. The others stay in the default pool."""

    NONE = "none"
    WORKERS = "workers"
    STEADY = "steady"


@dataclass(frozen=True, slots=True)
class Plan:
    """The parameters of a run, with ``workers`` processes of ``callers`` callers each. ``seed`` determines faults and
    calls."""

    seconds: float
    seed: str
    directory: Path
    workers: int = 4
    callers: int = 4
    proxies: bool = False
    """Whether to route links through relays even if network namespaces are available and sufficient."""
    enough: int = 0
    """The number of faults after which the run ends early, with shorter pauses between them; 0 for no limit."""
    agents: int = 2
    """The number of agents. Each serves two additional client processes, which use ``holdfast.sync``."""
    faults: tuple[Fault, ...] = FAULTS
    spaced: int = 0
    """The number of faults at the start that come one at a time, so that guarantee 8 covers them."""
    round_trip_ms: float = 0.0
    """The longest round trip between two hosts. Each link gets at least half of it."""
    megabits: float = 0.0
    """The bandwidth of each link in Mbit/s, or 0 for no limit."""
    in_pool: InPool = InPool.NONE
    processes: int = 1
    """The number of nodes of each machine, and of processes of each router."""
    is_used: bool = False
    """Whether calls first bring the default pool to its worst moment for a restart."""


@dataclass(slots=True)
class Report:
    began: float
    ended: float = 0.0
    history: History = field(default_factory=History)
    spans: list[Span] = field(default_factory=list)
    violations: list[str] = field(default_factory=list)
    missing: dict[Need, str] = field(default_factory=dict)
    """The capabilities that this machine lacks, each with the reason."""
    added: dict[Set, int] = field(default_factory=dict)
    """The number of acknowledged additions to each set."""
    lost: dict[Set, int] = field(default_factory=dict)
    """The number of acknowledged elements that are missing from each set."""
    by_agents: int = 0
    """The number of grants that the agents counted."""
    local: int = 0
    """The number of grants that the agents made locally, without a request to the service."""
    coverage: Coverage = field(default_factory=Coverage)
    keeping: Keeping = field(default_factory=Keeping)
    starved_s: float = 0.0
    flooded: dict[str, list[Tally]] = field(default_factory=dict)
    """The results of the floods, by interface."""
    processes: int = 1

    def gaps_s(self, lane: str) -> list[tuple[float, str]]:
        """Return the longest time without a grant during each fault in the lane, with the fault's name."""
        spans = [span for span in self.spans if span.lane == lane]
        gaps = self.history.gaps(self.began, self.ended, [(span.began, span.ended or self.ended) for span in spans])
        return [(gap_s, span.fault) for gap_s, span in zip(gaps, spans, strict=True)]


def make(plan: Plan, progress: Callable[[Nemesis], None]) -> Report:
    """Execute the plan, writing its files to ``plan.directory`` and calling ``progress`` periodically."""
    missing = missing_needs()
    cluster = _create_cluster(plan, missing)
    clients = plan.directory / "clients"
    clients.mkdir(parents=True)
    with cluster, ExitStack() as running:
        if plan.is_used:
            asyncio.run(use(cluster, held=0))  # Permanent locks would pin their slots, so no group could be removed.
        if isinstance(cluster.links, Relays):
            _shape(cluster.links, plan)
        steady_key = _place_tenants(cluster, plan.in_pool)
        if FLOOD in plan.faults:
            cluster.flooder_keys = asyncio.run(create_flooders(cluster))
        agents = [running.enter_context(Agent(number, cluster)) for number in range(1, plan.agents + 1)]
        fronts = {
            "HOLDFAST_HTTP_URL": cluster.http_url,
            "HOLDFAST_GRPC": cluster.grpc_address,
            "HOLDFAST_RESP_URL": cluster.resp_url,
        }
        workers = Workers(
            clients, cluster.guardian, cluster.urls, cluster.api_key, plan.seed, plan.callers, agents, fronts
        )
        SetStore(workers.store).close()
        faults = [fault for fault in plan.faults if fault.need not in missing and (agents or fault.lane != Lane.AGENTS)]
        faults = [fault for fault in faults if plan.processes > 1 or fault not in CHILDREN]
        nemesis = Nemesis(cluster, workers, faults, plan.seed, plan.enough)
        agent_urls = [agent.url for agent in agents]
        steady = SteadyHolders(clients, cluster.guardian, steady_key, cluster.router_addresses, agent_urls)
        running.enter_context(steady)
        starvation = running.enter_context(Starvation(plan.directory, lambda: workers.running, cluster.child_pids))
        report = asyncio.run(_Run(plan, cluster, workers, nemesis, steady, starvation).go(progress))
    report.missing, report.processes = missing, plan.processes
    return report


def _create_cluster(plan: Plan, missing: dict[Need, str]) -> ChaosCluster:
    data, slow_disks = plan.directory / "cluster", any(fault.sync_s for fault in plan.faults)
    needs_relays = plan.proxies or plan.round_trip_ms or plan.megabits or Need.NETWORK in missing
    if plan.processes == 1:
        links = Relays(HOSTS) if needs_relays else Network(HOSTS)
        return ChaosCluster(data, links=links, routers=2, clocks=libfaketime(), slow_disks=slow_disks)
    if needs_relays:
        why = missing.get(Need.NETWORK, "omit --proxies, --round-trip-ms and --megabits")
        raise SystemExit(f"--processes needs network namespaces, because relays give all machines one address: {why}")
    return ServiceCluster(data, plan.processes, links=Network(HOSTS), clocks=libfaketime(), slow_disks=slow_disks)


def _place_tenants(cluster: ChaosCluster, in_pool: InPool) -> str:
    """Give the workers or the steady holders a tenant in a second pool, and return the key of the steady holders."""
    first_key = cluster.api_key
    if in_pool == InPool.NONE:
        return first_key
    second_key = asyncio.run(create_pool_with_tenant(cluster, "second", cluster.shape.groups))
    if in_pool == InPool.STEADY:
        return second_key
    cluster.use_tenant(second_key)
    return first_key


def _shape(relays: Relays, plan: Plan) -> None:
    chance = random.Random(f"{plan.seed}/distances")
    for hosts in itertools.combinations(range(HOSTS + 1), 2):
        relays.shape(*hosts, plan.round_trip_ms * chance.uniform(0.5, 1 - JITTER), plan.megabits, JITTER)


class _Run:
    def __init__(
        self,
        plan: Plan,
        cluster: ChaosCluster,
        workers: Workers,
        nemesis: Nemesis,
        steady: SteadyHolders,
        starvation: Starvation,
    ) -> None:
        self._plan = plan
        self._cluster = cluster
        self._workers = workers
        self._nemesis = nemesis
        self._steady = steady
        self._starvation = starvation
        self._report = Report(now())

    async def go(self, progress: Callable[[Nemesis], None]) -> Report:
        report = self._report
        await asyncio.to_thread(self._workers.start, self._plan.workers)
        report.began = now()
        telling = asyncio.create_task(self._tell(progress))
        try:
            await self._nemesis.run(report.began + self._plan.seconds, self._plan.spaced)
        except ExceptionGroup:
            pass  # told below, with what it was done to
        report.ended = now()
        telling.cancel()
        report.spans, report.flooded = self._nemesis.spans, self._nemesis.flooded
        for span in report.spans:
            if span.trouble:
                self._broken(f"{span.fault} ({span.chose}) at {span.began:.6f} did not end well", span.trouble)
        holds = await asyncio.to_thread(self._steady.finish)
        starved = self._starvation.periods
        report.starved_s = sum(ended - began for began, ended in starved if began >= report.began)
        report.keeping = check_keeping(holds, report.spans, starved, is_distant=self._plan.round_trip_ms > 0)
        report.violations += report.keeping.violations
        await self._come_to_an_end()
        self._judge()
        return report

    async def _tell(self, progress: Callable[[Nemesis], None]) -> None:
        while True:
            progress(self._nemesis)
            await asyncio.sleep(0.2)

    def _broken(self, what: str, *why: object) -> None:
        self._report.violations.append(": ".join([what, *(str(part) or repr(part) for part in why)]))

    async def _come_to_an_end(self) -> None:
        """Check liveness after the faults: every call returns, every lock can be acquired, and the replicas agree."""
        try:
            await asyncio.to_thread(self._cluster.ready, READY_S, all_nodes=True)
        except ClusterError as error:
            self._broken("the cluster is not whole after the faults", error)
        for wrong in await asyncio.to_thread(self._workers.finish, FINISH_S):
            self._broken("a client did not come to an end", wrong)
        history = History.of(read_events(self._workers.histories()))
        recorder = Recorder("end", EventFile(self._workers.directory / "worker-end.jsonl"))
        async with holdfast.connect(self._cluster.urls, self._cluster.api_key) as client:
            names = [*(Wish(name, mode, CAPACITY, CAPACITY, wait=HAD_S) for name, mode in NAMES)]
            names += [Wish(name, wait=HAD_S) for name in (*(f"set/{name}" for name in Set), *LISTENED, JOB)]
            names += [Wish(name, wait=HAD_S) for name in history.by_name() if name.startswith(HOME)]
            for at in range(0, len(names), HAD_AT_ONCE):
                await asyncio.gather(*(self._have(client, recorder, wish) for wish in names[at : at + HAD_AT_ONCE]))
            await self._finish_offers(client, recorder, history.open_offers())
        await asyncio.gather(*map(self._end_agent, self._workers.agents))
        await self._replicas_agree()

    async def _end_agent(self, agent: Agent) -> None:
        try:
            await asyncio.to_thread(agent.end, signal.SIGTERM)
        except AgentFailed as error:
            self._broken("an agent did not come to an end", error)
        self._report.by_agents += agent.granted
        self._report.local += agent.granted_here

    async def _have(self, client: holdfast.Client, recorder: Recorder, wish: Wish) -> None:
        try:
            await recorder.release(await recorder.acquire(client, wish))
        except HoldfastError as error:
            self._broken(f"{wish.name!r} could not be had after the faults", error)

    async def _finish_offers(self, client: holdfast.Client, recorder: Recorder, offers: set[str]) -> None:
        try:
            while offers:
                began = now()
                claim = await client.claim_any(prefix=ORDERS, wait=HAD_S).acquire()
                offers.discard(claim.name)
                await recorder.finish(recorder.recipe_granted(claim, began, "claim"))
        except HoldfastError as error:
            self._broken(f"{len(offers)} acknowledged offers, such as {min(offers, default='')!r}, are lost", error)

    async def _replicas_agree(self) -> None:
        ends = now() + EVEN_S
        while True:
            status = await asyncio.to_thread(self._cluster.status)
            if _even(status) or now() >= ends:
                break
            await asyncio.sleep(0.1)
        if not _even(status):
            self._broken("replicas do not come to the same index")
        for found in status.diverged():
            self._broken("replicas diverged", found)

    def _judge(self) -> None:
        report, history = self._report, History.of(read_events(self._workers.histories()))
        report.history, history.starved = history, stalls(history, self._starvation.periods)
        for span in report.spans:
            if Lane(span.lane) in (Lane.NODES, Lane.ROUTERS, Lane.SLOTS):
                history.outages.append((span.began, span.ended or report.ended))
            elif span.fault == stop_client.__name__:
                history.pauses.append((span.began, span.ended or report.ended))
        report.violations += violations(history)
        store = SetStore(self._workers.store)
        for name in Set:
            report.added[name] = len(history.added[name])
            report.lost[name] = len(set(history.added[name]) - set(store.members(name)))
        store.close()
        if report.lost[Set.GUARDED]:
            self._broken(f"{report.lost[Set.GUARDED]} acknowledged elements of the guarded set were lost")
        logs = sorted((self._cluster.directory / "logs").iterdir())
        report.coverage = coverage_of(history, self._workers.kinds, logs)
        for log in logs:
            lines = log.read_text(errors="replace").splitlines()
            if any("Traceback" in line and os.strerror(errno.ENOSPC) not in line for line in lines):
                self._broken(f"{log.name} shows an error that is no full disk's")


def _even(status: ClusterStatus) -> bool:
    """Return whether all replicas of each group report their digest at the same index."""
    places = {(group.group, group.digest_index) for node in status.nodes for group in node.groups}
    return len(places) == len({group for group, _ in places})
