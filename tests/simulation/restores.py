"""A backup, the loss of every server, and a restore, while the holders of the old cluster keep running.

The old clients go on after the backup, so the new cluster knows nothing of their last locks, gates and jobs. A new
client then tries to take all of those as early as it can.

No name may have two holders, and that includes Redis keys that outlast the time for which the new cluster is closed.
Tokens must rise, no gate may pass an old token, and no job may start twice. Only one restored cluster may start, every
offer must be claimable, and the old clients must continue to work. Checkpoints are the backup's, with ``restored``.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Coroutine
from dataclasses import dataclass
from functools import partial
from math import inf
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from typing import Any, TypeVar
from unittest import mock

import holdfast
from holdfast.fencing import TokenTooOld
from holdfast_common.servers.formation import FormationFile
from holdfast_shard.backup.file import Backup, BackupWriter, Part
from holdfast_shard.backup.restore import Restore
from holdfast_shard.formation import Formation
from holdfast_shard.founding.drafts import RestoreDraft
from holdfast_shard.founding.record import Record
from holdfast_shard.machine import META_GROUP, MetaMachine
from tests.simulation.callers import clocks
from tests.simulation.checkpoint_log import NO_CHECKPOINT, Version
from tests.simulation.checkpoints import SdkUser
from tests.simulation.disk import SimDisk
from tests.simulation.failures import NoProgress, Violation
from tests.simulation.faults import Nemesis
from tests.simulation.inits import TOKEN, InitMachine, RecordSlot
from tests.simulation.key_callers import RELEASE, STRING, Key
from tests.simulation.lines import NoAnswer
from tests.simulation.logs import Logs
from tests.simulation.loop import WALL_S
from tests.simulation.plan import Fault, Plan
from tests.simulation.processes import (
    NODE_PORT,
    SECTOR_BYTES,
    ClientMachine,
    NodeMachine,
    RouterMachine,
    forever_connect,
)
from tests.simulation.redis_line import ErrorReply, RedisLine
from tests.simulation.watch import Terms, Watch
from tests.simulation.world import World
from tests.support.offline import write_restored

T = TypeVar("T")

TTL_S = 4.0
DAY_S = 86_400
PATIENCE_S = 40.0
AGAIN_S = 0.1
STARTS_BEFORE = 1000
"""The number from which the new servers' processes are counted, so that they draw other random numbers."""
INIT_STEPS_MAX = 500
PIECE_BYTES = 1500
"""A small size, so that most snapshots take several messages."""
TROUBLE = (holdfast.Unavailable, holdfast.OutcomeUnknown, holdfast.Throttled, holdfast.LockLost, ErrorReply, NoAnswer)
LONG_KEY, LASTING_KEY, LATE_KEY = "restore: long key", "restore: key without a TTL", "restore: late key"
KEY_TTLS_S = {LONG_KEY: 2 * TTL_S, LASTING_KEY: inf, LATE_KEY: TTL_S}
"""The backup has the first two keys, which outlast the time for which the new cluster is closed."""
OFFERS = ("restored/0", "restored/1", "restored/2")
FAULTS = ("kill_leader", "pause_leader", "power_all", "kill_router")
RESTORED = "a restore brings back the backup's checkpoint"


@dataclass(frozen=True, slots=True)
class Circumstances:
    restorer_ahead_s: float = 0.0
    """The error of the clock of the machine that restores."""
    nodes_ahead_s: float = 0.0
    """The error of the new nodes' clocks."""
    rerun_windows: bool = False
    fault: str = ""
    """The fault that hits the new cluster while it is closed."""
    loses_disk: bool = False
    """Whether a node of the new cluster is replaced before it has ever run, if its groups have other replicas."""
    has_keys: bool = False
    """Whether the programs also hold Redis keys."""
    by_init: bool = False
    """Whether the new cluster is founded by ``holdfast init --from``."""


def drawn_circumstances(world: World, plan: Plan) -> Circumstances:
    chance = world.stream("restore")
    return Circumstances(
        chance.choice((-55.0, 0.0, 55.0)),
        chance.choice((-DAY_S, 0.0)),
        chance.random() < 0.2,
        chance.choice(("", *FAULTS)),
        chance.random() < 0.3,
        any(client.redis for client in plan.clients),
        plan.restores_by_init,
    )


class _Program:
    """An application that retries each of its steps until the service responds."""

    def __init__(self, watch: Watch, host: str, routers: list[RouterMachine], key: str) -> None:
        self._watch = watch
        self.machine = ClientMachine(watch.world, host, routers, key)
        self.process = self.machine.boot()
        self._claims: list[object] = []
        watch.client_started(self.process)
        self.client: holdfast.Client = self.do(forever_connect(self.machine, self.process))

    def do(self, work: Coroutine[Any, Any, T]) -> T:
        world, results = self._watch.world, []

        async def main() -> None:
            results.append(await work)

        self.process.spawn(main(), work.__qualname__)
        if not world.run(world.now + PATIENCE_S, lambda: bool(results)):
            waiting = NoProgress("every call returns", f"{self.machine.host} is still in {work.__qualname__}")
            raise next(world.unretrieved(), waiting)
        return results[0]

    async def hold(self, name: str) -> holdfast.Lock:
        async def attempt() -> holdfast.Lock:
            lock = self.client.lock(name, ttl=TTL_S)
            ask = self._watch.asks(self.process, lock, Terms(), self.machine.host)
            await lock.acquire()
            ask.granted()
            return lock

        return await _until_answered(attempt)

    async def set_key(self, name: str, *, waits: bool = True) -> Key | None:
        """Acquire a Redis key. Without ``waits``, return None if the name is taken."""
        line = RedisLine(self.machine, self._watch.world.stream(f"redis of {self.machine.host} for {name}"))
        key, ttl_s = Key(name, self.machine.host, self.process), KEY_TTLS_S[name]
        ask = self._watch.asks(self.process, key, STRING, key.value)
        sent = clocks(self.process)
        command = partial(line.call, "SET", name, key.value, "NX", *(("PX", int(ttl_s * 1000)) if ttl_s < inf else ()))
        while True:
            await _until_answered(command)
            if token := await _until_answered(partial(line.call, "HOLDFAST.TOKEN", name, key.value)):
                break
            if not waits:
                return None
            await asyncio.sleep(AGAIN_S)
            sent = clocks(self.process)
        key.token = token
        key.rely(sent, ttl_s)
        ask.granted()
        return key

    async def release_key(self, key: Key) -> None:
        line = RedisLine(self.machine, self._watch.world.stream(f"redis of {self.machine.host}"))
        key.lost = True
        await _until_answered(partial(line.call, "EVAL", RELEASE, 1, key.name, key.value))

    async def passes(self, gate: str, token: int) -> bool:
        try:
            await _until_answered(partial(self.client.gate, gate, token))
        except TokenTooOld:
            return False
        return True

    async def runs(self, job: str) -> bool:
        """Return whether the daily job started. A job whose name ends in "retried" has ``retry``."""
        started = []

        async def attempt() -> None:
            retry = job.endswith("retried")
            async with self.client.once(job, every=DAY_S, timezone="UTC", retry=retry, ttl=TTL_S, wait=PATIENCE_S):
                started.append(job)

        try:
            await _until_answered(attempt)
        except holdfast.NotDue:
            return bool(started)
        return True

    async def claim(self) -> str:
        claim = await _until_answered(lambda: self.client.claim_any(prefix="restored/", ttl=TTL_S).acquire())
        self._claims.append(claim)
        return claim.name


async def _until_answered(attempt: Callable[[], Awaitable[T]]) -> T:
    while True:
        try:
            return await attempt()
        except TROUBLE:
            await asyncio.sleep(AGAIN_S)


class Disaster:
    def __init__(
        self, logs: Logs, nodes: list[NodeMachine], routers: list[RouterMachine], key: str, how: Circumstances
    ) -> None:
        world = self._world = nodes[0].world
        self.logs = logs
        """The checker of the old cluster's logs, and later of the restored cluster's."""
        self._nodes = nodes
        self._routers = routers
        self._key = key
        self._how = how
        assert nodes[0].node is not None
        self._watch = Watch(world, nodes[0].node.formation)
        """The clients' beliefs. No log is checked against them, because a restore does lose acknowledged grants."""
        self._old_watch = logs._watch
        """The old cluster's checks, which follow its checkpoints."""
        self._backed_up: dict[str, Version] = {}
        self._held: dict[str, holdfast.Lock] = {}
        self._passed: dict[str, int] = {}
        self._ran: list[str] = []

    def check(self, before_backup: Callable[[], None] = lambda: None) -> list[NodeMachine]:
        """Run the whole scenario, and return the nodes of the restored cluster."""
        world, program = self._world, partial(_Program, self._watch, routers=self._routers, key=self._key)
        cut_off, connected, newcomer = program("cut-off"), program("connected"), program("newcomer")
        for each in (cut_off, connected):
            each.do(self._work(each, "early"))
        cut_off.do(_until_answered(partial(cut_off.client.offer, *OFFERS)))
        cut_off.do(cut_off.claim())
        if self._how.has_keys:
            lasting = connected.do(connected.set_key(LASTING_KEY))
            cut_off.do(cut_off.set_key(LONG_KEY))
        before_backup()
        with TemporaryDirectory() as folder:
            self._back_up(Path(folder) / "backup")
            self._backed_up = self._old_watch.checkpoints.latest()
            cut_off.do(self._save(cut_off, f"restore: early of {cut_off.machine.host}"))
            for each in (cut_off, connected):
                each.do(self._work(each, "late"))
            if self._how.has_keys:
                cut_off.do(cut_off.set_key(LATE_KEY))
            for router in self._routers:
                world.network.cut(cut_off.machine.host, router.host)
                world.network.cut(router.host, cut_off.machine.host)
            for machine in (*self._nodes, *self._routers):
                machine.kill()
            logs = self.logs = self._restore(Path(folder) / "backup")
        newcomer.do(self._take_over(newcomer))
        if self._how.has_keys:
            connected.do(connected.release_key(lasting))
            newcomer.do(newcomer.set_key(LASTING_KEY))
            world.count("state: keys restored")
        world.network.calm()
        for each in (cut_off, connected):
            each.do(each.hold(f"restore: next of {each.machine.host}"))
        if not world.run(world.now + PATIENCE_S, lambda: self._is_settled(logs)):
            raise NoProgress("replicas catch up", f"after the restore: {logs.settled(self._nodes)}")
        logs.compare_rows(self._nodes)
        world.count("state: restored")
        if len(logs.pools.slots) > 1:
            world.count("state: pools restored")
        for each in (cut_off, connected, newcomer):
            each.machine.kill()
        return self._nodes

    async def _work(self, program: _Program, when: str) -> None:
        name = f"restore: {when} of {program.machine.host}"
        self._held[name] = await program.hold(name)
        self._passed[name] = self._held[name].token
        assert await program.passes(name, self._passed[name])
        await self._save(program, name)
        for job in (f"{name}, job", f"{name}, retried"):
            await program.runs(job)
            self._ran.append(job)

    async def _save(self, program: _Program, name: str) -> None:
        await SdkUser(self._old_watch, program.machine, self._held[name]).save()

    def _newest(self) -> dict[int, Any]:
        """Return the state machine of each group that has applied the most."""
        replicas = (pair for each in self._nodes if each.node is not None for pair in each.node.engine.machines.items())
        return dict(sorted(replicas, key=lambda pair: pair[1].applied_index))

    def _now_ms(self, ahead_s: float = 0.0) -> int:
        return int((WALL_S + self._world.now + ahead_s) * 1000)

    def _back_up(self, path: Path) -> None:
        # A machine writes one snapshot at a time.
        def is_exporting(machine: Any) -> bool:
            return hasattr(machine, "_lock_table") and machine._lock_table.snapshot_observer is not None

        self._world.run(self._world.now + PATIENCE_S, lambda: not any(map(is_exporting, self._newest().values())))
        with BackupWriter(path, "simulated") as writer:
            for group, machine in sorted(self._newest().items(), reverse=True):
                writer.add(Part(group, self._now_ms()), machine.export())
            writer.finish()

    def _restore(self, path: Path) -> Logs:
        """Start new servers at the addresses of the first ones, and return the checker of their logs."""
        world, how, chance = self._world, self._how, self._world.stream("restored cluster")
        addresses = [f"node{number}:{NODE_PORT}" for number in range(1, len(self._nodes) + 1)]
        replicas = 3 if len(addresses) >= 3 else 1
        with Backup(path) as backup, mock.patch("secrets.token_hex", lambda size: chance.randbytes(size).hex()):
            formation, logs = (self._init if how.by_init else self._write)(backup, addresses, replicas, chance)
        file = FormationFile(formation.cluster, formation.secret, formation.nodes, formation.groups)
        routers = [RouterMachine(world, number, file) for number in range(1, len(self._routers) + 1)]
        nemesis = Nemesis(world, self._nodes, routers, [])
        if how.loses_disk and replicas > 1 and not how.by_init:
            nemesis.replace_disks(self._nodes[:1])
        for machine in (*self._nodes, *routers):
            if not machine.running:
                machine.starts = STARTS_BEFORE
                machine.start()
        if how.fault:
            at = world.now + chance.uniform(0.5, TTL_S - 1)
            nemesis.schedule((Fault(at, how.fault, chance.randrange(6), chance.randrange(6), seconds=0.5),))
        return logs

    def _logs_of(self, restore: Restore) -> Logs:
        formation = restore.formation
        logs, meta = Logs(Watch(self._world, formation, self.logs.pools.home)), MetaMachine(formation.meta())
        meta.restore(restore.chunks(META_GROUP))
        logs.inherit(self.logs, meta)
        return logs

    def _write(self, backup: Backup, addresses: list[str], replicas: int, chance: Random) -> tuple[Formation, Logs]:
        """Prepare the new nodes as ``holdfast restore`` does."""
        world, how = self._world, self._how
        disks = {number: SimDisk(seed=number, sector_bytes=SECTOR_BYTES) for number in range(1, len(addresses) + 1)}
        restore = Restore(
            backup, addresses, replicas=replicas, closed_ms=int(TTL_S * 1000),
            rerun_windows=how.rerun_windows, now_ms=self._now_ms(how.restorer_ahead_s),
        )  # fmt: skip
        write_restored(restore, disks)
        logs = self._logs_of(restore)
        self._nodes = [NodeMachine.formed(world, number, restore.formation, logs.watch_node) for number in disks]
        for node in self._nodes:
            node.disk = disks[node.number]
            node.disk.crash(chance)
            node.set_wall(how.nodes_ahead_s)
        return restore.formation, logs

    def _init(self, backup: Backup, addresses: list[str], replicas: int, chance: Random) -> tuple[Formation, Logs]:
        """Start empty nodes, on which two operators run ``holdfast init --from``. Their first runs are killed."""
        world, how = self._world, self._how
        logs: dict[str, Logs] = {}
        started: set[str] = set()

        def on_start(node: NodeMachine) -> None:
            started.add(node.node.formation.cluster)
            if len(started) > 1:
                self._watch.violate("one cluster accepts the old keys", f"clusters {sorted(started)} have started")
            logs[node.node.formation.cluster].watch_node(node)

        def operator(number: int) -> InitMachine:
            slot = RecordSlot(lambda record: logs.update({record.cluster: self._logs_of(init.draft.restore)}))
            init = InitMachine(world, f"init{number}", addresses, slot)
            init.set_wall(how.restorer_ahead_s)
            return init

        def run(inits: list[InitMachine], *, is_killed: bool) -> None:
            for init in inits:
                draft = RestoreDraft(
                    backup, replicas, closed_ms=int(TTL_S * 1000), rerun_windows=how.rerun_windows, confirm=bool
                )
                init.start(draft, chance.randrange(INIT_STEPS_MAX) if is_killed else None)
            world.run(world.now + PATIENCE_S, lambda: not any(init.running for init in inits))

        self._nodes = [NodeMachine(world, address.partition(":")[0], on_start) for address in addresses]
        for node in self._nodes:
            node.starts = STARTS_BEFORE
            node.set_wall(how.nodes_ahead_s)
            node.join_with(addresses, TOKEN, waits=True)
            node.start()
        inits = [operator(1), operator(2)]
        with mock.patch("holdfast_shard.founding.requests.PIECE_BYTES", PIECE_BYTES):
            for _ in range(3):
                run(chance.sample(inits, chance.randint(1, 2)), is_killed=True)
            for init in inits:
                run([init], is_killed=False)
        records = [init.outcome for init in inits if isinstance(init.outcome, Record)]
        if len(records) != 1 or not all(node.node for node in self._nodes):
            raise Violation("one cluster accepts the old keys", f"the runs gave {[init.outcome for init in inits]}")
        world.count("state: restored by init")
        return records[0].formation, logs[records[0].cluster]

    def _is_settled(self, logs: Logs) -> bool:
        return all(each.running and each.node for each in self._nodes) and logs.settled(self._nodes) is None

    async def _take_over(self, program: _Program) -> None:
        violate = self._watch.violate
        keys = KEY_TTLS_S if self._how.has_keys else ()
        setting = asyncio.gather(*(program.set_key(name, waits=name != LASTING_KEY) for name in keys))
        locks = await asyncio.gather(*map(program.hold, self._held))
        await setting
        await self._check_checkpoints(program, locks)
        for lock, (gate, token) in zip(locks, self._passed.items(), strict=True):
            if await program.passes(gate, token - 1):
                violate("a gate passes no old token", f"{gate} passed {token - 1} after {token} and a restore")
            if not await program.passes(gate, lock.token):
                violate("a gate refuses only old tokens", f"{gate} refused {lock.token} of the restored cluster")
        for job in self._ran:
            is_forgotten = "late" in job and (self._how.rerun_windows or job.endswith("retried"))
            if await program.runs(job) != is_forgotten:
                rule = "a job that is due runs" if is_forgotten else "a window starts once"
                violate(rule, f"{job}, after a restore")
            if await program.runs(job):
                violate("a window starts once", f"{job}, twice after a restore")
        # A claim waits for ever if its offer was lost.
        claimed: set[str] = set()
        while claimed != set(OFFERS):
            claimed.add(await program.claim())

    async def _check_checkpoints(self, program: _Program, locks: list[holdfast.Lock]) -> None:
        """Check that each name has the backup's checkpoint, which is ``restored`` until the next save."""

        async def expect(name: str, version: Version, *, restored: bool) -> None:
            found = (await _until_answered(partial(program.client.get, name))).checkpoint
            if found != (holdfast.CheckpointInfo(*version, restored) if version.data else None):
                self._watch.violate(RESTORED, f"{name} has {found} instead of {version}")

        for name in self._old_watch.checkpoints.latest():
            await expect(name, self._backed_up.get(name, NO_CHECKPOINT), restored=True)
        lock = locks[0]
        if self._backed_up[lock.name].data:
            self._world.count("state: checkpoint restored")
            with contextlib.suppress(*TROUBLE):
                version = Version(self._backed_up[lock.name].data, lock.token)
                await lock.save_checkpoint(version.data)
                await expect(lock.name, version, restored=False)
