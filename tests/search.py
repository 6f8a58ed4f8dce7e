"""Search for failures with new random inputs: ``python -m tests.search``.

Each round runs the model's traces and the Hypothesis tests with a new seed. Then it runs the simulator and the SDK's
schedules, each for as long.
"""

from __future__ import annotations

import argparse
import re
import secrets
import shlex
import subprocess
import sys
import time

from tests.simulation.search import run_seed
from tests.support.sources import ROOT

SEEDS_PER_ROUND = 10_000
"""The distance between the seeds of two rounds. A round counts up from its own."""


def search_tests(seed: int, seconds: float) -> list[str]:
    """Run the tests that follow ``--seed``, and return the commands that replay their failures."""
    files = [
        path for path in sorted(ROOT.glob("tests/**/test_*.py")) if re.search("hypothesis|first_seed", path.read_text())
    ]
    options = ["-q", "-x", "-rfE", "-m", "(hypothesis or seeded) and not soak", f"--seed={seed}"]
    command = [sys.executable, "-m", "pytest", *options, f"--session-timeout={seconds}", *files]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    failed = re.findall(r"^(?:FAILED|ERROR) (\S+?(?:\[.*?\])?)(?: - .*)?$", done.stdout, re.MULTILINE)
    if failed or (done.returncode and "session-timeout" not in done.stdout):
        print(done.stdout, done.stderr)
        return [f".venv/bin/pytest --seed={seed} {shlex.quote(test)}" for test in failed] or [
            shlex.join(map(str, command))
        ]
    print(f"--seed={seed}: {done.stdout.splitlines()[-1]}", flush=True)
    return []


def search_simulator(first: int, seconds: float) -> list[str]:
    """Run the simulator from the seed ``first`` on, and return the command that replays its first failure."""
    seed, until = first, time.monotonic() + seconds
    while time.monotonic() < until:
        if violation := run_seed(seed).verdict.violation:
            print(violation)
            return [f".venv/bin/python -m tests.simulation replay {seed}"]
        seed += 1
    print(f"simulator: {seed - first} seeds from {first} passed", flush=True)
    return []


def search_schedules(first: int, seconds: float) -> list[str]:
    """Run the SDK's schedules from the seed ``first`` on, and return the command that replays their first failure."""
    for mode, share in (("simulated", 0.6), ("real", 0.3), ("greenlets", 0.1)):
        options = [f"--mode={mode}", f"--first={first}", f"--minutes={max(share * seconds, 1) / 60}"]
        command = [sys.executable, "-m", "tests.sdk.schedules", *options]
        done = subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, text=True, check=False)
        print(done.stdout, end="", flush=True)
        if done.returncode:
            return [f".venv/bin/{each}" for each in re.findall("To replay: (.*)", done.stdout)] or [shlex.join(command)]
    return []


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.search", description=__doc__)
    parser.add_argument("--minutes", type=float, default=10, help="how long to search (default: %(default)s)")
    until = time.monotonic() + 60 * parser.parse_args().minutes
    while (began := time.monotonic()) < until:
        seed = SEEDS_PER_ROUND * (10**4 + secrets.randbelow(10**5))
        replays = search_tests(seed, max((until - began) / 3, 30))
        seconds = min(time.monotonic() - began, (until - time.monotonic()) / 2)
        replays = replays or search_simulator(seed, seconds) or search_schedules(seed, seconds)
        if replays:
            print("To replay the failure:", *replays, sep="\n  ")
            return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
