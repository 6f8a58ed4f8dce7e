"""Back up a cluster under load, delete it and restore it. Then do the same from one surviving data directory.

A restore starts empty nodes and a router, and runs ``holdfast init --from``, which returns when the cluster serves.

The clients and the agent keep running throughout. The exit code is 1 unless tenants, keys, windows, gates and offers
survive, every new token is above every old one, and every old holder has stopped before its name is granted again.
Backup and restore together must take under a minute and, from a million marks on, no more memory than a node.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import uvloop

import holdfast
import holdfast.admin
from holdfast.cluster import LocalCluster, Shape
from holdfast.fencing import TokenTooOld
from holdfast.locust._http import HttpClient
from holdfast.locust._results import RequestFailed
from holdfast_common.protocol.security.join_tokens import new_join_token
from holdfast_shard.formation import FORMATION_FILE
from loadtests.harness.local_agent import local_agent
from loadtests.harness.mixed_load import (
    Clients,
    Load,
    connected,
    keep_alive,
    mixed_load,
    parse_with_load_options,
    released_worker,
)
from loadtests.harness.tables import numbers, show, table_of
from loadtests.scale.usage import memory_mib

SHAPE = Shape(nodes=3, groups=2, replicas=3)
GROUPS = range(1, SHAPE.groups + 1)
NAME = "restored"
MILLION = 1_000_000
SECONDS_MAX = 60.0
WAIT_S = 120.0
OFFERS_PER_CALL = 5000
SAMPLED = 1000
YEAR_S = 365 * 86_400
GATE_TOKEN = 1000
"""A token below those of any cluster. A restore's floor does not reject it, so only the stored gate can."""


@dataclass(frozen=True)
class Command:
    """A finished ``holdfast`` command."""

    output: dict[str, Any]
    began: float
    seconds: float
    cpu_s: float
    mib: float


def run_command(cluster: LocalCluster, *arguments: str | Path) -> Command:
    """Run a command with ``--yes --json``. Raise ``CalledProcessError`` if it fails."""
    command = [Path(sys.executable).with_name("holdfast"), *arguments, "--yes", "--json"]
    began = time.monotonic()
    with subprocess.Popen(command, env={**os.environ, **cluster.environment}, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        output = process.stdout.read()
        _, status, usage = os.wait4(process.pid, 0)
    if status:
        raise subprocess.CalledProcessError(os.waitstatus_to_exitcode(status), command)
    cpu_s = usage.ru_utime + usage.ru_stime
    return Command(json.loads(output), began, time.monotonic() - began, cpu_s, usage.ru_maxrss / 1024)


async def has_run(client: holdfast.Client, job: str) -> bool:
    """Run a yearly job, and return whether it had already run."""
    try:
        async with client.once(job, every=YEAR_S, timezone="UTC"):
            return False
    except holdfast.NotDue:
        return True


async def fill(cluster: LocalCluster, marks: int) -> str:
    """Create a tenant with a second key, a window, a gate and ``marks`` offers. Return that key."""
    async with holdfast.admin.connect(cluster.url, cluster.operator_key) as admin:
        await admin.create_tenant("shop", plan="unlimited")
        key = (await admin.create_key("shop", name="worker")).api_key
    async with holdfast.connect(cluster.url, key) as client:
        await has_run(client, "report")
        await client.gate("ledger", GATE_TOKEN)
        await client.offer("started/1")
        for start in range(0, marks, OFFERS_PER_CALL):
            await client.offer(*(f"orders/{at}" for at in range(start, min(start + OFFERS_PER_CALL, marks))))
    return key


async def missing_from(client: holdfast.Client, marks: int) -> list[str]:
    """Return a description of everything that :func:`fill` has stored and that the cluster does not have."""
    problems = []
    if not await has_run(client, "report"):
        problems.append("the window is lost")
    if await has_run(client, f"report/{time.time_ns()}"):
        problems.append("an unused window counts as used")
    with suppress(TokenTooOld):
        await client.gate("ledger", GATE_TOKEN - 1)
        problems.append("the gate is lost")
    if await client.offer(*(f"orders/{at}" for at in range(0, marks, max(marks // SAMPLED, 1)))):
        problems.append("offers are lost")
    if claim := await client.try_any(prefix="started/"):
        await claim.release()
    else:
        problems.append("the offer that was being worked on cannot be claimed")
    return problems


@dataclass
class Holder:
    """A client that holds a lock when the cluster is deleted."""

    name: str
    old_token: int
    result: asyncio.Task[tuple[float, int]]
    """The time until which the client relied on its lock, and the token of its first grant after the restore."""


@asynccontextmanager
async def sdk_holder(name: str, ttl_s: float, environment: dict[str, str]) -> AsyncIterator[Holder]:
    script = Path(__file__).parent / "harness" / "surviving_holder.py"
    process = await asyncio.create_subprocess_exec(
        sys.executable, script, name, str(ttl_s), env={**os.environ, **environment}, stdout=subprocess.PIPE
    )

    async def line() -> bytes:
        assert process.stdout is not None
        return await process.stdout.readline()

    async def result() -> tuple[float, int]:
        stopped, token = float(await line()), int(await line())
        await process.wait()
        return stopped, token

    try:
        yield Holder(name, int(await asyncio.wait_for(line(), WAIT_S)), asyncio.create_task(result()))
    finally:
        with suppress(ProcessLookupError):
            process.kill()
        await process.wait()


async def session_holder(client: HttpClient, name: str, ttl_s: float) -> Holder:
    """Hold a lock in an HTTP session, and rely on it for a whole TTL after the last keepalive, as if cut off."""
    renewed = time.monotonic()
    session = (await client.post("/v1/sessions", {"ttl_ms": round(1000 * ttl_s)}))["session"]
    grant = await client.acquire(name, session=session)

    async def result() -> tuple[float, int]:
        nonlocal renewed
        with suppress(OSError, RequestFailed):
            while True:
                sent = time.monotonic()
                await keep_alive(client, session)
                renewed = sent
                await asyncio.sleep(0.1)
        while True:
            with suppress(OSError, RequestFailed):
                again = await client.acquire(f"{name}/again")
                await client.release(again.name, again.token, again.lock_id)
                return renewed + ttl_s, again.token
            await asyncio.sleep(0.1)

    return Holder(name, grant.token, asyncio.create_task(result()))


async def first_grant(client: holdfast.Client, name: str) -> tuple[float, int]:
    """Wait for a lock, and return the time and the token of the grant."""
    while True:
        with suppress(holdfast.Unavailable):
            async with client.lock(name, wait=WAIT_S) as lock:
                return time.monotonic(), lock.token


class Drill:
    def __init__(self, cluster: LocalCluster, agent_url: str, options: argparse.Namespace, safe: Path) -> None:
        self._cluster = cluster
        self._agent_url = agent_url
        self._options = options
        self._safe = safe
        """A directory for the files that survive."""
        self._file = safe / "cluster.backup"
        self._settings = safe / "holdfast.toml"
        self._key = ""
        self._highest_token = 0
        self.problems: list[str] = []
        self.commands = table_of("Backup and restore", ["command"])
        numbers(self.commands, ["marks", "file, MiB", "seconds", "CPU, s", "peak, MiB", "smallest node, MiB"])
        self.cycles = table_of("Lock cycles around a backup and a restore", ["phase"])
        numbers(self.cycles, ["cycles", "p50, ms", "p99, ms", "slowest, ms"])
        self.starts = table_of("Seconds after the start of a restored cluster", ["restored from"])
        numbers(self.starts, ["all groups have leaders", "the last old holder has stopped", "names are open"])

    async def run(self) -> None:
        self._key = await fill(self._cluster, self._options.marks)
        self._use_shared_settings()
        async with connected(self._cluster, self._agent_url) as clients:
            await self._lose_and_restore(clients, online=True)
            await self._lose_and_restore(clients, online=False)
            await self._under_load(clients, "after the second restore", back_up=False)

    async def _lose_and_restore(self, clients: Clients, *, online: bool) -> None:
        cluster = self._cluster
        async with AsyncExitStack() as stack:
            worker = await stack.enter_async_context(holdfast.connect(cluster.url, self._key))
            await worker.claim_any(prefix="started/", ttl=self._options.ttl, wait=WAIT_S).acquire()
            backup = await self._under_load(clients, "usual" if online else "after the first restore", back_up=online)
            holders = await self._start_holders(stack, clients.http)
            node_mib = min(mib for name, mib in memory_mib(cluster).items() if name.startswith("node"))
            survivor = self._destroy()
            if backup is None:
                backup = await asyncio.to_thread(run_command, cluster, "backup", self._file, "--data", survivor)
            shutil.rmtree(survivor)
            restore, started = await asyncio.to_thread(self._restore)
            name = "backup" if online else "backup --data"
            self._judge_commands(name, backup, restore, node_mib)
            async with asyncio.timeout(WAIT_S + self._options.ttl):
                await self._judge_holders(name, holders, started, restore.output["token_floor"])
            self.problems += await missing_from(worker, self._options.marks)

    async def _under_load(self, clients: Clients, phase: str, *, back_up: bool) -> Command | None:
        """Run the load for a while. With ``back_up``, then take a backup under that load and return its command."""
        cluster, backup = self._cluster, None
        with ExitStack() as workers:
            for path in self._options.sdk:
                await asyncio.to_thread(workers.enter_context, released_worker(cluster, path))
            async with mixed_load(cluster, clients, self._options.rate) as load:
                began = time.monotonic()
                await asyncio.sleep(self._options.seconds)
                ended = time.monotonic()
                if back_up:
                    backup = await asyncio.to_thread(run_command, cluster, "backup", self._file)
        self._add_cycles(phase, load, began, ended)
        if backup is not None:
            self._add_cycles("during the backup", load, backup.began, backup.began + backup.seconds)
        self.problems += load.problems
        if min(load.tokens) <= self._highest_token:
            self.problems.append(f"{phase}: token {min(load.tokens)} is not above those of the deleted cluster")
        self._highest_token = max(load.tokens)
        return backup

    def _add_cycles(self, phase: str, load: Load, start: float, end: float) -> None:
        times = load.times_ms(start, end, GROUPS) or [0.0]
        values = statistics.median(times), times[int(0.99 * len(times))], times[-1]
        self.cycles.add_row(phase, f"{len(times):,}", *(f"{value:.1f}" for value in values))

    async def _start_holders(self, stack: AsyncExitStack, http: HttpClient) -> list[Holder]:
        ways = {"sdk": {}, "agent": {"HOLDFAST_URL": self._agent_url}}
        ways |= {f"released-{at}": {"PYTHONPATH": path} for at, path in enumerate(self._options.sdk, start=1)}
        holders = []
        for way, variables in ways.items():
            holder = sdk_holder(f"holder/{way}", self._options.ttl, self._cluster.environment | variables)
            holders.append(await stack.enter_async_context(holder))
        return [*holders, await session_holder(http, "holder/http", self._options.ttl)]

    def _destroy(self) -> Path:
        """Kill all servers and delete their data directories, except for one, whose path is returned."""
        cluster = self._cluster
        for process in (*cluster.nodes.values(), cluster.router):
            process.kill()
        survivor = (cluster.directory / f"node-{SHAPE.nodes}").rename(self._safe / "survivor")
        for directory in cluster.directory.glob("node-*"):
            shutil.rmtree(directory)
        return survivor

    def _use_shared_settings(self) -> None:
        """Make the servers use one settings file from their next start on, so that empty nodes wait for ``init``."""
        cluster, config = self._cluster, ["--config", str(self._settings)]
        addresses = cluster.node_addresses(SHAPE.nodes)
        (self._safe / "token").write_text(new_join_token(NAME).text)
        self._settings.write_text(f'cluster = "{NAME}"\njoin = "{",".join(addresses)}"\njoin-token-file = "token"\n')
        for node, address in zip(cluster.nodes.values(), addresses, strict=True):
            node.arguments += [*config, "--listen", address]
        at = cluster.router.arguments.index("--formation")
        cluster.router.arguments[at : at + 2] = config

    def _restore(self) -> tuple[Command, float]:
        """Restore the backup on empty nodes. Return the command, and the time at which the first node was founded."""
        cluster, record = self._cluster, self._safe / "restored.json"
        for process in (*cluster.nodes.values(), cluster.router):
            process.start()
        for node in cluster.nodes.values():
            node.await_listening(time.monotonic() + WAIT_S)
        # Without --rerun-windows, every window would count as used, whether or not the backup has it.
        closed = ("--closed-for", f"{self._options.ttl}s", "--rerun-windows")
        init = run_command(cluster, "init", "--config", self._settings, "--from", self._file, "--out", record, *closed)
        cluster.ready(WAIT_S, all_nodes=True)
        self._file.unlink()
        record.unlink()
        # A node starts its groups after it has written this file, so the transfer does not count as closed time.
        founded = min(path.stat().st_ctime for path in cluster.directory.glob(f"node-*/{FORMATION_FILE}"))
        return init, time.monotonic() - (time.time() - founded)

    def _judge_commands(self, name: str, backup: Command, restore: Command, node_mib: float) -> None:
        marks, seconds = backup.output["marks"], backup.seconds + restore.seconds
        for text, command in ((name, backup), ("init --from", restore)):
            figures = backup.output["bytes"] / 2**20, command.seconds, command.cpu_s, command.mib, node_mib
            self.commands.add_row(text, f"{marks:,}", *(f"{each:.1f}" for each in figures))
            if marks >= MILLION and command.mib > node_mib:
                self.problems.append(f"{text} used more memory than a node")
        if marks < self._options.marks:
            self.problems.append(f"{name} has only {marks} marks")
        if seconds >= SECONDS_MAX:
            self.problems.append(f"{name} and restore took {seconds:.0f} s")

    async def _judge_holders(self, name: str, holders: list[Holder], started: float, floor: int) -> None:
        """Acquire the names of the old holders as early as possible, and compare the times and the tokens."""
        ready = time.monotonic()
        async with holdfast.connect(self._cluster.url, self._cluster.api_key) as client:
            grants = await asyncio.gather(*(first_grant(client, holder.name) for holder in holders))
        results = await asyncio.gather(*(holder.result for holder in holders))
        opened, stopped = min(at for at, _ in grants), max(at for at, _ in results)
        self.starts.add_row(name, *(f"{at - started:.1f}" for at in (ready, stopped, opened)))
        if opened <= stopped:
            self.problems.append("a name was granted before all old holders had stopped")
        if opened < started + self._options.ttl:
            self.problems.append("a name was granted before the end of --closed-for")
        old = max(self._highest_token, *(holder.old_token for holder in holders))
        new = min(token for _, token in (*grants, *results))
        if not old < floor < new:
            self.problems.append(f"the floor {floor} must be between the old token {old} and the new token {new}")
        self._highest_token = max(old, floor)


def main(arguments: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="python -m loadtests.restore", description=__doc__)
    parser.add_argument("--marks", type=int, default=MILLION, help="number of offers (default: a million)")
    parser.add_argument("--ttl", type=float, default=10.0, help="old holders' TTL and --closed-for (default: 10)")
    parser.add_argument("--seconds", type=float, default=10.0, help="length of each phase of load (default: 10)")
    options = parse_with_load_options(parser, arguments)
    for name in ("marks", "ttl", "seconds"):
        if not getattr(options, name) >= 1:
            parser.error(f"--{name} must be at least 1, got {getattr(options, name)}")
    with (
        LocalCluster(shape=SHAPE) as cluster,
        local_agent(cluster) as (_, agent_url),
        tempfile.TemporaryDirectory(prefix="holdfast-") as safe,
    ):
        drill = Drill(cluster, agent_url, options, Path(safe))
        uvloop.run(drill.run())
    show(drill.commands, drill.starts, drill.cycles)
    print(f"{len(drill.problems)} problems")
    for problem in drill.problems[:10]:
        print(problem, file=sys.stderr)
    return 1 if drill.problems else 0


if __name__ == "__main__":
    sys.exit(main())
