"""Takes one group or pool down after the other faults, and checks that the healthy groups serve as before.

Holders in the healthy groups must keep their locks throughout, although each router is replaced in turn, and must then
be able to release them. Callers must get free locks promptly, while other programs of their tenant lose locks in the
dead group and keep sending requests to it. A session must stop relying on its locks in the dead group. Without the meta
group, routers reject new work by design, so only holders are checked.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator
from dataclasses import replace
from functools import partial
from itertools import count, islice
from typing import TYPE_CHECKING, Any, NamedTuple
from unittest import mock

from holdfast_shard.machine import META_GROUP
from tests.simulation.agents import with_agent
from tests.simulation.callers import Grant
from tests.simulation.failures import Violation
from tests.simulation.holds import HoldCaller
from tests.simulation.lines import Call, Http, NoAnswer, Refused, ask
from tests.simulation.plan import Outage, Step
from tests.simulation.processes import ClientMachine, NodeMachine, RouterMachine, forever_connect
from tests.simulation.sessions import SessionCaller
from tests.simulation.tunnels import TunnelMachine
from tests.simulation.workload import TROUBLE, Applier, SdkWorker, Worker

if TYPE_CHECKING:
    from holdfast_common.protocol.layout import Layout
    from tests.simulation.logs import Logs
    from tests.simulation.loop import Process
    from tests.simulation.watch import Watch

HEALTHY_NODES = (1, 2, 3)
DOOMED_NODES = (2, 3, 4)
FAILING_NODES = (3, 4)
"""The nodes that fail. The doomed group loses its majority, and each other group loses one replica."""

# The schedule, in seconds from the start of the check.
FAIL_S = 3.0
CALLS_S = (8.0, 14.0)
"""When callers are checked. The healthy groups have elected their leaders by then."""
MOVES_S = (15.0, 20.0)
"""When each router stops. The meta group has by then been silent for longer than routers tolerate."""
RELEASE_S = 30.0
RESTART_S = 1.0

TTL_S = 9.0
"""The holders' TTL. A holder whose renewals fail after the last move loses its lock before ``RELEASE_S``."""
CALL_S_MAX = 1.0
RELEASE_S_MAX = 3.0
LOOK_S = 0.1
IN_FLIGHT = 32
"""The tenant's quota of operations in flight during the outage."""
CASUALTIES = 2 * IN_FLIGHT
"""The number of locks that the tenant loses in the dead group through each router."""

KEPT = "holders in healthy groups keep their locks"
SERVED = "healthy groups serve their callers"

Begin = Callable[[Applier, "Process"], Awaitable[Callable[[str], Worker]]]


class _WithoutSdk(SessionCaller, HoldCaller):
    async def _keep(self, session: Any, keep: Callable[[Any], Awaitable[None]]) -> None:
        """Renew the session at an ordinary pace, because constant keepalives would make a long run expensive."""

        async def keep_later(session: Any) -> None:
            await asyncio.sleep(1.0)
            await keep(session)

        await super()._keep(session, keep_later)

    async def renew(self, step: Step) -> None:
        """Hold a lock and renew it through any router."""
        grant = Grant(step.name, self._process)
        await self._acquire(grant, step, again=True)
        fields = {"name": grant.name, "token": grant.token, "ttl_ms": int(step.ttl * 1000)}
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(step.hold):
                while True:
                    await asyncio.sleep(0.5)
                    with contextlib.suppress(Refused, NoAnswer):
                        told, sent = await self._ask("renew", fields, again=False)
                        grant.lease.extend(sent, told)
        await self._release(grant)


class _AllowsPartial(_WithoutSdk):
    async def _keep_alive(self, session: Any) -> None:
        """Renew the locks that can be renewed, and keep a deadline for each of them."""
        fields = {"seen": session.seen, "allow_partial": True}
        told, sent = await self._ask(f"sessions/{session.text}/keepalive", fields, again=False)
        session.seen = told["seen"]
        session.drop([(lock["name"], lock["token"]) for lock in told["lost"]])
        if not told.get("partial"):
            session.lease.extend(sent, told)
            return
        for lock in told["locks"]:
            if (grant := session.grants.get((lock["name"], lock["token"]))) is not None:
                grant.lease.extend(sent, told)


async def _allowing_partial(application: Applier, process: Process) -> Callable[[str], Worker]:
    return lambda who: _AllowsPartial(application, process, who)


async def _without_sdk(application: Applier, process: Process) -> Callable[[str], Worker]:
    return lambda who: _WithoutSdk(application, process, who)


async def _with_sdk(application: Applier, process: Process) -> Callable[[str], Worker]:
    client = await forever_connect(application.machine, process)
    return lambda who: SdkWorker(application, client, client.session(), process, who)


class Way(NamedTuple):
    """A way to hold a lock: the worker, its step, and the step's ``number``, which selects gRPC if it is odd."""

    begin: Begin
    step: str
    number: int = 1
    machine: type[ClientMachine] = ClientMachine
    is_split: bool = False
    """Whether the holder's session also has a lock in the dead group."""
    keeps: bool = True
    """Whether the holder must keep its lock in the healthy group."""


WAYS = {
    "sdk": Way(_with_sdk, "hold"),
    "sdk-session": Way(_with_sdk, "session"),
    "tunnel": Way(_with_sdk, "hold", machine=TunnelMachine),
    "agent": Way(with_agent, "hold"),
    "http": Way(_without_sdk, "renew", 2),
    "grpc": Way(_without_sdk, "renew"),
    "http-session": Way(_without_sdk, "session"),
    "attach": Way(_without_sdk, "attach"),
    "resumable": Way(_without_sdk, "keep_resumable"),
    "split-sdk-session": Way(_with_sdk, "session", is_split=True),
    "split-http-session": Way(_allowing_partial, "session", is_split=True),
    # These have one deadline for all their locks.
    "old-http-session": Way(_without_sdk, "session", is_split=True, keeps=False),
    "old-attach": Way(_without_sdk, "attach", is_split=True, keeps=False),
}


@contextlib.contextmanager
def fixed_placement(outage: Outage) -> Iterator[None]:
    """Keep the replicas where the formation has put them, and found further groups by the same rule."""

    def place(layout: Layout, up: Collection[int], down: Any, leaders: Any, new_groups: Iterable[int], _: Any) -> Any:
        new = {group: set(nodes_of(group, outage.groups)).intersection(up) for group in new_groups}
        return {each.group: each.wanted_voters for each in layout.groups} | new

    with mock.patch("holdfast_shard.node.control.voter_plan.place_replicas", place):
        yield


def nodes_of(group: int, doomed: Collection[int]) -> tuple[int, ...]:
    return DOOMED_NODES if group in doomed else HEALTHY_NODES


class Bulkheads:
    def __init__(
        self, outage: Outage, watch: Watch, logs: Logs, nodes: list[NodeMachine], routers: list[RouterMachine], key: str
    ) -> None:
        self._outage = outage
        self._watch = watch
        self._world = watch.world
        self._logs = logs
        self._failing = [node for node in nodes if node.number in FAILING_NODES]
        self._routers = routers
        self._key = key
        self._began = 0.0
        self._healthy = self._names(lambda group: group not in outage.groups)
        self._doomed = self._names(lambda group: group in outage.groups)
        self._is_hit = outage.group in watch.placement.owners
        """Whether the tenant has names in a dead group. It has none in the meta group or in another pool."""
        self._machines: list[ClientMachine] = []
        self._held: dict[str, str] = {}
        """The way in which each holder holds its lock, by name."""
        self._unreachable: dict[str, str] = {}
        """The same for the locks that sessions hold in the dead group."""
        self._calls: dict[str, tuple[str, float]] = {}
        """The way and the start time of each call in progress, by name."""

    def check(self, operator_key: str) -> None:
        """Run the outage from its start to its repair."""
        world, ways = self._world, list(filter(self._applies, self._outage.ways or WAYS))
        self._began = world.now
        self._spawn("limiter", lambda *_: self._limit(operator_key))
        for way in ways:
            self._start(way, "holder", self._hold)
        if self._is_hit:
            for router in self._routers:
                self._spawn(f"casualty-of-{router.host}", partial(self._lose_locks, router))
            self._spawn("insistent", self._insist)
        elif self._outage.group != META_GROUP:
            self._spawn("accountant", self._read_usage)
        if self._outage.group != META_GROUP:
            for way in ways:
                if not WAYS[way].is_split:
                    self._start(way, "caller", self._call)
        self._run_until(FAIL_S, holds=False)
        self._fail()
        for router, at_s in zip(self._routers, MOVES_S, strict=True):
            self._run_until(at_s)
            (router.terminate if self._outage.is_graceful else router.kill)()
            self._restart(router)
        self._run_until(RELEASE_S - 0.5)
        self._run_until(RELEASE_S + FAIL_S + RELEASE_S_MAX, holds=False)
        for hold in self._logs.holds():
            if hold.lock.name in self._held:
                raise Violation(SERVED, f"{self._held[hold.lock.name]} has not released {hold.lock.name}")
        what = "meta group" if self._outage.group == META_GROUP else "lock group" if self._is_hit else "another pool"
        world.count(f"state: {what} down")
        self._repair()

    def _applies(self, way: str) -> bool:
        return self._is_hit or not WAYS[way].is_split

    # The outage.

    def _fail(self) -> None:
        self._world.note(f"group {self._outage.group} goes down")
        for node in self._failing:
            if self._outage.how == "cut":
                for other in {*HEALTHY_NODES, *DOOMED_NODES} - {node.number}:
                    self._world.network.cut(node.host, f"node{other}")
                    self._world.network.cut(f"node{other}", node.host)
            else:
                node.kill(power=self._outage.how == "power")

    def _restart(self, router: RouterMachine) -> None:
        self._world.at(self._world.now + RESTART_S, lambda: self._restart(router) if router.running else router.start())

    def _repair(self) -> None:
        for machine in self._machines:
            machine.kill()
        self._world.network.calm()
        for node in self._failing:
            if not node.running:
                node.start()

    def _run_until(self, at_s: float, *, holds: bool = True) -> None:
        world = self._world
        while world.now < self._began + at_s:
            world.run(min(world.now + LOOK_S, self._began + at_s))
            for name, way in self._held.items():
                if holds and self._watch.surely_held(name) is None:
                    raise Violation(KEPT, f"{way} does not hold {name} {self._when()}")
            for name, way in self._unreachable.items():
                if world.now > self._began + FAIL_S + TTL_S + 1.0 and self._watch.surely_held(name) is not None:
                    raise Violation("only a renewed lock is relied on", f"{way} relies on {name} {self._when()}")
            for name, (way, since) in self._calls.items():
                if world.now > since + CALL_S_MAX:
                    raise Violation(SERVED, f"{way} has been busy with {name} for {CALL_S_MAX:g} s {self._when()}")

    def _when(self) -> str:
        return f"{self._world.now - self._began - FAIL_S:.1f} s after group {self._outage.group} went down"

    # The programs.

    def _names(self, wanted: Callable[[int], bool]) -> Iterator[str]:
        names = (f"outage-{number}" for number in count())
        return (name for name in names if wanted(self._watch.group_of(name)))

    def _spawn(
        self,
        host: str,
        main: Callable[[ClientMachine, Process], Awaitable[None]],
        kind: type[ClientMachine] = ClientMachine,
    ) -> None:
        machine = kind(self._world, host, self._routers, self._key)
        self._machines.append(machine)
        process = machine.boot()
        self._watch.client_started(process)

        async def run() -> None:
            await main(machine, process)

        process.spawn(run(), "main")

    def _start(self, way: str, role: str, work: Callable[[str, Worker], Awaitable[None]]) -> None:
        async def main(machine: ClientMachine, process: Process) -> None:
            begin = WAYS[way].begin
            worker = await begin(Applier(machine, (), self._watch, begin, 0), process)
            await work(way, worker(f"{machine.host}.0"))

        self._spawn(f"{way}-{role}", main, WAYS[way].machine)

    def _step(self, way: str, name: str) -> Step:
        return Step(WAYS[way].step, name, ttl=TTL_S, wait=0.0, number=WAYS[way].number, names=(name,))

    async def _sleep_until(self, at_s: float) -> None:
        await asyncio.sleep(self._began + at_s - self._world.now)

    async def _hold(self, way: str, worker: Worker) -> None:
        step = replace(self._step(way, next(self._healthy)), hold=RELEASE_S)
        if WAYS[way].keeps:
            self._held[step.name] = way
        if WAYS[way].is_split:
            step = replace(step, names=(step.name, next(self._doomed)))
            self._unreachable[step.names[1]] = way
        with contextlib.suppress(*TROUBLE):  # The checks report what the error has caused.
            await worker.do(step, 0)

    async def _call(self, way: str, worker: Worker) -> None:
        await self._sleep_until(CALLS_S[0])
        for number in count():
            name = next(self._healthy)
            self._calls[name] = way, self._world.now
            try:
                await worker.do(self._step(way, name), number)
            except TROUBLE as error:
                self._watch.violate(SERVED, f"{way} got {error!r} for {name} {self._when()}")
            if not self._watch.top(name):
                self._watch.violate(SERVED, f"{way} was not granted {name} {self._when()}")
            del self._calls[name]
            if self._world.now > self._began + CALLS_S[1]:
                return
            await asyncio.sleep(0.5)

    async def _post(self, key: str, router: RouterMachine, what: str, fields: dict[str, object]) -> None:
        front = Http(key)
        front.answer(what, await ask(Call(), router.host, front.port, front.request(what, fields, "")))

    async def _limit(self, operator_key: str) -> None:
        change = {"type": "tenant.set", "tenant": "default", "quotas": {"in_flight": IN_FLIGHT}}
        await self._sleep_until(FAIL_S - 1.0)
        await self._post(operator_key, self._routers[0], "admin", change)

    async def _read_usage(self, machine: ClientMachine, process: Process) -> None:
        """Read the tenant's usage through every router, which needs no group of another pool."""
        await self._sleep_until(CALLS_S[0])
        for router in self._routers:
            self._calls["usage"] = "accountant", self._world.now
            try:
                await self._post(self._key, router, "admin", {"type": "usage.list"})
            except (Refused, NoAnswer) as error:
                self._watch.violate(SERVED, f"reading the usage failed with {error!r} {self._when()}")
            del self._calls["usage"]

    async def _lose_locks(self, router: RouterMachine, machine: ClientMachine, process: Process) -> None:
        machine.routers = [router]
        client = await forever_connect(machine, process)
        locks = [client.lock(name, ttl=2.0) for name in islice(self._doomed, CASUALTIES)]
        await asyncio.gather(*(lock.acquire() for lock in locks))
        for lock in locks:
            await lock.lost
        await asyncio.gather(*(lock.release() for lock in locks), return_exceptions=True)

    async def _insist(self, machine: ClientMachine, process: Process) -> None:
        """Keep requesting locks of the dead group through every router."""

        async def request(router: RouterMachine) -> None:
            with contextlib.suppress(Refused, NoAnswer):
                await self._post(self._key, router, "acquire", {"name": next(self._doomed), "ttl_ms": 1000})

        await self._sleep_until(FAIL_S)
        async with asyncio.TaskGroup() as group:
            while self._world.now < self._began + CALLS_S[1]:
                for router in self._routers:
                    group.create_task(request(router))
                await asyncio.sleep(0.1)
