"""The simulated nodes, routers and clients, which can be started, stopped, killed and restarted."""

from __future__ import annotations

import asyncio
import random
import signal
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing
from typing import TYPE_CHECKING, Self

import holdfast
from holdfast._client.connecting import Connecting
from holdfast._transport.aio import AsyncTransport
from holdfast._transport.url import Address
from holdfast_common.protocol.security.join_tokens import JoinToken
from holdfast_common.protocol.text.addresses import split_address
from holdfast_common.servers.formation import FormationError, FormationFile
from holdfast_router.process import Router
from holdfast_shard.formation import FORMATION_FILE, Formation, fill_directory
from holdfast_shard.node.cluster.joining import JoinSettings, join
from holdfast_shard.node.cluster.waiting import WaitingNode
from holdfast_shard.node.environment import NodeEnvironment, Recorder
from holdfast_shard.node.memory_gauge import Memory
from holdfast_shard.node.process import Node
from holdfast_shard.raft import LogDamaged, Replica, ReplicaConfig
from holdfast_shard.raft.disk_errors import DiskError, JournalFailed
from holdfast_shard.raft.recovery import JournalDamaged
from holdfast_shard.raft.snapshots import SnapshotDamaged
from tests.simulation.disk import SimDisk
from tests.simulation.fibers import ProcessDied, SimThread
from tests.simulation.lines import HTTP_PORT, RESP_PORT
from tests.simulation.loop import Process
from tests.simulation.rpcs import serve_rpcs

if TYPE_CHECKING:
    from tests.simulation.world import World

DRIFT = 0.004
"""The maximum error of a clock's rate that the service permits (``docs/internals/locks.md``, Group clock)."""
NODE_PORT = 7000
ROUTER_PORT = 8420

SECTOR_BYTES = 512
"""The smallest unit that any disk writes atomically. At this size, most records span several sectors."""
TIMEOUT_S = 3.0
"""The clients' timeout. It is shorter than some outages, so that some outcomes stay unknown."""
DEFAULT_TIMEOUT_S = 5.0
"""The SDK's default timeout, which guarantee 8 assumes on slow disks. The holders of spaced plans then have it."""

DAMAGE = (JournalDamaged, SnapshotDamaged, LogDamaged, FormationError)
DISK_TROUBLE = (DiskError, JournalFailed)

CONFIG = ReplicaConfig(
    kept_tail_bytes=8 << 10, snapshot_log_bytes=24 << 10, segment_bytes=32 << 10, append_bytes=2 << 10,
    snapshot_chunk_bytes=1 << 10, snapshot_window_bytes=4 << 10, apply_bytes=4 << 10, log_memory_bytes=2 << 10,
)  # fmt: skip
"""Small limits, so that a run of a few seconds compacts and rereads logs, deletes segments and sends snapshots."""


def clock_of(chance: random.Random) -> tuple[float, float]:
    """Return a random (rate, offset in seconds) for a machine's clock."""
    return 1 + chance.choice((-DRIFT, 0.0, DRIFT, chance.uniform(-DRIFT, DRIFT))), chance.uniform(0, 1e6)


def first_address(host: str, machine: int) -> str:
    """Return the address that the node ``host`` first advertises, if it is on this shared machine or on none (0)."""
    return f"machine{machine}:{NODE_PORT + int(host.removeprefix('node'))}" if machine else f"{host}:{NODE_PORT}"


def _free_at_once(steps: Iterator[None]) -> None:
    """Take a discarded state apart sooner than a real node would, so that any later use of it fails a check."""
    for _ in steps:
        pass


class Machine:
    """A computer with a clock, on which one process runs at a time."""

    def __init__(self, world: World, host: str) -> None:
        self.world = world
        self.host = host
        self.chance = world.stream(f"machine {host}")
        self.rate, self.offset_s = clock_of(self.chance)
        self._wall_offset_s = 0.0
        self.process: Process | None = None
        self.starts = 0
        self._terminated: Process | None = None
        self.is_rolling = False
        """Whether a rolling restart is replacing the process."""
        self.disturbed_until = 0.0
        """The last time at which the wall clock jumped or the machine's agent was out of service."""

    @property
    def running(self) -> bool:
        return self.process is not None and self.process.alive

    @property
    def is_stopping(self) -> bool:
        return self._terminated is not None and self._terminated.alive

    @property
    def is_serving(self) -> bool:
        """Whether the process is neither dead, paused nor stopping."""
        return self.running and not self.is_stopping and self.process.paused_until <= self.world.now

    def boot(self) -> Process:
        assert not self.running
        self.world.network.boot(self.host)
        self.starts += 1
        name = f"{self.host}#{self.starts}"
        self.process = Process(self.world, name, self.host, rate=self.rate, offset_s=self.offset_s)
        self.process.wall_offset_s = self._wall_offset_s
        return self.process

    def set_wall(self, offset_s: float) -> None:
        """Set the error of the machine's wall clock."""
        self._wall_offset_s = offset_s
        self.disturb()
        if self.process is not None:
            self.process.wall_offset_s = offset_s

    def disturb(self, seconds: float = 0.0) -> None:
        self.disturbed_until = max(self.disturbed_until, self.world.now + seconds)

    def slew(self, rate: float) -> None:
        self.rate = rate
        if self.process is not None:
            self.process.slew(rate)

    def kill(self, *, power: bool = False) -> None:
        """Kill the process as SIGKILL would or, with ``power``, cut the machine's power."""
        if self.process is not None and self.process.alive:
            self.process.die()
            self.world.network.died(self.process, power=power)

    def terminate(self) -> None:
        """Send SIGTERM, which lets the process shut down gracefully."""
        process = self.process
        if process is not None and process.alive and signal.SIGTERM in process.loop.signals:
            self._terminated = process
            process.call(process.loop.signals[signal.SIGTERM])


class NodeMachine(Machine):
    """A node and its disk. ``on_start`` is called after a process has been constructed and before it listens."""

    sweep_period_s = 0.0
    """The interval between sweeps. Only ``test_sweeps`` sets it, because a real one is longer than any run."""

    def __init__(self, world: World, host: str, on_start: Callable[[NodeMachine], None]) -> None:
        """Create a machine with an empty disk."""
        super().__init__(world, host)
        self.number = 0
        """The node number, or 0 until the node has joined."""
        self.port = NODE_PORT
        """The port on which the next process listens."""
        self.disk = SimDisk(seed=self.chance.getrandbits(32), sector_bytes=SECTOR_BYTES)
        self.zone = ""
        self.machine = 0
        """The number of the machine that the node shares with others, or 0."""
        self._shared_address = ""
        self.is_old_copy = False
        """Whether the disk is an earlier copy of the node's own."""
        self._sync_s = self._slow_until = 0.0
        self._sync_times_vary = False
        self.node: Node | None = None
        self.failure: BaseException | None = None
        """The error with which the last process exited by itself."""
        self._on_start = on_start
        self._hints: list[str] = []
        self._token: JoinToken | None = None
        self._waits = False
        self.waiting: WaitingNode | None = None
        """The part of the process that runs while the disk has no formation."""
        self.new_recorder: Callable[[Callable[[], tuple[int, int]]], Recorder] | None = None
        """The source of the next process's recorder. By default, the node keeps no history."""
        self.memory: Callable[[], Memory] | None = None

    @classmethod
    def formed(cls, world: World, number: int, formation: Formation, on_start: Callable[[Self], None]) -> Self:
        """Return a machine with the data directory of one of the formation's nodes."""
        machine = cls(world, f"node{number}", on_start)
        machine.number = number
        fill_directory(machine.disk, formation, number)
        return machine

    def join_with(self, addresses: list[str], token: JoinToken | None, *, waits: bool = False) -> None:
        """Run every process with ``--join`` and this token. With ``waits``, it has ``--cluster`` too."""
        self._hints, self._token, self._waits = addresses, token, waits

    def share(self, machine: int) -> None:
        """Put the node on a shared machine, whose host it advertises. A ``machine`` of 0 changes nothing."""
        if machine:
            self.machine, self._shared_address = machine, first_address(self.host, machine)
            self.world.network.forwarded[split_address(self._shared_address)] = self.host, self.port

    @property
    def address(self) -> str:
        return self._shared_address or f"{self.host}:{self.port}"

    @property
    def replicas(self) -> dict[int, Replica]:
        """The replicas of the running process, by group."""
        return self.node.engine.host.replicas if self.running and self.node is not None else {}

    @property
    def sync_s(self) -> float:
        """The longest time that a sync takes now."""
        return self._sync_s if self.world.now < self._slow_until else 0.0

    def slow_down(self, sync_s: float, seconds: float, *, varies: bool = False) -> None:
        """Make each sync take ``sync_s``, or a random part of it, but no longer than until ``seconds`` have passed."""
        self._sync_s, self._slow_until, self._sync_times_vary = sync_s, self.world.now + seconds, varies

    def _wait_for_sync(self) -> None:
        fiber = self.world.fiber
        if fiber is None or not self.sync_s:
            return
        takes_s = self.sync_s * (self.chance.random() if self._sync_times_vary else 1.0)
        try:
            fiber.sleep(min(takes_s, self._slow_until - self.world.now))
        except ProcessDied:
            self.world.count("state: process ended during a sync")
            raise

    def _may_block(self) -> bool:
        """Return whether the disk is slow, or a thread that the process might wait for has yet to wake up."""
        return bool(self.sync_s) or any(fiber.process is self.process for fiber in self.world.fibers)

    async def is_ready(self) -> bool:
        return self.node is not None and not await self.node.why_unready()

    def start(self) -> None:
        self.failure = self.waiting = None
        if self._waits:
            self.node = None
        process = self.boot()
        process.may_block = self._may_block
        self.disk.on_sync = self._wait_for_sync
        process.spawn(self._main(process), "main")

    async def _main(self, process: Process) -> None:
        environment = NodeEnvironment(
            self.disk,
            process.clock_s,
            process.clock_s,
            process.wall_s,
            self.world.stream(f"engine of {process.name}"),
            on_discard=_free_at_once,
            new_thread=lambda: SimThread(process),
            new_recorder=self.new_recorder,
            sweep_period_s=self.sweep_period_s,
            memory=self.memory,
        )
        try:
            if self._hints:
                settings = JoinSettings(self._hints, lambda: self._token, self.address, self.zone)
                random_bytes = self.world.stream(f"identity of {process.name}").randbytes
                if self._waits and not self.disk.exists(FORMATION_FILE):
                    with closing(WaitingNode(self.disk, settings, None, random_bytes)) as self.waiting:
                        await self.waiting.listen(self.host, self.port)
                        await self.waiting.wait()
                else:
                    await join(self.disk, settings, None, random_bytes)
            listen, advertise = f"{self.host}:{self.port}", self._shared_address or None
            self.node = Node(environment, listen, advertise, config=CONFIG, seeds=self._hints, zone=self.zone)
            self.number = self.node.record.node
            self._on_start(self)
            await self.node.run()
            self.node.install_signal_handlers()
            await self.node.serve()
        except (*DAMAGE, *DISK_TROUBLE) as error:
            self.failure = error
            self.world.count(f"state: node stopped by {type(error).__name__}")
        self.world.note(f"{process.name} exits: {self.failure!r}")
        if process.alive:
            process.die()
            self.world.network.died(process, power=False)
            self.disk.kill()

    def kill(self, *, power: bool = False) -> None:
        if self.running:
            super().kill(power=power)
            if power:
                self.disk.crash(self.chance)
            else:
                self.disk.kill()


class RouterMachine(Machine):
    def __init__(self, world: World, number: int, formation: FormationFile, join: Sequence[str] = ()) -> None:
        super().__init__(world, f"router{number}")
        self._formation = formation
        self._join = join
        self.router: Router | None = None

    async def is_ready(self) -> bool:
        return self.router is not None and self.router.ready

    def start(self) -> None:
        process = self.boot()
        process.spawn(self._main(process), "main")

    async def _main(self, process: Process) -> None:
        router = Router(
            self._formation,
            random_bytes=self.world.stream(f"draws of {process.name}").randbytes,
            join=self._join,
            cpu=None,
        )
        self.router = router
        self._prepare(router)
        await router.listen(self.host, ROUTER_PORT, None)
        await router.listen_http(self.host, HTTP_PORT, None)
        await router.listen_resp(self.host, RESP_PORT, None)
        await serve_rpcs(router, self.host)
        router.install_signal_handlers()
        await router.serve()
        if process.alive:
            process.die()
            self.world.network.died(process, power=False)

    def _prepare(self, router: Router) -> None:
        """Alter a new router before it listens. Only a subclass does."""


class ClientMachine(Machine):
    """A machine that runs an application with the SDK."""

    def __init__(self, world: World, host: str, routers: list[RouterMachine], key: str) -> None:
        super().__init__(world, host)
        self.routers = routers
        self.key = key
        """The API key, or an empty string until the tenant has been created."""
        self.timeout_s = TIMEOUT_S
        self._link: AsyncTransport | None = None

    async def await_key(self) -> None:
        while not self.key:
            await asyncio.sleep(0.05)

    @property
    def address(self) -> Address:
        return Address(tuple((router.host, ROUTER_PORT) for router in self.routers), tls=False)

    def connect(self, process: Process, label: str = "sdk") -> Connecting:
        """Create a client. Clients that one process uses at the same time need different labels."""
        self._link = self.new_transport(process, label)
        return Connecting(self._link)

    def new_transport(self, process: Process, label: str) -> AsyncTransport:
        rng = self.world.stream(f"{label} of {process.name}")
        transport = AsyncTransport(
            self.address, self.key, self.timeout_s, None, clock_ms=process.boottime_ms, wall=process.wall_ms, rng=rng,
            lookup=known_by_name,
        )  # fmt: skip
        transport.releases_at_exit = False  # at the end of the real process, over the real network
        return transport

    def end(self) -> None:
        """Exit as a real program does: cancel the tasks, then let the SDK clean up over a new connection."""
        process, link = self.process, self._link
        if process is None or link is None or not process.alive:
            self.kill()
            return

        def end() -> None:
            for task in asyncio.all_tasks(process.loop):
                task.cancel()
            process.spawn(self._farewell(link), "farewell")

        process.call(end)

    async def _farewell(self, link: AsyncTransport) -> None:
        if not link.core.closing:  # else it had not connected yet, and its cancelled task closes it
            await link.reconnect_and_release(None)
            self.world.count("state: said goodbye")
        self.kill()


async def known_by_name(host: str, port: int) -> list[str]:
    return [host]


async def forever_connect(machine: ClientMachine, process: Process, label: str = "sdk") -> holdfast.Client:
    """Connect to the service, retrying until it is available."""
    await machine.await_key()
    while True:
        try:
            return await machine.connect(process, label)
        except holdfast.HoldfastError:
            await asyncio.sleep(0.2)
