"""Applications that consist of several programs, which hold their locks through the agent on their machine."""

from __future__ import annotations

import asyncio
import contextlib
import copy
from collections import deque
from dataclasses import replace
from functools import cached_property, partial
from inspect import isfunction
from itertools import count
from typing import TYPE_CHECKING, Any

import msgspec
from msgspec.msgpack import decode

import holdfast
from holdfast._client.info import lock_info
from holdfast._steps.base import StepTransport
from holdfast._transport.base import CLOSE_TIMEOUT_S
from holdfast._transport.url import Address
from holdfast.core.agent.hold import QUERY_TIMEOUT_MS
from holdfast.core.base_hold import RELEASING, BaseHold
from holdfast.core.client_number import UNUSED_MS
from holdfast.core.lease import GroupClient, _BackgroundOperation
from holdfast.errors import (
    AlreadyHeld,
    CapacityMismatch,
    LockLost,
    LockTimeout,
    QuotaExceeded,
    Unavailable,
)
from holdfast_agent.core import SWEEP_MS, Agent
from holdfast_agent.own_lock import OwnLock
from holdfast_agent.saved import SavedKey, SavedProcess
from holdfast_agent.upstream import TIMEOUT_S, KeyTransport
from holdfast_common.protocol.agent import (
    AgentMsg,
    decode_lock_view,
)
from holdfast_common.protocol.frames import EventKind, Kind, Mode, Options, Reason, decode_events, encode
from holdfast_common.protocol.limits import WAIT_MS_MAX
from holdfast_common.protocol.messages import Msg
from holdfast_common.protocol.security.lockid import LockID
from tests.simulation.agent_links import SimulatedLink, SimulatedSocket
from tests.simulation.checkpoints import AgentUser
from tests.simulation.hung_holders import outlast
from tests.simulation.processes import ROUTER_PORT, known_by_name
from tests.simulation.release_plans import AgentEvent, Ending, Reclaim
from tests.simulation.tenures import must_keep
from tests.simulation.watch import LATE_S, Terms
from tests.simulation.workload import POOL_CAPACITY, TROUBLE, Worker, judged_get

if TYPE_CHECKING:
    from collections.abc import Callable

    from tests.simulation import loop
    from tests.simulation.plan import Step
    from tests.simulation.watch import Ask
    from tests.simulation.workload import Applier

MORE_MS = (TIMEOUT_S + LATE_S) * 1000
"""The extra time that an acquire may take through an agent, which waits longer for the service than an SDK does."""
RECALLS_LOST = 0.1
STOP_S = 0.6
"""The unit of an agent's pauses. The longest pause is four units, which exceeds short leases and the recall timeout."""
LISTENING = 0.75
"""The share of programs that listen for losses."""
SUSPENDED_S = 5.0
"""The pause of an agent that is replaced. Its programs' requests time out meanwhile, and go to the new agent."""
SETTLE_S = 0.001
SETTLE_LOOKS = 200
BUSY_AHEAD_S = 0.04
"""How long before its deadline a program that overlooks a loss stops running its timer."""
RECOVERY_S = (0.5, 2.0)
"""The range of times from the end of an outage to the restart of an agent, in which it may reach the group again."""
STOPPED_RULE = "a stopped program loses its lock within twice the TTL"
BUSY_RULE = "an agent renews the locks of a busy program"


async def with_agent(application: Applier, process: loop.Process) -> Callable[[str], Worker]:
    machine = Machine(application, process)
    await machine.start()
    return lambda who: Program(machine, who)


class Machine:
    """A machine on which one agent process listens at a time."""

    def __init__(self, application: Applier, process: loop.Process) -> None:
        self.application = application
        self.process = process
        self.watch = application.watch
        self.sockets: dict[SimulatedSocket, None] = {}
        self._inbox: deque[Callable[[], None]] = deque()
        self.is_listening = False
        self.is_closing = False
        self._replaced: Machine | None = None
        """The state of an agent that still exists, although the current one has taken its socket."""
        self.stopped_programs: set[str] = set()
        """The programs that the kernel reports as stopped."""
        self.runs = 0
        self.delays = self.watch.world.stream(f"sockets of {process.name}")
        self.is_up = asyncio.Event()
        self.agent: Agent
        self.link: KeyTransport
        process.loop.call_later(SWEEP_MS / 1000, self._sweep)

    @cached_property
    def router_transport(self) -> StepTransport:
        """The programs' own connection to a router, for the requests that an agent cannot send."""
        return self.application.machine.new_transport(self.process, "programs")

    def _sweep(self) -> None:
        for machine in (self, self._replaced):
            if machine is not None and machine.is_up.is_set() and not machine.is_closing:
                machine.agent.sweep()
                machine._check_stops()
        self.process.loop.call_later(SWEEP_MS / 1000, self._sweep)

    def _check_stops(self) -> None:
        for process in [*self.agent.processes.values()]:
            if process.may_be_stopped:
                process.set_stopped(process.key in self.stopped_programs)
                for socket in process.abandoned_outlets():
                    if socket in self.sockets:
                        socket.reset()
                    process.disconnected(socket)

    def deliver(self, event: Callable[[], None]) -> None:
        """Let the agent handle a message or the end of a socket or program, in order and as soon as it runs."""
        self._inbox.append(event)
        self.process.loop.call_soon(self._handle_inbox)

    def _handle_inbox(self) -> None:
        while self._inbox and self.is_up.is_set():
            self._inbox.popleft()()

    def _go_on(self) -> None:
        self.is_up.set()
        self._handle_inbox()

    def _make_link(self) -> KeyTransport:
        self.runs += 1
        machine, process = self.application.machine, self.process
        address = Address(tuple((router.host, ROUTER_PORT) for router in machine.routers), tls=False)
        link = KeyTransport(
            address, machine.key, None, clock_ms=process.boottime_ms, wall=process.wall_ms,
            rng=self.watch.world.stream(f"agent {self.runs} of {process.name}"), lookup=known_by_name,
        )  # fmt: skip
        self._lose_recalls(link)
        if isfunction(type(link.core).flush):  # A compiled core cannot be patched, so it runs without this exemption.
            self._notice_new_numbers(link)
        return link

    def _notice_new_numbers(self, link: KeyTransport) -> None:
        """Notice when the agent replaces a number from an earlier connection. It has no reason to replace another."""
        core, start, flush = link.core, link.core.start, link.core.flush
        earlier: dict[GroupClient, int] = {}

        def note_and_start(*arguments: Any) -> None:
            earlier.update({group: group.writes.client for group in core.groups.values()})
            start(*arguments)

        def flush_and_compare() -> None:
            old = [group for group in earlier if group.writes.client == earlier[group] and group.writes.has_old_number]
            flush()
            for group in old:
                if group.writes.client != earlier[group]:
                    self._excuse_expired(link, group)

        core.start, core.flush = note_and_start, flush_and_compare

    def _excuse_expired(self, link: KeyTransport, group: GroupClient) -> None:
        """Exempt the expired locks that an agent leaves behind when it must take itself for a restored copy."""
        core = link.core
        for caller in group.writes.callers():
            if isinstance(caller, _BackgroundOperation) and caller._kind == Kind.RELEASE:
                self.watch.late_releases.add((caller._name, caller._token))
        expired = {
            (lock.name, lock.token)
            for process in self.agent.processes.values()
            for lock in process.held.values()
            if lock.is_lost and lock.loss_error().reason == Reason.EXPIRED and core.group_of(lock.name) is group
            if core.clock_jumped_at_ms > lock.last_heartbeat_ms or core.clock() >= lock.reported_until_ms + UNUSED_MS
        }
        for (name, _), ask in self.watch.asked.items():
            ask.runs_out |= ask.process is self.process and (name, ask.lock._hold.token) in expired

    def _lose_recalls(self, link: KeyTransport) -> None:
        """Drop some RECALL events while the connection stays open."""
        heard, chance = link._on_message, self.watch.world.stream(f"recalls {self.runs} of {self.process.name}")

        def message(connection: object, kind: int, group: int, request: int, body: bytes) -> None:
            recalls = kind == Msg.EVENTS and all(event.kind == EventKind.RECALL for event in decode_events(body))
            if recalls and chance.random() < RECALLS_LOST:
                self.watch.world.count("state: recall lost")
            else:
                heard(connection, kind, group, request, body)

        link._on_message = message  # not of its core, which may be compiled

    def _new_agent(self, instance: str) -> Agent:
        agent = Agent(instance)
        agent.attend_sender_for = lambda socket: socket.attend if self.is_up.is_set() and not self.is_closing else None
        return agent

    async def _ready(self) -> None:
        while not self.link.core.ready:
            try:
                await self.link.ready()
            except holdfast.HoldfastError:
                await asyncio.sleep(0.2)

    async def start(self) -> None:
        self.link = self._make_link()
        await self._ready()
        self.agent = self._new_agent(f"{self.process.name} {self.runs}")
        self.is_listening = True
        self._go_on()

    def _drop_link(self) -> None:
        """Drop the agent's connection to the router, as the exit of its process would."""
        link = self.link
        link.forked()
        if link._connection is not None:
            link._connection.abort()
        if link._task is not None:
            link._task.cancel()

    def _unfinished_callers(self) -> list[object]:
        """Return the callers of the agent's operations that are queued, in flight or waiting for a retry."""
        core = self.link.core
        sent = [caller for group in core.groups.values() for caller in group.writes.callers()]
        retries = [call.args[0] for _, _, call in core._timers if getattr(call, "func", None) == core._run_retry]
        paused = [(retry.func if isinstance(retry, partial) else retry).__self__ for retry in retries]
        return [*sent, *paused]

    def _excuse_errands(self) -> None:
        """Exempt the acquires that the agent was still cancelling, which it leaves behind like any client that dies."""
        names = {errand._name for errand in self._unfinished_callers() if isinstance(errand, _BackgroundOperation)}
        for (name, who), ask in self.watch.asked.items():
            if name in names and ask.process is self.process:
                ask.runs_out |= self.watch.left.pop((name, who), None) is not None or ask.open

    def _excuse_releases(self) -> None:
        """Exempt the holds that the agent was still releasing. Like its other holds, they last until they expire."""
        grants: set[tuple[str, int]] = set()
        for caller in self._unfinished_callers():
            if isinstance(caller, BaseHold) and caller.state is RELEASING:
                grants.add((caller.name, caller.token))
            elif isinstance(caller, _BackgroundOperation) and caller._kind == Kind.RELEASE:
                grants.add((caller._name, caller._token))
        for (name, _), ask in self.watch.asked.items():
            if ask.process is self.process and (name, ask.lock._hold.token) in grants:
                ask.runs_out = True

    def _excuse_requests(self) -> None:
        """Exempt the agent's holds and waiters, which no client can release before their leases expire."""
        for process in self.agent.processes.values():
            for lock in (*process.acquiring.values(), *process.held.values()):
                if isinstance(lock, OwnLock):
                    key = lock.name, lock.hold.options.metadata.decode()
                    self.watch.asked[key].runs_out = True
                    self.watch.left.pop(key, None)

    async def kill(self, down_s: float) -> None:
        if not self.is_up.is_set():
            return
        self.is_up.clear()
        self.is_listening = False
        self.watch.world.count("state: agent killed")
        self.application.machine.disturb(down_s)
        self._excuse_errands()
        self._excuse_releases()
        self._excuse_requests()
        self._drop_link()
        self._reset_sockets()
        await self._start_after(down_s)

    def _reset_sockets(self) -> None:
        self._inbox.clear()
        for socket in [*self.sockets]:
            socket.reset()

    async def _start_after(self, down_s: float) -> None:
        await asyncio.sleep(down_s)
        await self.start()
        self.application.machine.disturb()

    def _excuse_all(self) -> None:
        """Exempt all acquires so far, because the service cannot know that their agent no longer relies on them."""
        for key, ask in self.watch.asked.items():
            if ask.process is self.process:
                ask.runs_out = True
                self.watch.left.pop(key, None)

    async def restart(self, down_s: float) -> None:
        """Shut the agent down as SIGTERM does, and start the next one."""
        if self.is_up.is_set() and not self.is_closing:
            self.application.machine.disturb(CLOSE_TIMEOUT_S + down_s)
            await self._shut_down()
            await self._start_after(down_s)

    async def _shut_down(self) -> None:
        """Follow the steps of ``AgentServer.close``."""
        self.is_closing, self.is_listening = True, False
        for grants in [grants for each in self.agent.processes.values() for grants in each.stop_quiet_grants()]:
            ended = asyncio.Event()
            grants.end(ended.set)
            await ended.wait()
        self.agent.shut_down([self.link.upstream])
        for ask in self.watch.asked.values():
            ask.has_left_agent |= ask.process is self.process
        if await self._close_link():
            self.watch.world.count("state: agent shut down")
        else:
            self.watch.world.count("state: agent shut down without the service")
            self._excuse_all()
        self.is_up.clear()
        self.is_closing = False
        self._reset_sockets()

    async def _close_link(self) -> bool:
        """Close the agent's client. Return False if the service was disconnected, too slow or rejecting requests."""
        link, began_s = self.link, self.process.boottime_s()
        end_core, has_reached = link._end_core, []

        def note_end() -> None:
            is_in_time = self.process.boottime_s() < began_s + CLOSE_TIMEOUT_S - SETTLE_S
            has_reached.append(is_in_time and link.core.connected and not link.core.pending_retries)
            end_core()

        link._end_core = note_end
        await link.close()
        self.watch.world.note(f"the agent of {self.process.name} exits, has reached the service: {has_reached[0]}")
        return has_reached[0]

    async def replace(self) -> None:
        """Suspend the agent and start another. The old one then resumes, and serves its connections until it exits."""
        connection = self.link._connection
        if not self.is_up.is_set() or self.is_closing or self._replaced or not (connection and connection.transport):
            return
        self.watch.world.note(f"the agent of {self.process.name} is suspended and replaced")
        old = self._replaced = copy.copy(self)
        old.link.is_replaced = lambda: True  # A real agent checks its files before each message to a router.
        for socket in old.sockets:
            socket.stay_with(old)
        self.sockets, self._inbox, self.is_up, self.is_listening = {}, deque(), asyncio.Event(), False
        self._excuse_all()
        self.process.spawn(self._start_after(0.0), "next agent")
        await old.stop(SUSPENDED_S)
        await asyncio.sleep(STOP_S)
        old.is_up.clear()
        old._drop_link()
        old._reset_sockets()
        self._replaced = None

    def is_redelivered(self, release: bytes) -> bool:
        """Return whether a suspended agent has been sent the same RELEASE."""
        sockets = self._replaced.sockets if self._replaced is not None else ()
        return any(socket.has_unread(AgentMsg.RELEASE, release) for socket in sockets)

    async def stop(self, seconds: float) -> None:
        """Pause the agent's messages and timers while its programs keep running."""
        link, connection = self.link, self.link._connection
        if not self.is_up.is_set() or connection is None or connection.transport is None:
            return
        self.is_up.clear()
        self.watch.world.count("state: agent stopped")
        self.application.machine.disturb(seconds)
        transport = connection.transport
        transport.pause_reading()
        link.advance = lambda: None
        link.wake(0.0)  # in place of the timer that is set
        await asyncio.sleep(seconds)
        del link.advance
        # Programs are heard first, before it knows what it has missed.
        self._go_on()
        self.process.loop.call_soon(transport.resume_reading)
        self.process.loop.call_soon(link.advance)

    async def reload(self) -> None:
        if not self.is_up.is_set():
            return
        self.is_up.clear()  # nobody is heard
        for process in self.agent.processes.values():
            for grants in process.stop_quiet_grants():
                grants.end(lambda: None)  # This finishes before the first check below.
        for _ in range(SETTLE_LOOKS):
            await asyncio.sleep(SETTLE_S)
            processes = [*self.agent.processes.values()]
            if self.link.upstream.can_save and all(process.can_save for process in processes):
                break
        else:
            self._go_on()
            return
        key = encode(self.link.upstream.save("", None))
        saved = [encode(process.save()) for process in processes]
        self._drop_link()
        self.link = self._make_link()
        self.link.start()
        self.link.upstream.resume(decode(key, type=SavedKey))
        self.agent = self._new_agent(self.agent.instance)
        for before, state in zip(processes, saved, strict=True):
            after = self.agent.process(before.key, self.link.upstream, end_is_seen=True)
            after.resume(decode(state, type=SavedProcess), [*before.outlets])
        self._check_stops()
        await self._ready()
        for process in self.agent.processes.values():
            process.on_upstream_ready()
        self.watch.world.count("state: agent reloaded")
        self._go_on()


class Program:
    """A process that holds one lock at a time, using the SDK's lock objects and agent client."""

    def __init__(self, machine: Machine, who: str) -> None:
        self._machine = machine
        self._application = machine.application
        self._watch = machine.watch
        self._process = machine.process
        self._who = who
        self._what = ""
        self._lives = count(1)
        self._chance = self._watch.world.stream(f"program {who} of {machine.process.name}")
        self._start()

    def _start(self) -> None:
        self._link = SimulatedLink(self._machine, f"{self._who}.{next(self._lives)}")
        self._link.core.on_retry = self._retried
        self._listens = self._chance.random() < LISTENING
        self._asks: list[Ask] = []

    async def do(self, step: Step, number: int) -> None:
        self._what = f"{self._who}.{number}.{self._process.name}"
        self._watch.world.note(f"{self._what} {step.what} {step.name} by an agent")
        await getattr(self, step.what)(step)

    # Parts.

    def _ask(self, step: Step, mode: str = "exclusive", *, renews: bool = True, **more: Any) -> holdfast.Lock:
        wait_ms = WAIT_MS_MAX if step.wait is None else int(step.wait * 1000)
        options = Options(int(Mode[mode.upper()]), metadata=self._what.encode(), **more)
        lock = holdfast.Lock(self._link, step.name, int(step.ttl * 1000), wait_ms, options, None, renews)
        terms = Terms(mode, options.permits, options.capacity, wait_ms if wait_ms == WAIT_MS_MAX else wait_ms + MORE_MS)
        self._asks.append(self._watch.asks(self._process, lock, terms, self._what))
        return lock

    def _retried(self, reason: str, operations: int) -> None:
        """Give a retried acquire its own metadata, so that the checks can distinguish it from the first attempt."""
        first = self._asks[-1]
        lock, who = first.lock, f"{self._who}.again {len(self._asks)}.{self._what.removeprefix(self._who + '.')}"
        first.given_up = True
        if first.open:  # Otherwise the object is being reused, and its renewed grant must stay.
            self._failed(first)
        lock._hold.options = msgspec.structs.replace(lock._hold.options, metadata=who.encode())
        self._asks.append(self._watch.asks(self._process, lock, first.terms, who))
        self._watch.world.count("state: acquire repeated at the next agent")

    @staticmethod
    def _failed(ask: Ask) -> None:
        """Require that nothing is left of the acquire, unless an agent was killed while it had it."""
        if ask.runs_out:
            ask.gone()
        else:
            ask.taken_back()

    async def _acquire(self, lock: holdfast.Lock) -> holdfast.Lock:
        earlier = len(self._asks) - 1
        try:
            await lock.acquire()
        except (LockTimeout, Unavailable, asyncio.CancelledError) as error:
            self._failed(self._asks[-1])
            if getattr(error, "definite", False) and lock._hold.options.steal:
                for ask in self._asks[earlier:]:
                    self._watch.changed_nothing(ask.who)
            raise
        except (QuotaExceeded, AlreadyHeld, CapacityMismatch) as error:
            if self._asks[-1].was_cancelled_for(error):
                self._failed(self._asks[-1])
            else:
                self._asks[-1].rejected()
            raise
        except LockLost:
            self._asks[-1].gone()
            raise
        self._asks[-1].granted()
        self._watch.world.count("state: granted by an agent")
        if self._listens:
            self._link.core.watch_losses()
            self._asks[-1].expect_report(lock, after_pause_s=QUERY_TIMEOUT_MS / 1000)
            lock.on_lost(self._lost)
        return lock

    def _lost(self, reason: Reason) -> None:
        how = "told of a loss" if self._machine.is_up.is_set() else "was silent until the deadline"
        self._watch.world.count(f"state: an agent {how}")

    async def _stay(self, step: Step, lock: holdfast.Lock) -> None:
        with must_keep(self._application, self._asks[-1:], step):
            if step.checkpoints:
                user = AgentUser(self._watch, self._application.machine, self._asks[-1], self._machine.router_transport)
                await user.act(step.checkpoints)
            await asyncio.sleep(0 if self._application.hurry else step.hold)
        if step.flag:
            self._watch.call()
            lock.remaining()  # This may send a LOOK.

    async def _release(self, lock: holdfast.Lock) -> None:
        released, ask = self._watch.releases(lock.name, lock._hold.token), self._asks[-1]
        await lock.release()
        if ask.runs_out:  # The name stays closed until the lease of the former agent has ended.
            self._watch.world.count("state: claimed from the next agent")
        else:
            released()

    async def _hold(self, step: Step, mode: str = "exclusive", **more: Any) -> None:
        lock = await self._acquire(self._ask(step, mode, **more))
        await self._stay(step, lock)
        await self._release(lock)

    async def _read(self, name: str) -> None:
        for _ in range(3):
            if self._machine.link.upstream.is_cached_free(name):
                self._watch.world.count("state: known absent by an agent")
            await judged_get(self._watch, name, self._get(name))
            await asyncio.sleep(0 if self._application.hurry else 0.05)

    async def _get(self, name: str) -> holdfast.LockInfo:
        core = self._link.core
        answer = await core.request(AgentMsg.GET, encode(name), core.clock(), core.timeout_ms)
        if isinstance(answer, holdfast.HoldfastError):
            raise answer
        return lock_info(decode_lock_view(answer))

    # Steps.

    async def hold(self, step: Step) -> None:
        if step.number == 0:
            await self._read(step.name)
        await self._hold(step)

    async def hold_long(self, step: Step) -> None:
        """Release a lock around an ``AgentEvent``. With ``flag``, use the name before, so that it may be delegated."""
        machine, what = self._machine, self._what
        for turn in range(2 if step.flag else 0):
            self._what = f"{self._who}.turn {turn}.{what.removeprefix(self._who + '.')}"
            await self._hold(replace(step, hold=0.0))
        self._what = what
        lock = await self._acquire(self._ask(step))
        await self._stay(step, lock)
        down_s = 0.0 if self._application.hurry else self._chance.choice((0.0, STOP_S, SUSPENDED_S))
        if step.number == AgentEvent.RESTART_BEFORE:
            await machine.restart(down_s)
        elif step.number != AgentEvent.NONE:
            event = machine.replace() if step.number == AgentEvent.REPLACEMENT else machine.restart(down_s)
            self._process.spawn(event, "end of an agent")
            if step.number != AgentEvent.RESTART_AFTER:
                await asyncio.sleep(step.hold / 10)
        self._watch.long_leases.expect_free(self._asks[-1])
        await self._release(lock)

    async def lend(self, step: Step) -> None:
        """Acquire a lock that another client renews by its LockID."""
        await self._acquire(self._ask(step, renews=False))
        self._link.core.watch_losses()  # A real program's read of the LockID does this.
        await self._watch.long_leases.lend(self._asks[-1], step)
        if step.number == Ending.EXIT:
            # A kill prevents the hand-over if the agent's own deadline may not have passed, or a new agent lacks it.
            ask = self._asks[-1]
            ask.runs_out |= not step.flag or ask.has_left_agent
            self._exit(keeps_sockets=False)

    async def overlook(self, step: Step) -> None:
        """Ignore a lock during an outage that ends after ``hold``, and then reclaim it from a new agent.

        The lease has expired on the agent's clock, but not in the group. If the agent has handed the lock over, a
        release by another client gives it a second holder. With ``flag``, that client first ends the lock's
        delegation. The step needs a program and an agent of its own.
        """
        variation, leases, loop = Reclaim(step.number), self._watch.long_leases, self._process.loop
        restart_at = loop.time() + step.hold + self._chance.uniform(*RECOVERY_S)
        self._listens = False
        lock = await self._acquire(self._ask(step, renews=Reclaim.UNRENEWED not in variation))
        ask, hold, core = self._asks[-1], lock._hold, self._link.core
        lock_id = LockID(core.tenant, step.name, hold.token).text(core.signing_key)  # ``lock.id`` would expose it.
        deadlines_ms = [leases.deadline_ms(step.name, hold.token)]
        if step.flag:
            leases.recall(step.name)
            await asyncio.sleep(STOP_S / 2)
        if Reclaim.ADOPTED in variation:
            await self._reclaim_from_next_agent(step.name, kills=False)
            deadlines_ms.append(leases.deadline_ms(step.name, hold.token))
        ask.given_up, self._link.is_reading = True, False  # The checks must not read the loss for the program.
        restart_at = loop.time() if self._application.hurry else restart_at
        # The timer would learn of the loss, so the program becomes busy just before its deadline.
        while (left_s := min(restart_at - loop.time(), (hold.deadline_ms - core.clock()) / 1000)) > BUSY_AHEAD_S:
            await asyncio.sleep(left_s - BUSY_AHEAD_S / 2)
        self._link.is_timer_blocked = True
        await asyncio.sleep(restart_at - loop.time())
        has_expired = hold.deadline_ms <= core.clock()
        # An agent passes on only the locks that it holds as it shuts down. Otherwise a release waits for the lease.
        ask.runs_out |= has_expired or Reclaim.KILLED in variation
        await self._reclaim_from_next_agent(step.name, kills=Reclaim.KILLED in variation)
        deadlines_ms.append(leases.deadline_ms(step.name, hold.token))
        ask.given_up, self._link.is_reading = False, True
        if lock.held:
            if has_expired:
                self._watch.world.count("state: reclaimed after an overlooked loss")
            leases.take_over(ask, lock_id)
            await asyncio.sleep(STOP_S)
        if Reclaim.UNRENEWED in variation:
            leases.check_not_renewed(ask, deadlines_ms[0], max(deadlines_ms))
        await self._release(lock)

    async def _reclaim_from_next_agent(self, name: str, *, kills: bool) -> None:
        machine, down_s = self._machine, self._chance.choice((0.0, STOP_S / 2))
        await (machine.kill(down_s) if kills else machine.restart(down_s))
        self._link.is_timer_blocked = False
        self._link.wake()
        for _ in range(2):  # The first request fails on the old connection, and closes it without reading from it.
            with contextlib.suppress(*TROUBLE):
                await self._get(name)

    async def stall(self, step: Step) -> None:
        """Hold a lock while the program does nothing for twice the TTL. With ``flag`` it is stopped, otherwise busy.

        The step needs a program and an agent of its own.
        """
        self._listens = False
        lock = await self._acquire(self._ask(step))
        watch, token, since = self._watch, lock._hold.token, self._watch.world.now
        await self._link.stall(2 * step.ttl, is_stopped=step.flag)
        if max(self._process.paused_until, self._application.machine.disturbed_until) < since:
            (process,) = self._machine.agent.processes.values()
            held = process.held.get((step.name, token))
            if held is not None and step.flag and held.check_held():
                watch.violate(STOPPED_RULE, f"the agent still holds {step.name} for {self._what}")
            if held is not None and not step.flag and held.is_process_silent:
                watch.violate(BUSY_RULE, f"the agent has stopped renewing {step.name} for {self._what}")
            watch.world.count(f"state: program {'stopped' if step.flag else 'busy'} for two TTLs")
        await self._release(lock)

    async def hang(self, step: Step) -> None:
        lock = await self._acquire(self._ask(step)._with_max_duration(step.hold))
        if not await outlast(self._watch, lock, step):
            await self._release(lock)

    async def hold_again(self, step: Step) -> None:
        """Repeatedly acquire a name that other clients rarely want, so that the agent makes most of the grants
        locally."""
        owner = "all agents" if step.flag else self._process.name
        step = replace(step, name=f"{step.name} of {owner}", hold=step.hold / 4)
        what = self._what.removeprefix(self._who + ".")
        for turn in range(4 + step.number):
            # The checks tell acquires apart by their metadata, and would blame a failed one for an earlier one's hold.
            self._what = f"{self._who}.turn {turn}.{what}"
            await self._hold(step if turn == 3 else replace(step, checkpoints=()))  # By then it may be delegated.
        if step.number == 0:
            await self._read(step.name)

    async def hold_shared(self, step: Step) -> None:
        await self._hold(step, "shared")

    async def permits(self, step: Step) -> None:
        await self._hold(step, "permits", permits=1 + step.number % POOL_CAPACITY, capacity=POOL_CAPACITY)

    async def renew(self, step: Step) -> None:
        lock = await self._acquire(self._ask(step, renews=False))
        try:
            for _ in range(step.number):
                await asyncio.sleep(min(step.ttl * 0.3, 0.6))
                self._watch.call()
                await lock.renew()
        except holdfast.HoldfastError as error:
            self._watch.world.count(f"outcome: {type(error).__name__}")
        await self._release(lock)

    async def cancel(self, step: Step) -> None:
        """Cancel an acquire at any moment; its response may be on the way."""
        acquiring = asyncio.ensure_future(self._acquire(self._ask(replace(step, wait=None))))
        await asyncio.sleep(0)  # It has begun.
        await asyncio.wait([acquiring], timeout=step.hold)
        acquiring.cancel()
        await asyncio.wait([acquiring])
        if not acquiring.cancelled():
            await self._release(acquiring.result())

    async def steal(self, step: Step) -> None:
        await self._hold(step, steal=True, reason="drill")

    async def die(self, step: Step) -> None:
        """Exit while holding a lock. With ``flag``, a forked child keeps the program's sockets open."""
        await self._stay(step, await self._acquire(self._ask(step)))
        self._exit(keeps_sockets=step.flag)

    def _exit(self, *, keeps_sockets: bool) -> None:
        for ask in self._asks:
            ask.has_died = True
        self._link.die(keeps_sockets=keeps_sockets)
        if keeps_sockets:
            self._watch.world.count("state: a forked child outlived a program of an agent")
        self._watch.world.count("state: a program of an agent ended")
        self._start()

    async def kill_agent(self, step: Step) -> None:
        """Kill the agent while the program holds a lock. With ``flag``, the next agent starts late."""
        lock = await self._acquire(self._ask(step))
        await self._machine.kill(STOP_S * step.number if step.flag and not self._application.hurry else 0.0)
        await self._stay(step, lock)
        await self._release(lock)

    async def reload_agent(self, step: Step) -> None:
        """Reload the agent while the program holds a lock. With ``flag``, pause the agent first."""
        lock = await self._acquire(self._ask(step))
        if step.flag and not self._application.hurry:
            await self._machine.stop(STOP_S * (1 + step.number))
        await self._machine.reload()
        await self._stay(step, lock)
        await self._release(lock)
