"""Run benchmarks one after the other, and save the result file after each."""

from __future__ import annotations

import os
import shlex
import subprocess
import sys
import time
from collections.abc import Mapping
from pathlib import Path

import msgspec
import psutil

from loadtests.harness.tables import RECORD_VARIABLE, Recorded
from loadtests.harness.workers import RunFailed

from .benchmarks import Benchmark
from .results import ROOT, Result, Results, Setup

IDLE_TRIES = 30
"""The number of seconds to wait for the machine to become idle."""
PATIENCE = 6
"""The multiple of its estimated duration after which a benchmark is stopped, plus ``STOP_S``."""
STOP_S = 60.0


def results_for(setup: Setup, path: Path, *, replace: bool) -> Results:
    """Return the saved results, ready for new ones with this setup. ``replace`` discards those of another setup."""
    saved = Results.load(path) if path.exists() else Results(setup)
    if not saved.setup.differences(setup):
        return saved
    return Results(setup) if replace else saved.continued_with(setup)


def unmeasured(benchmarks: Mapping[str, Benchmark], results: Results) -> list[str]:
    """Return the benchmarks that have no result with the current setup, or the result of another command."""
    commands = {name: result.command for name, result in results.current.items()}
    return [name for name, benchmark in benchmarks.items() if commands.get(name) != benchmark.command]


def run_all(chosen: Mapping[str, Benchmark], results: Results, path: Path, logs: Path, busy_max: float) -> list[str]:
    """Run the benchmarks, and return a message for each that failed. Raise :class:`RunFailed` if none can run."""
    for prepare in dict.fromkeys(filter(None, (benchmark.prepare for benchmark in chosen.values()))):
        prepare()
    logs.mkdir(parents=True, exist_ok=True)
    failures, left = [], sum(benchmark.minutes for benchmark in chosen.values())
    for name, benchmark in chosen.items():
        await_idle(busy_max)
        print(f"{name} (about {benchmark.minutes:g} of the remaining {left:.0f} minutes) ...", end=" ", flush=True)
        began, log, left = time.monotonic(), logs / f"{name}.log", left - benchmark.minutes
        result = run(benchmark, log)
        print(f"exit code {result.exit_code} after {(time.monotonic() - began) / 60:.1f} minutes", flush=True)
        if differences := results.setup.differences(Setup.current()):
            raise RunFailed(f"the setup has changed during {name}: {', and '.join(differences)}")
        # Exit code 1 with tables means a missed aim. Discarding such a run would publish only the lucky ones.
        is_complete = bool(result.tables) and result.exit_code in (0, 1)
        if is_complete:
            results.benchmarks[name] = result
            results.save(path)
        if result.exit_code or not is_complete:
            failures.append(f"{name} {'failed a check' if is_complete else 'gave no result'}: see {log}")
    return failures


def await_idle(busy_max: float) -> None:
    """Wait for a second in which at most ``busy_max`` cores are busy."""
    for _ in range(IDLE_TRIES):
        if (busy := sum(psutil.cpu_percent(1.0, percpu=True)) / 100) <= busy_max:
            return
    raise RunFailed(f"other programs must use at most {busy_max:g} cores (--busy), got {busy:.2f}")


def run(benchmark: Benchmark, log: Path) -> Result:
    """Run a benchmark with its output in ``log``, and return the tables that it has shown."""
    record = log.with_suffix(".jsonl")
    record.write_bytes(b"")
    command = [sys.executable, "-m", *shlex.split(benchmark.command), *benchmark.more_arguments]
    environment = {**os.environ, RECORD_VARIABLE: str(record)}
    with log.open("wb") as output:
        process = subprocess.Popen(
            command, cwd=ROOT, env=environment, stdin=subprocess.DEVNULL, stdout=output, stderr=output
        )
    try:
        process.wait(PATIENCE * 60 * benchmark.minutes + STOP_S)
    except subprocess.TimeoutExpired:
        pass  # The exit code shows the signal.
    finally:
        stop(process)
    return Result(
        benchmark.command, process.returncode, msgspec.json.Decoder(Recorded).decode_lines(record.read_bytes())
    )


def stop(process: subprocess.Popen[bytes]) -> None:
    """Stop the process if it is still running. Its guardian then ends the servers that it has started."""
    process.terminate()
    try:
        process.wait(STOP_S)
    except subprocess.TimeoutExpired:
        process.kill()
        process.wait()
