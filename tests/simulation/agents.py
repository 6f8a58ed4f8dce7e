"""Applications of many programs that hold their locks through the agent of their machine."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from itertools import count
from typing import TYPE_CHECKING, Any

from msgspec.msgpack import decode

import holdfast
from holdfast.address import Address
from holdfast.agent.core import SWEEP_MS, Agent, Process
from holdfast.agent.saved import SavedKey, SavedProcess
from holdfast.agent.upstream import TIMEOUT_S, KeyLink
from holdfast.core.agent_refusals import error_of
from holdfast.core.lease import _Errand
from holdfast.errors import (
    AlreadyHeld,
    CapacityMismatch,
    LockLost,
    LockTimeout,
    QuotaExceeded,
    Unavailable,
)
from holdfast.info import lock_info
from holdfast.protocol.agent import (
    Acquire,
    AgentMsg,
    Claim,
    ClaimedHold,
    Look,
    Release,
    decode_claimed,
    decode_held,
    decode_lock_refusal,
    decode_lost,
    decode_seen,
)
from holdfast.protocol.frames import EventKind, Mode, Options, decode_events, encode
from holdfast.protocol.limits import WAIT_MS_MAX
from holdfast.protocol.lockid import LockID
from holdfast.protocol.messages import Msg
from tests.simulation.callers import Clocks, Grant, clocks
from tests.simulation.processes import ROUTER_PORT, known_by_name
from tests.simulation.watch import LATE_S, TENANT, Terms
from tests.simulation.workload import POOL_CAPACITY, Worker, judged_get

if TYPE_CHECKING:
    from collections.abc import Callable

    from tests.simulation import loop
    from tests.simulation.plan import Step
    from tests.simulation.watch import Ask
    from tests.simulation.workload import Applier

MORE_MS = (TIMEOUT_S + LATE_S) * 1000
"""How much longer than an SDK's an acquire may take: the agent is more patient with the service."""
RECALLS_LOST = 0.1
STOP_S = 0.6
"""An agent is stopped for up to four times as long: beyond short leases, and the time to answer a recall."""
SETTLE_S = 0.001
SETTLE_LOOKS = 200


class AgentGone(Exception):
    """It has ended before it answered."""


async def with_agent(application: Applier, process: loop.Process) -> Callable[[str], Worker]:
    machine = Machine(application, process)
    await machine.start()
    return lambda who: Program(machine, who)


class Machine:
    """An agent after the other."""

    def __init__(self, application: Applier, process: loop.Process) -> None:
        self.application = application
        self.process = process
        self.watch = application.watch
        self.programs: list[Program] = []
        self.runs = 0
        self.is_up = asyncio.Event()
        self.agent: Agent
        self.link: KeyLink
        process.loop.call_later(SWEEP_MS / 1000, self._sweep)

    def _sweep(self) -> None:
        if self.is_up.is_set():
            self.agent.sweep()
        self.process.loop.call_later(SWEEP_MS / 1000, self._sweep)

    def _make_link(self) -> KeyLink:
        self.runs += 1
        machine, process = self.application.machine, self.process
        address = Address(tuple((router.host, ROUTER_PORT) for router in machine.routers), tls=False)
        link = KeyLink(
            address, machine.key, None, clock_ms=process.boottime_ms, wall=process.wall_ms,
            rng=self.watch.world.stream(f"agent {self.runs} of {process.name}"), lookup=known_by_name,
        )  # fmt: skip
        self._lose_recalls(link)
        return link

    def _lose_recalls(self, link: KeyLink) -> None:
        """Some, though the connection lives."""
        heard, chance = link._message, self.watch.world.stream(f"recalls {self.runs} of {self.process.name}")

        def message(connection: object, kind: int, group: int, request: int, body: bytes) -> None:
            recalls = kind == Msg.EVENTS and all(event.kind == EventKind.RECALL for event in decode_events(body))
            if recalls and chance.random() < RECALLS_LOST:
                self.watch.world.count("state: recall lost")
            else:
                heard(connection, kind, group, request, body)

        link._message = message  # not of its core, which may be compiled

    async def _ready(self) -> None:
        while not self.link.core.ready:
            try:
                await self.link.ready()
            except holdfast.HoldfastError:
                await asyncio.sleep(0.2)

    async def start(self) -> None:
        self.link = self._make_link()
        await self._ready()
        self.agent = Agent(f"{self.process.name} {self.runs}")
        self.is_up.set()

    def _drop_link(self) -> None:
        """As the end of its process does."""
        link = self.link
        link.forked()
        if link._connection is not None:
            link._connection.abort()
        if link._task is not None:
            link._task.cancel()

    def _excuse_errands(self) -> None:
        """What the agent was still taking back is left behind, as by any client that dies."""
        core = self.link.core
        sent = [caller for group in core.groups.values() for caller in group.writes.callers()]
        paused = [call.args[0].__self__ for _, _, call in core._later if getattr(call, "func", None) == core._repeat]
        names = {errand._name for errand in (*sent, *paused) if isinstance(errand, _Errand)}
        for (name, who), ask in self.watch.asked.items():
            if name in names and ask.process is self.process and self.watch.left.pop((name, who), None) is not None:
                ask.runs_out = True

    async def kill(self) -> None:
        if not self.is_up.is_set():
            return
        self.is_up.clear()
        self.watch.world.count("state: agent killed")
        self._excuse_errands()
        self._drop_link()
        for program in self.programs:
            program.agent_died()
        await self.start()

    async def stop(self, seconds: float) -> None:
        """The agent alone: it hears nothing and its timers stand still, while its programs go on."""
        link, connection = self.link, self.link._connection
        if not self.is_up.is_set() or connection is None or connection.transport is None:
            return
        self.is_up.clear()
        self.watch.world.count("state: agent stopped")
        transport = connection.transport
        transport.pause_reading()
        link.advance = lambda: None
        link.wake(0.0)  # in place of the timer that is set
        await asyncio.sleep(seconds)
        del link.advance
        # Programs are heard first, before it knows what it has missed.
        self.is_up.set()
        self.process.loop.call_soon(transport.resume_reading)
        self.process.loop.call_soon(link.advance)

    async def reload(self) -> None:
        if not self.is_up.is_set():
            return
        self.is_up.clear()  # nobody is heard
        for _ in range(SETTLE_LOOKS):
            await asyncio.sleep(SETTLE_S)
            processes = [*self.agent.processes.values()]
            if self.link.upstream.is_settled and all(process.is_settled for process in processes):
                break
        else:
            self.is_up.set()
            return
        key = encode(self.link.upstream.save("", None))
        saved = [encode(process.save()) for process in processes]
        self._drop_link()
        self.link = self._make_link()
        self.link.start()
        self.link.upstream.resume(decode(key, type=SavedKey))
        self.agent = Agent(self.agent.instance)
        for before, state in zip(processes, saved, strict=True):
            after = self.agent.process(before.key, self.link.upstream, end_is_seen=True)
            after.resume(decode(state, type=SavedProcess), [*before.outlets])
            for program in self.programs:
                if program.process is before:
                    program.process = after
        await self._ready()
        for process in self.agent.processes.values():
            process.upstream_ready()
        self.watch.world.count("state: agent reloaded")
        self.is_up.set()


class Program:
    """One process with one lock at a time, by ``docs/agent-protocol.md``."""

    def __init__(self, machine: Machine, who: str) -> None:
        self._machine = machine
        self._application = machine.application
        self._watch = machine.watch
        self._clocks = machine.process
        self._who = who
        self._what = ""
        self._numbers = count(1)
        self._loop = machine.process.loop
        machine.programs.append(self)
        self._begin()

    def _begin(self) -> None:
        self._key = next(self._numbers)
        self.process: Process | None = None
        self._instance = ""
        self._answers: dict[int, asyncio.Future[bytes]] = {}
        self._valid: dict[tuple[str, int], tuple[Grant, int, Ask]] = {}
        """With their TTLs, by name and token."""
        self._claimed: set[tuple[str, int]] = set()

    async def do(self, step: Step, number: int) -> None:
        self._what = f"{self._who}.{number}.{self._clocks.name}"
        self._watch.world.note(f"{self._what} {step.what} {step.name} by an agent")
        try:
            await getattr(self, step.what)(step)
        except AgentGone:
            self._watch.world.count("outcome: agent gone")

    # The connection.

    def send(self, kind: int, group: int, request: int, body: bytes) -> None:
        """The agent's."""
        self._loop.call_soon(self._hear, kind, request, body)

    def _hear(self, kind: int, request: int, body: bytes) -> None:
        if kind == AgentMsg.LOST:
            lost = decode_lost(body)
            if (lost.name, lost.token) in self._valid:
                self._valid[lost.name, lost.token][0].lost = True
                self._watch.world.count("state: an agent told of a loss")
            return
        answer = self._answers.pop(request, None)
        if answer is None or answer.done():
            return
        if kind == Msg.REFUSED:
            answer.set_exception(error_of(decode_lock_refusal(body)))
        else:
            answer.set_result(body)

    def agent_died(self) -> None:
        """What it held for us can be given back by nobody before its leases end."""
        for _, _, ask in self._valid.values():
            ask.runs_out = True
        self.process = None
        answers, self._answers = self._answers, {}
        for answer in answers.values():
            if not answer.done():
                answer.set_exception(AgentGone())

    async def _ask(self, kind: AgentMsg, what: Any = None) -> tuple[bytes, Clocks]:
        """The answer, and when it was asked for."""
        if self.process is None:
            await self._connect()
        return await self._say(kind, what)

    async def _say(self, kind: AgentMsg, what: Any) -> tuple[bytes, Clocks]:
        sent = clocks(self._clocks)
        await self._machine.is_up.wait()
        if self.process is None:
            raise AgentGone
        number = next(self._numbers)
        answer = self._answers[number] = self._loop.create_future()
        self.process.message(self, int(kind), number, b"" if what is None else encode(what))
        body = await answer
        # The agent counts the wait by the lease clock. The wall clock only shows a stop of the machine, so what the
        # lease clock has gained on it meanwhile is no extra time.
        gained_ms = (self._clocks.boottime_ms() - sent[0]) * max(1 - 1 / self._clocks._rate, 0.0)
        return body, (sent[0], sent[1] - gained_ms)

    async def _connect(self) -> None:
        machine = self._machine
        await machine.is_up.wait()
        if self.process is not None:
            return
        before, self._instance = self._instance, machine.agent.instance
        self.process = machine.agent.process((self._who, self._key), machine.link.upstream, end_is_seen=True)
        self.process.connected(self)
        await self._say(AgentMsg.LISTEN, None)
        held = {key: (grant, ttl) for key, (grant, ttl, _) in self._valid.items() if grant.held}
        asks = {key: ask.who.encode() for key, (_, _, ask) in self._valid.items()}
        if before and held:
            self._claimed |= held.keys()  # whether that is answered or not
            claim = Claim(before, [ClaimedHold(*key, ttl, metadata=asks[key]) for key, (_, ttl) in held.items()])
            try:
                body, sent = await self._say(AgentMsg.CLAIM, claim)
            except holdfast.HoldfastError:
                return
            for (grant, _), told in zip(held.values(), decode_claimed(body), strict=True):
                if told.remaining_ms:
                    grant.lease.extend(sent, {"expires_in_ms": told.remaining_ms})
                    self._watch.world.count("state: claimed from the next agent")
                else:
                    grant.lost = True

    # Parts.

    async def _acquire(
        self, step: Step, mode: str = "exclusive", permits: int = 1, *, renews: bool = True, **more: Any
    ) -> Grant:
        wait_ms = WAIT_MS_MAX if step.wait is None else int(step.wait * 1000)
        grant = Grant(step.name, self._clocks)
        capacity = POOL_CAPACITY if mode == "permits" else 1
        allowed_ms = wait_ms if wait_ms == WAIT_MS_MAX else wait_ms + MORE_MS
        ask = self._watch.asks(self._clocks, grant, Terms(mode, permits, capacity, allowed_ms), self._what)
        modes = {"exclusive": Mode.EXCLUSIVE, "shared": Mode.SHARED, "permits": Mode.PERMITS}
        options = Options(int(modes[mode]), permits, capacity, self._what.encode(), **more)
        asked = Acquire(next(self._numbers), step.name, int(step.ttl * 1000), wait_ms, 0, options, renews)
        await self._answered(ask, grant, asked)
        return grant

    async def _answered(self, ask: Ask, grant: Grant, asked: Acquire) -> None:
        try:
            body, sent = await self._ask(AgentMsg.ACQUIRE, asked)
        except (LockTimeout, Unavailable) as error:
            ask.taken_back()
            if error.definite and asked.options is not None and asked.options.steal:
                self._watch.changed_nothing(self._what)
            raise
        except (QuotaExceeded, AlreadyHeld, CapacityMismatch):
            ask.rejected()
            raise
        except LockLost:
            ask.gone()
            raise
        except AgentGone:
            self._left_to_run_out(ask)
            raise
        held = decode_held(body)
        core = self._machine.link.core
        grant.token, grant.id = held.token, LockID(TENANT, grant.name, held.token).text(core.signing_key)
        grant.lease.extend(sent, {"expires_in_ms": held.remaining_ms})
        self._valid[grant.name, grant.token] = grant, asked.ttl_ms, ask
        ask.runs_out |= self.process is None  # the agent was killed just after it had answered
        ask.granted()
        self._watch.world.count("state: granted by an agent")

    @staticmethod
    def _left_to_run_out(ask: Ask) -> None:
        """The agent that is gone may have had it granted."""
        ask.gone()
        ask.runs_out = True

    async def _stay(self, step: Step, grant: Grant) -> None:
        await asyncio.sleep(0 if self._application.hurry else step.hold)
        if step.flag and grant.held:
            await self._look(grant)

    async def _look(self, grant: Grant, *, renew: bool = False) -> None:
        self._watch.call()
        try:
            body, sent = await self._ask(AgentMsg.LOOK, Look(grant.name, grant.token, renew))
        except (LockLost, holdfast.NotHeld):
            grant.lost = True
        except (AgentGone, holdfast.HoldfastError):
            pass
        else:
            grant.lease.extend(sent, {"expires_in_ms": decode_held(body).remaining_ms})

    async def _release(self, grant: Grant) -> None:
        key = (grant.name, grant.token)
        released = self._watch.releases(*key)
        grant.lost = True
        self._valid.pop(key, None)
        await self._ask(AgentMsg.RELEASE, Release(*key))
        if key not in self._claimed:
            released()  # else the name is closed until the lease of the former agent has ended

    async def _hold(self, step: Step, mode: str = "exclusive", permits: int = 1) -> None:
        grant = await self._acquire(step, mode, permits)
        await self._stay(step, grant)
        await self._release(grant)

    async def _read(self, name: str) -> None:
        for _ in range(3):
            if self._machine.link.upstream.knows_free(name):
                self._watch.world.count("state: known absent by an agent")
            await judged_get(self._watch, name, self._get(name))
            await asyncio.sleep(0 if self._application.hurry else 0.05)

    async def _get(self, name: str) -> holdfast.LockInfo:
        body, _ = await self._ask(AgentMsg.GET, name)
        return lock_info(decode_seen(body))

    # Steps.

    async def hold(self, step: Step) -> None:
        if step.number == 0:
            await self._read(step.name)
        await self._hold(step)

    async def hold_again(self, step: Step) -> None:
        """One after the other, of a name that others seldom want: most of them are granted by the agent itself."""
        owner = "all agents" if step.flag else self._machine.process.name
        step = replace(step, name=f"{step.name} of {owner}", hold=step.hold / 4)
        for _ in range(4 + step.number):
            await self._hold(step)
        if step.number == 0:
            await self._read(step.name)

    async def hold_shared(self, step: Step) -> None:
        await self._hold(step, "shared")

    async def permits(self, step: Step) -> None:
        await self._hold(step, "permits", 1 + step.number % POOL_CAPACITY)

    async def renew(self, step: Step) -> None:
        grant = await self._acquire(step, renews=False)
        for _ in range(step.number):
            await asyncio.sleep(min(step.ttl * 0.3, 0.6))
            await self._look(grant, renew=True)
        await self._release(grant)

    async def cancel(self, step: Step) -> None:
        """Given up at any moment; its answer may be on the way."""
        grant = Grant(step.name, self._clocks)
        ask = self._watch.asks(self._clocks, grant, Terms(), self._what)
        options = Options(metadata=self._what.encode())
        asked = Acquire(next(self._numbers), step.name, int(step.ttl * 1000), WAIT_MS_MAX, 0, options)
        instance = self._machine.agent.instance
        asking = asyncio.ensure_future(self._ask(AgentMsg.ACQUIRE, asked))
        await asyncio.wait([asking], timeout=step.hold)
        try:
            await self._ask(AgentMsg.CANCEL, asked.id)
            if self._machine.agent.instance != instance:
                raise AgentGone  # the next one knows nothing of it
        except AgentGone:
            self._left_to_run_out(ask)
            raise
        else:
            ask.taken_back()
        finally:
            asking.cancel()

    async def steal(self, step: Step) -> None:
        grant = await self._acquire(step, steal=True, reason="drill")
        await self._stay(step, grant)
        await self._release(grant)

    async def die(self, step: Step) -> None:
        """The program ends in the middle of its work. ``flag``: a child that it has forked keeps its socket open."""
        grant = await self._acquire(step)
        await self._stay(step, grant)
        for held, _, _ in self._valid.values():
            held.lost = True
        key = (self._who, self._key)
        self._begin()
        await self._machine.is_up.wait()
        process = self._machine.agent.processes.get(key)
        if process is not None:
            if step.flag:
                self._watch.world.count("state: a forked child outlived a program of an agent")
            else:
                process.disconnected(self)
            process.ended()
            self._watch.world.count("state: a program of an agent ended")

    async def kill_agent(self, step: Step) -> None:
        """While the program holds a lock."""
        grant = await self._acquire(step)
        await self._machine.kill()
        await self._look(grant)
        await self._stay(step, grant)
        await self._release(grant)

    async def reload_agent(self, step: Step) -> None:
        """``flag``: when it has been stopped for a while."""
        grant = await self._acquire(step)
        if step.flag and not self._application.hurry:
            await self._machine.stop(STOP_S * (1 + step.number))
            await self._look(grant)
        await self._machine.reload()
        await self._stay(step, grant)
        await self._release(grant)
