"""The probes that start programs: the command, the agent and the single-file clients."""

from __future__ import annotations

import asyncio
import os
import shutil
import signal
import sys
import tempfile
import time
from asyncio.subprocess import PIPE, Process
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path

from loadtests.harness.cpu import CpuMeter
from loadtests.harness.local_agent import local_agent
from loadtests.harness.workers import RunFailed

from .recipes import HOUR_S, SCHEDULE, ZONE, run_job
from .stage import TIMEOUT_S, Row, Stage

HERE = Path(__file__).parent
CLIENTS = HERE.parents[1] / "clientsdk/languages"
TEST_PROGRAMS = HERE.parents[1] / "tests/system/languages"
HOLDFAST = Path(sys.executable).with_name("holdfast")
STOPPED_TTL_S = 3
PHP = """require $argv[1]; $client = new Holdfast\\Client(helper: (bool) $argv[2]);
for ($n = 0; $n < $argv[3]; $n++) $client->withLock("php/$n", fn () => null);"""
SHELL = '. "$0"; holdfast_lock job -- true'

Command = Sequence[str | Path]


def _has(program: str) -> bool:
    if not (found := shutil.which(program)):
        print(f"skipped: {program} is not installed", file=sys.stderr)
    return bool(found)


async def _start(stage: Stage, command: Command, folder: Path | None = None) -> Process:
    """Start a program in a process group of its own, which is killed after the probe."""
    process = await asyncio.create_subprocess_exec(
        *command, stdin=PIPE, stdout=PIPE, env=stage.environment, cwd=folder, start_new_session=True
    )

    async def kill() -> None:
        if process.returncode is None:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
        await process.communicate()

    stage.stack.push_async_callback(kill)
    return process


async def _output(stage: Stage, command: Command, folder: Path | None = None) -> bytes:
    process = await _start(stage, command, folder)
    output, _ = await asyncio.wait_for(process.communicate(), 5 * TIMEOUT_S)
    if process.returncode:
        raise RunFailed(f"{command} must succeed, got the exit code {process.returncode}")
    return output


async def _program_ms(stage: Stage, *command: str | Path) -> float:
    return float(await _output(stage, [sys.executable, "-IS", HERE / "descendants.py", *command]))


async def command(stage: Stage) -> AsyncIterator[Row]:
    """The command's locks and jobs, and the shell client."""

    def lock(*options: str) -> Awaitable[float]:
        return _program_ms(stage, HOLDFAST, "lock", stage.new_name(), *options, "--", "true")

    python, plain, period, cron, shell = await stage.medians(
        partial(_program_ms, stage, sys.executable, "-c", "import asyncio, msgspec"),
        lock,
        partial(lock, "--once-per", "1h"),
        partial(lock, "--schedule", SCHEDULE, "--timezone", ZONE),
        partial(_program_ms, stage, "sh", "-c", SHELL, CLIENTS / "shell/holdfast.sh"),
    )
    yield Row("command", "holdfast lock", "a Python that imports asyncio and msgspec", plain, python)
    yield Row("cron_command", "holdfast lock --schedule", "--once-per", cron, period)
    yield Row("shell", "the shell's holdfast_lock", "holdfast lock", shell, plain)


async def views(stage: Stage) -> AsyncIterator[Row]:
    """The commands for checkpoints, jobs and the cluster."""
    client = await stage.connect()
    await run_job(client, "job", every=HOUR_S)
    lines = {"save": "checkpoint --save 1", "load": "checkpoint probe", "jobs": "jobs", "cluster": "cluster show"}
    async with client.lock("probe") as lock:
        stage.environment["HOLDFAST_LOCK_ID"] = lock.id
        runs = (partial(_program_ms, stage, HOLDFAST, *line.split()) for line in ("get probe", *lines.values()))
        control, *costs = await stage.medians(*runs)
    for (name, line), cost in zip(lines.items(), costs, strict=True):
        yield Row(f"{name}_command", f"holdfast {line}", "holdfast get", cost, control)


async def php(stage: Stage) -> AsyncIterator[Row]:
    """PHP's helper process."""
    if _has("php"):
        script = partial(_program_ms, stage, "php", "-r", PHP, CLIENTS / "php/Holdfast.php")
        locks, _ = stage.sizes(1)
        helped, direct, empty = await stage.medians(
            partial(script, "1", "11"), partial(script, "0", str(locks)), partial(script, "0", "0")
        )
        yield Row("php", "each of 11 locks", "with helper: false", (helped - empty) / 11, (direct - empty) / locks)


async def agent(stage: Stage) -> AsyncIterator[Row]:
    """The agent's detection of stopped holders."""
    client, (server, url) = await stage.connect(), stage.stack.enter_context(local_agent(stage.cluster))

    async def until_held(count: int) -> None:
        async with asyncio.timeout(TIMEOUT_S):
            while sum([bool(lock.holders) async for lock in client.list("stopped/")]) != count:
                await asyncio.sleep(0.1)

    async def stop(processes: int, locks: int) -> tuple[float, float]:
        """Return the agent's CPU milliseconds, and the seconds, from the holders' stop until their locks are free."""
        arguments = map(str, (url, processes, locks, STOPPED_TTL_S))
        holders = await _start(stage, [sys.executable, HERE / "holders.py", *arguments])
        await until_held(processes * locks)
        os.killpg(holders.pid, signal.SIGSTOP)
        began, meter = time.monotonic(), CpuMeter([server.pid])
        await until_held(0)
        used = 1000 * meter.seconds(), time.monotonic() - began
        os.killpg(holders.pid, signal.SIGKILL)
        return used

    (many, _), one = stage.sizes(1), await stop(1, 1)
    for name, what, sizes in (
        ("stopped_processes", f"{many} stopped processes", (many, 1)),
        ("stopped_locks", f"a stopped process with {many} locks", (1, many)),
    ):
        cost, seconds = await stop(*sizes)
        yield Row(name, f"the agent's work for {what}", "one with one lock", cost, one[0])
        yield Row(f"{name}_time", f"freeing the locks of {what}", "one with one lock", seconds, one[1], "s")


async def _cycler(stage: Stage, command: Command) -> Callable[[int], Awaitable[float]]:
    """Start a program like ``cycles.go``. Return a function that measures one cycle, given the number of threads."""
    process, (cycles, _) = await _start(stage, command), stage.sizes(1)

    async def run(threads: int) -> None:
        assert process.stdin
        assert process.stdout
        process.stdin.write(f"{threads} {cycles // threads} {stage.new_name()}\n".encode())
        if (line := await asyncio.wait_for(process.stdout.readline(), TIMEOUT_S)) != b"done\n":
            raise RunFailed(f"{command} must finish its cycles, got {line!r}")

    async def cycle_ms(threads: int) -> float:
        return await stage.cpu_ms(partial(run, threads), 1, [process.pid]) / cycles

    return cycle_ms


async def _cycles(
    stage: Stage, language: str, command: Command, control: str, kinds: dict[str, tuple[str, str]]
) -> AsyncIterator[Row]:
    """Compare each kind of cycle with the control, and with many at once. ``kinds`` has descriptions and arguments."""
    plain, (many, _) = await _cycler(stage, [*command, "lock"]), stage.sizes(1)
    for name, (what, argument) in kinds.items():
        kind = await _cycler(stage, [*command, argument])
        at_once, alone, base = await stage.medians(partial(kind, many), partial(kind, 1), partial(plain, 1))
        yield Row(f"{language}_{name}", what, control, alone, base)
        yield Row(f"{language}_{name}s", f"{what}, {many} at once", "one at a time", at_once, alone)


_RECIPES = {"job": ("a job with a schedule", "job"), "election": ("a term as leader", "election")}
_HOLDS = {"hold": ("a hold with the default options", "may-block")}


def _folder(stage: Stage) -> Path:
    return Path(stage.stack.enter_context(tempfile.TemporaryDirectory()))


async def go(stage: Stage) -> AsyncIterator[Row]:
    """Go's jobs and elections."""
    if _has("go"):
        folder = _folder(stage)
        shutil.copytree(CLIENTS / "go", folder / "holdfast", ignore=shutil.ignore_patterns("go.mod"))
        shutil.copy(HERE / "cycles.go", folder)
        (folder / "go.mod").write_text("module example\n\ngo 1.19\n")
        await _output(stage, ["go", "build", "-o", "cycles"], folder)
        async for row in _cycles(stage, "go", [folder / "cycles"], "a lock", _RECIPES):
            yield row


async def java(stage: Stage) -> AsyncIterator[Row]:
    """Java's jobs and elections."""
    if _has("javac"):
        folder = _folder(stage)
        await _output(stage, ["javac", "-d", folder, HERE / "Cycles.java", *CLIENTS.glob("java/*.java")])
        # The optimizing compiler would use more CPU time than the cycles.
        program: Command = ["java", "-XX:TieredStopAtLevel=1", "-cp", folder, "Cycles"]
        async for row in _cycles(stage, "java", program, "a lock", _RECIPES):
            yield row


async def node(stage: Stage) -> AsyncIterator[Row]:
    """Node's holds with their worker thread."""
    if _has("node"):
        async for row in _cycles(stage, "node", ["node", TEST_PROGRAMS / "cycles.mjs"], "mayBlock: false", _HOLDS):
            yield row


async def ruby(stage: Stage) -> AsyncIterator[Row]:
    """Ruby's holds with their stream."""
    if _has("ruby"):
        async for row in _cycles(stage, "ruby", ["ruby", TEST_PROGRAMS / "cycles.rb"], "max_step: 0", _HOLDS):
            yield row
