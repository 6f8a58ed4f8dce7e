"""Two builds of Holdfast against each other: ratios of their figures, with 95 % intervals.

``python -m loadtests.pairs OLD NEW``, each the PYTHONPATH of a build. Both run a cluster and a client of their own.
They take turns many times a minute, so that what else the machine does falls on both alike; the one that waits is
stopped. Each round starts all processes anew, because no two are equally fast. So a round is one sample.

``python -m loadtests.pairs BUILD BUILD --telemetry 0.01`` measures the cost of telemetry: the second has it on. Its
SDK, router and nodes export to an OTLP receiver, whose CPU time is not counted. That part of the cycles is sampled.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import itertools
import math
import os
import signal
import statistics
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path

import msgspec
import uvloop

import holdfast
from holdfast.address import parse_url
from holdfast.cluster import LocalCluster, fetch_status

from .cpu import cpu_s

PACKAGES = ("holdfast", "holdfast_router", "holdfast_shard")
TURN_S = 0.3
"""Well below the election timeout: a cluster that is stopped for so long keeps its leaders."""
WARM_UP_TURNS = 2
ROUNDS_MIN = 5
STARTS_MAX = 20
END_S = 30.0
CPU = "CPU µs per cycle"
EXPORT_OFTEN = {"OTEL_BSP_SCHEDULE_DELAY": "1000", "OTEL_METRIC_EXPORT_INTERVAL": "15000"}
"""With OpenTelemetry's defaults a round would end before it has paid for its exports."""


class Turn(msgspec.Struct):
    seconds: float
    cpu_s: float
    """Of client, router and nodes."""
    acquires_s: list[float]


class Sampling(msgspec.Struct):
    every: int
    """One of so many cycles is sampled; 0: none."""
    sampled: Callable[[], contextlib.AbstractContextManager[object]] = contextlib.nullcontext


# In the process of a build. It may be as old as the first release, so only what that offers is used.


async def take_turn(
    client: holdfast.Client, callers: int, names: Iterator[int], pids: list[int], sampling: Sampling
) -> Turn:
    acquires: list[float] = []
    used, began = sum(map(cpu_s, pids)), time.monotonic()

    async def cycle(number: int, asked: float) -> None:
        lock = client.lock(f"bench/{number}", ttl=30)
        await lock.acquire()
        acquires.append(time.monotonic() - asked)
        await lock.release()

    async def call() -> None:
        while (asked := time.monotonic()) < began + TURN_S:
            number = next(names)
            if sampling.every and not number % sampling.every:
                with sampling.sampled():
                    await cycle(number, asked)
            else:
                await cycle(number, asked)

    await asyncio.gather(*(call() for _ in range(callers)))
    seconds, used = time.monotonic() - began, sum(map(cpu_s, pids)) - used
    return Turn(seconds, used, acquires)


def is_compiled(pid: int) -> bool:
    return "__mypyc" in Path(f"/proc/{pid}/maps").read_text()


async def serve(cluster: LocalCluster, sampling: Sampling) -> None:
    """A turn for each line of standard input, which says with how many callers."""
    servers, names = list(cluster.pids.values()), itertools.count()
    async with holdfast.connect(cluster.url, cluster.api_key) as client:
        print("compiled" if all(map(is_compiled, servers)) else "not compiled", flush=True)
        line, between_s = sys.stdin.readline(), 0.0
        while line:
            turn = await take_turn(client, int(line), names, [os.getpid(), *servers], sampling)
            turn.cpu_s += between_s
            with stopped(servers):
                print(msgspec.json.encode(turn).decode(), flush=True)
                # The SDK's exporter goes on in its thread while the other build has its turn.
                before_s = time.process_time()
                line = sys.stdin.readline()
                between_s = time.process_time() - before_s


def serve_with_two_leaders(telemetry: float) -> None:
    """A node that leads both groups shares messages and syncs between them. Chance must not give that to one build."""
    sampling = Sampling(0)
    if telemetry:
        from . import observed_program  # noqa: PLC0415 - the other build runs without OpenTelemetry

        observed_program.set_up()
        sampling = Sampling(round(1 / telemetry), observed_program.sampled)
    for _ in range(STARTS_MAX):
        with LocalCluster() as cluster:
            nodes = fetch_status(parse_url(cluster.url), cluster.operator_key).nodes
            if sum(any(group.group and group.ready for group in node.groups) for node in nodes) == 2:
                uvloop.run(serve(cluster, sampling))
                return
    sys.exit(f"in {STARTS_MAX} clusters one node led both groups")


@contextlib.contextmanager
def stopped(pids: list[int]) -> Iterator[None]:
    try:
        for pid in pids:
            os.kill(pid, signal.SIGSTOP)
        yield
    finally:
        for pid in pids:
            os.kill(pid, signal.SIGCONT)


# In the process that compares.


class Build:
    def __init__(self, path: str, telemetry: float) -> None:
        """``telemetry``: the part of cycles to sample; 0 for no telemetry at all."""
        self._path = path
        environment = {name: value for name, value in os.environ.items() if not name.startswith("OTEL_")}
        self._receiver = None
        if telemetry:
            from .otlp_receiver import OtlpReceiver  # noqa: PLC0415 - not in the processes that are measured

            self._receiver = OtlpReceiver()
            environment |= {**EXPORT_OFTEN, "OTEL_EXPORTER_OTLP_ENDPOINT": self._receiver.url}
        self._process = subprocess.Popen(
            [sys.executable, "-m", "loadtests.pairs", "--serve", str(telemetry)],
            env={**environment, "PYTHONPATH": path},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )

    def answer(self) -> str:
        assert self._process.stdout is not None
        return self._process.stdout.readline() or sys.exit(f"the build at {self._path} has failed; see above")

    def turn(self, callers: int) -> Turn:
        print(callers, file=self._process.stdin, flush=True)
        return msgspec.json.decode(self.answer(), type=Turn)

    def close(self) -> None:
        self._process.communicate(timeout=END_S)
        if self._receiver is not None:
            self._receiver.close()
            spans = Counter(service for service, _ in self._receiver.spans())
            print(f"spans received: {dict(spans)}", file=sys.stderr)
            if len(spans) < 3:
                sys.exit("SDK, router and nodes have not all reported: this would not measure their telemetry")


def figures(turns: list[Turn]) -> dict[str, float]:
    acquires = sorted(seconds for turn in turns for seconds in turn.acquires_s)
    cycles = len(acquires)
    return {
        "cycles/s": cycles / sum(turn.seconds for turn in turns),
        CPU: 1e6 * sum(turn.cpu_s for turn in turns) / cycles,
        "acquire p50 µs": 1e6 * acquires[cycles // 2],
        "acquire p99 µs": 1e6 * acquires[cycles * 99 // 100],
    }


def one_round(
    paths: list[str], concurrency: list[int], pairs: int, telemetry: tuple[float, ...] = (0.0, 0.0)
) -> dict[tuple[int, str], list[float]]:
    """By callers and figure, what each build came to."""
    found: dict[tuple[int, str], list[float]] = {}
    with contextlib.ExitStack() as stack:
        builds = [stack.enter_context(contextlib.closing(Build(*each))) for each in zip(paths, telemetry, strict=True)]
        kinds = [build.answer().strip() for build in builds]
        if len(set(kinds)) > 1:
            sys.exit(f"{paths[0]} is {kinds[0]} and {paths[1]} is {kinds[1]}: compile both or neither")
        for callers in concurrency:
            turns = [[build.turn(callers) for build in builds] for _ in range(WARM_UP_TURNS + pairs)]
            for own in zip(*turns[WARM_UP_TURNS:], strict=True):
                for name, value in figures(list(own)).items():
                    found.setdefault((callers, name), []).append(value)
    return found


def interval(ratios: list[float]) -> tuple[float, float, float]:
    """The geometric mean, and the ends of its 95 % interval."""
    logs, freedom = [math.log(ratio) for ratio in ratios], len(ratios) - 1
    student = 1.96 + 2.37 / freedom + 3.6 / freedom**2  # within 0.3 % of the t quantile from four degrees on
    mean, half = statistics.fmean(logs), student * statistics.stdev(logs) / math.sqrt(len(logs))
    return math.exp(mean), math.exp(mean - half), math.exp(mean + half)


def widest(samples: dict[tuple[int, str], list[list[float]]]) -> float:
    """Of the intervals of CPU time, from end to end."""
    found = [interval([new / old for old, new in rounds]) for (_, name), rounds in samples.items() if name == CPU]
    return max(high - low for _, low, high in found)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("old", help="PYTHONPATH of the build to compare with")
    parser.add_argument("new", help="PYTHONPATH of the build in question")
    parser.add_argument("--concurrency", nargs="+", type=int, default=[1, 8, 64, 1024], help="locks cycled at once")
    parser.add_argument("--rounds", type=int, default=10, help="each with new clusters")
    parser.add_argument("--pairs", type=int, default=8, help="of turns, in each round and for each concurrency")
    parser.add_argument("--telemetry", type=float, default=0.0, metavar="RATIO", help="on in NEW, sampling this part")
    parser.add_argument(
        "--width",
        type=float,
        default=math.inf,
        help="add rounds until each interval of CPU time is narrower, e.g. 0.05",
    )
    parser.add_argument("--rounds-max", type=int, default=200, help="where --width gives up")
    options = parser.parse_args()
    if not (0 <= options.telemetry <= 1 and options.width > 0):
        parser.error("--telemetry is 0 to 1, and --width above 0")
    if options.rounds < ROUNDS_MIN or min(options.pairs, *options.concurrency) < 1:
        parser.error(f"--rounds is {ROUNDS_MIN} or more, --pairs and --concurrency are 1 or more")
    for path, package in itertools.product((options.old, options.new), PACKAGES):
        # Python would take the installed package without a word.
        if not any(os.path.isdir(f"{folder}/{package}") for folder in path.split(os.pathsep)):
            parser.error(f"{path} has no package {package}; make one with pip install --no-deps --target")
    samples: dict[tuple[int, str], list[list[float]]] = {}
    for done, order in zip(range(1, max(options.rounds, options.rounds_max) + 1), itertools.cycle((1, -1))):
        paths, telemetry = [options.old, options.new][::order], (0.0, options.telemetry)[::order]
        for key, values in one_round(paths, options.concurrency, options.pairs, telemetry).items():
            samples.setdefault(key, []).append(values[::order])
        if done >= options.rounds:
            print(f"{done} rounds: the widest interval of CPU time is {widest(samples):.3f}", file=sys.stderr)
            if widest(samples) < options.width:
                break
    print("| callers | figure | old | new | new / old | 95 % interval |\n|---:|---|---:|---:|---:|---|")
    for (callers, name), rounds in samples.items():
        old, new = map(statistics.geometric_mean, zip(*rounds, strict=True))
        ratio, low, high = interval([after / before for before, after in rounds])
        print(f"| {callers:,} | {name} | {old:,.1f} | {new:,.1f} | {ratio:.3f} | {low:.3f} to {high:.3f} |")
    if widest(samples) >= options.width:
        sys.exit(f"an interval is still wider than {options.width}: raise --rounds-max, or use a quieter machine")


if __name__ == "__main__":
    if sys.argv[1:2] == ["--serve"]:
        serve_with_two_leaders(float(sys.argv[2]))
    else:
        main()
