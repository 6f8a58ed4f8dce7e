"""Tests cycles between real programs whose locks are in different groups."""

import itertools
import json
import os
import subprocess

import pytest

import holdfast
from tests.system.integration.running import HOLDFAST

pytestmark = pytest.mark.long

CYCLES = {
    "direct-2": [("first", "threads"), ("second", "tasks")],
    "direct-3": [("first", "tasks"), ("second", "threads"), ("first", "threads")],
    "agent-2": [("agent", "threads"), ("agent", "threads")],
    "agent-3": [("agent", "tasks"), ("agent", "threads"), ("agent", "tasks")],
    "mixed-3": [("agent", "tasks"), ("second", "threads"), ("first", "tasks")],
}


async def start_cycles(service, run, on_deadlock):
    """Start all cycles at once, to save time. Return the names and the programs of each."""
    cycles = []
    async with holdfast.connect(service.url, service.api_key) as client:
        for label, members in CYCLES.items():
            names = {}
            for name in (f"{on_deadlock}/{label}/{number}" for number in itertools.count()):
                names.setdefault(client._core.group_of(name).number, name)
                if len(names) == len(members):
                    break
            ring = list(names.values())
            programs = [
                run(way, "cycle", style, on_deadlock, ring[at - 1], ring[at]) for at, (way, style) in enumerate(members)
            ]
            cycles.append((ring, programs))
    everyone = [program for _, programs in cycles for program in programs]
    for program in everyone:
        assert program.stdout.readline() == "holding\n"
    for program in everyone:
        print(file=program.stdin, flush=True)
    return cycles


def command(service, url, *arguments):
    environment = {**os.environ, **service.environment, "HOLDFAST_URL": url}
    return subprocess.run([HOLDFAST, *arguments], env=environment, capture_output=True, text=True, check=True).stdout


async def test_cycles_are_logged_by_every_waiter_and_listed_by_every_router(service, urls, run):
    cycles = await start_cycles(service, run, "warn")

    for names, programs in cycles:
        for program in programs:
            line = program.stdout.readline()
            assert line.startswith("WARNING:holdfast:deadlock ")
            assert all(repr(name) in line for name in names)
            assert all(f"program.py (pid {other.pid} " in line for other in programs)
    for url in (urls["first"], urls["second"]):
        listed = json.loads(command(service, url, "deadlocks", "--json"))["deadlocks"]
        current = [sorted(one["waits_for"] for one in each["waiters"]) for each in listed if not each["ended"]]
        assert all(sorted(names) in current for names, _ in cycles)
    table = command(service, service.url, "deadlocks")
    assert all(str(program.pid) in table and program.poll() is None for _, each in cycles for program in each)


async def test_exactly_one_waiter_of_each_cycle_fails_and_the_others_finish(service, run):
    for names, programs in await start_cycles(service, run, "raise"):
        ends = sorted(
            next(line for line in program.stdout if not line.startswith("WARNING")).split() for program in programs
        )
        assert ends[:-1] == [["done"]] * (len(programs) - 1)
        assert ends[-1] in [["failed", name] for name in names]
