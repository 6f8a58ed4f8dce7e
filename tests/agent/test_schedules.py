"""Random schedules of processes and agents that are stopped, killed and cut off: at most one process relies on a lock,
the service agrees, and in the end nothing is left behind."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from itertools import count
from random import Random
from typing import Any

import pytest
from msgspec.msgpack import decode

from holdfast_agent.core import SWEEP_MS, Agent
from holdfast_agent.key_client import Upstream
from holdfast_agent.saved import SavedKey, SavedProcess
from holdfast_common.protocol.agent import (
    Acquire,
    AgentMsg,
    Claim,
    ClaimedHold,
    LeaseQuery,
    Release,
    decode_claimed,
    decode_held,
    decode_lost,
)
from holdfast_common.protocol.frames import Options, encode
from holdfast_common.protocol.messages import Msg
from holdfast_common.protocol.names import slot_of
from tests.sdk.service import GROUPS, TENANT
from tests.sdk.world import Peer, World

NAMES = [f"name-{number}" for number in range(4)]
TTLS_MS = (300, 1_000, 20_000)
Grant = tuple[str, int]


class Machine:
    """A simulated machine with successive agents and the programs that use them."""

    def __init__(self, schedule: Schedule) -> None:
        self.schedule = schedule
        self.world = schedule.world
        self.is_stopped = False
        self.runs = 0
        self.programs = [Program(self) for _ in range(3)]
        self.start()

    def start(self) -> None:
        self.runs += 1
        self.agent = Agent(f"run {self.runs}")
        self.peer = self.world.peer(timeout_ms=2_000)
        self.upstream = Upstream(self.peer.core)
        self.sweep_ms = self.world.now_ms

    def kill(self) -> None:
        """Kill the agent. Its leases expire."""
        self.wake()
        self.peer.cut()
        self.world.peers.remove(self.peer)
        for program in self.programs:
            program.broken()
        self.start()

    def leave(self) -> None:
        """Shut the agent down gracefully."""
        self.wake()
        self.agent.shut_down([self.upstream])
        self.peer.core.release_all()
        self.world.settle()
        self.kill()

    def reload(self) -> None:
        """Reload the agent from its saved state."""
        processes = [*self.agent.processes.values()]
        self.wake()
        if not self.upstream.can_save or not all(process.can_save for process in processes):
            return
        key = decode(encode(self.upstream.save("", None)), type=SavedKey)
        saved = [decode(encode(process.save()), type=SavedProcess) for process in processes]
        self.peer.cut()
        self.world.peers.remove(self.peer)
        self.agent = Agent(self.agent.instance)
        self.peer = Peer(self.world, self.runs, 2_000)
        self.world.peers.append(self.peer)
        self.upstream = Upstream(self.peer.core)
        self.upstream.resume(key)
        for before, state in zip(processes, saved, strict=True):
            after = self.agent.process(before.key, self.upstream, end_is_seen=True)
            after.resume(state, [*before.outlets])
            for program in self.programs:
                if program.process is before:
                    program.process = after
        self.peer.connect()
        for process in self.agent.processes.values():
            process.on_upstream_ready()
        self.schedule.reloads += 1

    def stop(self) -> None:
        if not self.is_stopped:
            self.is_stopped = True
            self.world.peers.remove(self.peer)

    def wake(self) -> None:
        if self.is_stopped:
            self.is_stopped = False
            self.world.peers.append(self.peer)

    def look_at_time(self) -> None:
        if not self.is_stopped and self.world.now_ms >= self.sweep_ms + SWEEP_MS:
            self.sweep_ms = self.world.now_ms
            self.agent.sweep()


class Program:
    """A simulated process that follows docs/internals/agent-protocol.md."""

    numbers = count(1)

    def __init__(self, machine: Machine) -> None:
        self.machine = machine
        self.world = machine.world
        self.rng = machine.schedule.rng
        self.begin()

    def begin(self) -> None:
        self.key = next(self.numbers)
        self.process: Any = None
        self.instance = ""
        self.up: deque[tuple[int, int, bytes]] = deque()
        self.down: deque[tuple[int, int, bytes]] = deque()
        self.valid: dict[Grant, float] = {}
        """The time until which the program relies on each lock."""
        self.ttls: dict[Grant, int] = {}
        self.asked: dict[int, tuple[AgentMsg, Any, float]] = {}
        self.is_ending = False

    # The connection, seen from the agent.

    def send(self, kind: int, group: int, request: int, body: bytes) -> None:
        self.down.append((kind, request, body))

    def connect(self) -> None:
        self.process = self.machine.agent.process(self.key, self.machine.upstream, end_is_seen=True)
        self.process.connected(self)
        before, self.instance = self.instance, self.machine.agent.instance
        unanswered, self.asked = [*self.asked.values()], {}
        self.ask(AgentMsg.LISTEN)
        if before != self.instance:
            grants = [grant for grant, until_ms in self.valid.items() if until_ms > self.world.now_ms]
            if grants:
                self.ask(AgentMsg.CLAIM, Claim(before, [ClaimedHold(*grant, self.ttls[grant]) for grant in grants]))
            return
        for kind, what, _ in unanswered:
            if kind == AgentMsg.ACQUIRE:
                self.ask(AgentMsg.CANCEL, what.id)
            elif kind == AgentMsg.RELEASE:
                self.ask(kind, what)

    def broken(self) -> None:
        if self.process is not None:
            self.process.disconnected(self)
            self.process = None
            self.up.clear()
            self.down.clear()

    def end(self) -> None:
        """Exit the program. The agent first receives its remaining messages, and learns of the exit later."""
        self.valid.clear()
        self.is_ending = True

    def ended(self) -> None:
        if self.process is not None:
            self.process.on_exit()
        else:
            process = self.machine.agent.processes.get(self.key)
            if process is not None:
                process.on_exit()
        self.begin()

    # The program's actions.

    def ask(self, kind: AgentMsg, what: Any = None) -> None:
        number = next(self.numbers)
        self.asked[number] = (kind, what, self.world.now_ms)
        self.up.append((int(kind), number, b"" if what is None else encode(what)))

    def act(self) -> None:
        rng = self.rng
        if self.is_ending:
            return
        if self.process is None:
            self.connect()
        acquires = [what for kind, what, _ in self.asked.values() if kind == AgentMsg.ACQUIRE]
        chance = rng.random()
        if self.valid and chance < 0.5:
            grant = rng.choice([*self.valid])
            if chance < 0.3:
                self.release(grant)
            else:
                self.ask(AgentMsg.LOOK, LeaseQuery(*grant, renew=rng.random() < 0.3))
        elif acquires and chance < 0.6:
            self.give_up(rng.choice(acquires))
        elif len(acquires) + len(self.valid) < 4:
            options = Options(steal=True) if rng.random() < 0.1 else None
            wait_ms = rng.choice((0, 200, 3_000, 60_000))
            self.ask(AgentMsg.ACQUIRE, Acquire(next(self.numbers), *self.choose(), wait_ms, options=options))

    def choose(self) -> tuple[str, int]:
        """Choose a name and a TTL. Some names are contended, and others are reused by one program."""
        if self.rng.random() < 0.3:
            return self.rng.choice(NAMES), self.rng.choice(TTLS_MS)
        programs = self.machine.schedule.programs
        owner = programs.index(self if self.rng.random() < 0.95 else self.rng.choice(programs))
        used = {name for name, _ in self.valid}
        used |= {what.name for kind, what, _ in self.asked.values() if kind in (AgentMsg.ACQUIRE, AgentMsg.RELEASE)}
        name = next(name for name in (f"{owner}/{number}" for number in count()) if name not in used)
        return name, TTLS_MS[1 + owner % 2]

    def release(self, grant: Grant) -> None:
        del self.valid[grant]
        self.ask(AgentMsg.RELEASE, Release(*grant))

    def give_up(self, asked: Acquire) -> None:
        self.asked = {number: request for number, request in self.asked.items() if request[1] is not asked}
        self.ask(AgentMsg.CANCEL, asked.id)

    def hear(self) -> None:
        kind, number, body = self.down.popleft()
        if kind == AgentMsg.LOST:
            lost = decode_lost(body)
            if (lost.name, lost.token) in self.valid:
                self.release((lost.name, lost.token))
            return
        asked, what, sent_ms = self.asked.pop(number, (None, None, 0.0))
        if kind == AgentMsg.HELD and asked == AgentMsg.ACQUIRE:
            held = decode_held(body)
            self.valid[what.name, held.token] = sent_ms + held.remaining_ms
            self.ttls[what.name, held.token] = what.ttl_ms
            self.machine.schedule.grants += 1
        elif asked == AgentMsg.LOOK and (what.name, what.token) in self.valid:
            if kind == AgentMsg.HELD:
                self.valid[what.name, what.token] = sent_ms + decode_held(body).remaining_ms
            else:
                self.release((what.name, what.token))
        elif asked == AgentMsg.CLAIM:
            self.claimed(
                what, sent_ms, [] if kind == Msg.REFUSED else [each.remaining_ms for each in decode_claimed(body)]
            )

    def claimed(self, what: Claim, sent_ms: float, remaining_ms: list[int]) -> None:
        if not remaining_ms:
            # The service did not respond, so reclaim the locks that are still valid again.
            what.holds = [hold for hold in what.holds if self.valid.get((hold.name, hold.token), 0) > self.world.now_ms]
            if what.holds:
                self.ask(AgentMsg.CLAIM, what)
        for hold, left_ms in zip(what.holds, remaining_ms, strict=False):
            if (hold.name, hold.token) in self.valid:
                self.valid[hold.name, hold.token] = sent_ms + left_ms


class Schedule:
    def __init__(self, seed: int) -> None:
        self.rng = Random(seed)
        self.world = World(seed, drift=0.008 * self.rng.random())
        self.trouble = self.rng.choice((0.0, 0.01, 0.05))
        self.world.lose_event = lambda event: self.rng.random() < self.trouble
        self.grants = self.reloads = 0
        self.machines = [Machine(self) for _ in range(2)]
        self.programs = [program for machine in self.machines for program in machine.programs]

    def run(self, steps: int) -> None:
        for _ in range(steps):
            self.act()
            self.check()
        self.finish()

    def act(self) -> None:
        chance, program = self.rng.random(), self.rng.choice(self.programs)
        if chance < 0.2:
            program.act()
        elif chance < 0.8:
            self.deliver(program)
        elif chance < 0.97:
            self.world.step(self.rng.choice((1, 5, 20, 20, 100)))
            for machine in self.machines:
                machine.look_at_time()
        elif chance < 0.97 + self.trouble / 2:
            self.rng.choice(self.faults(program))()
        self.world.flush()

    def faults(self, program: Program) -> list[Callable[[], object]]:
        machine = program.machine
        peer = machine.peer
        return [
            program.broken, program.end, machine.kill, machine.leave, machine.stop, machine.wake, machine.wake,
            machine.reload, machine.reload, machine.reload,
            peer.cut if peer in self.world.peers else machine.wake, peer.connect, peer.connect,
            lambda: self.world.elect(self.rng.choice((1, 2))), lambda: self.world.step(self.rng.choice((500, 1_500))),
        ]  # fmt: skip

    def deliver(self, program: Program) -> None:
        machine = program.machine
        for _ in range(self.rng.choice((1, 3, 9))):
            if machine.peer.up and not machine.is_stopped and self.rng.random() < 0.5:
                self.world.deliver_up(machine.peer)
            elif machine.peer.down and not machine.is_stopped:
                self.world.deliver_down(machine.peer)
            elif program.up and program.process is not None and not machine.is_stopped:
                kind, number, body = program.up.popleft()
                program.process.message(program, kind, number, body)
            elif program.is_ending:
                if not machine.is_stopped:
                    program.ended()
            elif program.down:
                program.hear()
            self.world.flush()

    def check(self) -> None:
        now_ms = self.world.now_ms
        valid = [grant for program in self.programs for grant, until in program.valid.items() if until > now_ms]
        names = [name for name, _ in valid]
        assert len(names) == len(set(names)), f"two processes rely on one lock: {sorted(valid)}"
        for name, token in valid:
            group = GROUPS[slot_of(TENANT, name) % len(GROUPS)]
            assert self.world.held(group, name, token), f"the service does not hold {name} under {token}"

    def finish(self) -> None:
        """Stop injecting faults and exit all processes. Only the locks of killed agents may remain."""
        self.trouble = 0.0
        for machine in self.machines:
            machine.wake()
            machine.peer.connect()
        for program in self.programs:
            program.end()
            program.ended()
        self.world.pass_time(max(TTLS_MS) * 1.1, 100)
        counts = self.world.counts()
        assert (counts["held"], counts["waiters"]) == (0, 0), counts


SOAK = (pytest.mark.long, pytest.mark.soak, pytest.mark.timeout(3600))


@pytest.mark.parametrize(
    "seeds",
    [range(1), pytest.param(range(1, 24), marks=pytest.mark.long), pytest.param(range(24, 2_000), marks=SOAK)],
    ids=str,
)
def test_at_most_one_process_relies_on_a_lock(seeds: range) -> None:
    for seed in seeds:
        schedule = Schedule(seed)
        try:
            schedule.run(1_500)
        except AssertionError as error:
            raise AssertionError(f"seed {seed}: {error}") from error
        assert schedule.grants > 5
