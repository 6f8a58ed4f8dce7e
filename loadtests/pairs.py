"""Compare the speed of two builds of Holdfast, and print the ratios with 95 % confidence intervals.

Run ``python -m loadtests.pairs OLD NEW``, where each argument is the PYTHONPATH of a build. For a source tree, that is
its folders ``clientsdk``, ``infra``, ``router`` and ``shard``, separated by colons.

Each build runs its own cluster and client. The builds take turns many times a minute, so that other activity on the
machine affects both equally. The servers of the waiting build are stopped with SIGSTOP. No two processes are equally
fast, so each round restarts all of them and counts as one sample.

``python -m loadtests.pairs BUILD BUILD --telemetry 0.01`` measures the cost of telemetry by enabling it on the second
side only. loadtests/METHODS.md describes the method.

One small cost of telemetry is not included: a node's first export starts a thread, which makes its later system calls
slightly slower in the C library.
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
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec
import uvloop

import holdfast
from holdfast._transport.url import parse_url
from holdfast.cluster import LocalCluster, fetch_status
from holdfast_common.protocol.limits import TRACE_BURST_S, TRACES_PER_SECOND
from loadtests.harness.cpu import cpu_s, with_children
from loadtests.harness.spread import INTERVAL_SAMPLES_MIN, interval
from loadtests.harness.tables import numbers, show, table_of

PACKAGES = ("holdfast", "holdfast_router", "holdfast_shard")
TURN_S = 0.3
"""The length of a turn. It is well below the election timeout, so a stopped cluster keeps its leaders."""
WARM_UP_S = 0.6
STARTS_MAX = 20
END_S = 30.0
CPU = "CPU µs per cycle"
PARTS = ("SDK", "router", "nodes")

SIDES = 2
"""The number of builds. Each runs for half of the time, so its telemetry gets half the rates and twice the
intervals."""
SPANS_EVERY_S = 5
METRICS_EVERY_S = 60
"""OpenTelemetry's default export interval. A round is shorter, so one export is timed separately and added pro rata."""
NEVER_S = 86_400
IDLE_S = 3.0
IDLE_EXPORTS = 12


class Side(msgspec.Struct):
    path: str
    sampled: float = 0.0
    """The fraction of cycles that the program samples. At 0, the program does not use OpenTelemetry."""
    telemetry: bool = False
    """Whether the SDK, the router and the nodes export telemetry."""
    children: float | None = None
    """The SDK's ``children_per_second``, or None for its default."""
    turn_s: float = TURN_S
    metrics_every_s: float = NEVER_S
    export_s: float = 0.0
    """The CPU time that all processes together need for one export of metrics."""


class Turn(msgspec.Struct):
    seconds: float
    cpu_s: list[float]
    """The CPU time of each of ``PARTS``."""
    acquires_s: list[float]


# The following code runs in the process of a build. It uses only what the last release also offers.


class Cluster(LocalCluster):
    def __init__(self, side: Side) -> None:
        super().__init__()
        self._side = side

    def node_arguments(self, number: int) -> list[str]:
        """Keep the leaders in place, so that both builds keep the same layout."""
        return ["--keep-leaders"]

    def router_arguments(self) -> list[str]:
        if not self._side.telemetry:
            return []
        return ["--trace-rate", str(TRACES_PER_SECOND // SIDES)]


class Program:
    """The client program that is measured. It acquires and releases locks, each with a new name."""

    def __init__(self, side: Side) -> None:
        self.options: dict[str, Any] = {}
        self._turn_s = side.turn_s
        self._names = itertools.count()
        self._every = round(1 / side.sampled) if side.sampled else 0
        if side.sampled:
            from holdfast.otel import Telemetry  # noqa: PLC0415 - only this mode needs OpenTelemetry
            from loadtests.harness import observed_program  # noqa: PLC0415

            self._provider, self._sampled = observed_program.set_up(), observed_program.sampled
            children = Telemetry.children_per_second if side.children is None else side.children
            halved = Telemetry(
                records_per_second=Telemetry.records_per_second / SIDES, children_per_second=children / SIDES
            )
            self.options["telemetry"] = side.telemetry and halved
        if not side.telemetry:
            os.environ.pop("OTEL_EXPORTER_OTLP_ENDPOINT", None)  # The servers would inherit it.

    async def obey(self, client: holdfast.Client, order: str) -> list[float]:
        if order == "idle":
            await asyncio.sleep(IDLE_S)
        elif order == "flush":
            self._provider.force_flush()
        elif order == "burst":
            await self._use_up_burst(client)
        else:
            return await self._cycle(client, int(order))
        return []

    async def _use_up_burst(self, client: holdfast.Client) -> None:
        """Use up the trace burst. After a pause, SDKs and routers trace above their rate for longer than a round."""
        with self._sampled():
            for _ in range(int(TRACE_BURST_S * TRACES_PER_SECOND / SIDES)):
                await client.get("bench/burst")

    async def _cycle(self, client: holdfast.Client, callers: int) -> list[float]:
        acquires: list[float] = []
        ends = time.monotonic() + self._turn_s

        async def cycle(number: int, asked: float) -> None:
            lock = client.lock(f"bench/{number}", ttl=30)
            await lock.acquire()
            acquires.append(time.monotonic() - asked)
            await lock.release()

        async def call() -> None:
            while (asked := time.monotonic()) < ends:
                number = next(self._names)
                if self._every and not number % self._every:
                    with self._sampled():
                        await cycle(number, asked)
                else:
                    await cycle(number, asked)

        await asyncio.gather(*(call() for _ in range(callers)))
        return acquires


def is_compiled(pid: int) -> bool:
    return "__mypyc" in Path(f"/proc/{pid}/maps").read_text()


async def serve(cluster: LocalCluster, program: Program) -> None:
    """Run one turn for each line of standard input: a number of callers, or another command of ``Program.obey``."""
    servers, router = list(cluster.pids.values()), cluster.pids["router"]
    parts = [os.getpid()], [router], with_children(pid for pid in servers if pid != router)

    def used_s() -> list[float]:
        return [sum(map(cpu_s, pids)) for pids in parts]

    async with holdfast.connect(cluster.url, cluster.api_key, **program.options) as client:
        print("compiled" if all(map(is_compiled, servers)) else "not compiled", flush=True)
        line, before = sys.stdin.readline(), used_s()
        while line:
            began = time.monotonic()
            acquires = await program.obey(client, line.strip())
            seconds = time.monotonic() - began
            with stopped(servers):
                # Count from the end of the last turn, because the SDK's exporter keeps running during the pause.
                after, own_s = used_s(), time.thread_time()
                turn = Turn(seconds, [now - then for now, then in zip(after, before, strict=True)], acquires)
                print(msgspec.json.encode(turn).decode(), flush=True)
                line, before = sys.stdin.readline(), after
                before[0] += time.thread_time() - own_s


def serve_with_two_leaders(side: Side) -> None:
    """Start clusters until the two groups have different leaders, and then serve turns.

    A node that leads both groups shares messages and syncs between them, which would give one build a random advantage.
    """
    program = Program(side)
    for _ in range(STARTS_MAX):
        with Cluster(side) as cluster:
            nodes = fetch_status(parse_url(cluster.url), cluster.operator_key).nodes
            if sum(any(group.group and group.ready for group in node.groups) for node in nodes) == 2:
                uvloop.run(serve(cluster, program))
                return
    sys.exit(f"one node led both groups in all {STARTS_MAX} clusters that were started")


@contextlib.contextmanager
def stopped(pids: list[int]) -> Iterator[None]:
    try:
        for pid in pids:
            os.kill(pid, signal.SIGSTOP)
        yield
    finally:
        for pid in pids:
            os.kill(pid, signal.SIGCONT)


# The following code runs in the process that compares the builds.


class Build:
    def __init__(self, side: Side) -> None:
        self.side = side
        environment = {name: value for name, value in os.environ.items() if not name.startswith("OTEL_")}
        self._receiver = None
        if side.sampled:
            from loadtests.harness.otlp_receiver import OtlpReceiver  # noqa: PLC0415 - measured processes skip it

            self._receiver = OtlpReceiver()
            environment |= {
                "OTEL_EXPORTER_OTLP_ENDPOINT": self._receiver.url,
                "OTEL_BSP_SCHEDULE_DELAY": str(1000 * SPANS_EVERY_S * SIDES),
                "OTEL_METRIC_EXPORT_INTERVAL": str(round(1000 * side.metrics_every_s)),
            }
        self._process = subprocess.Popen(
            [sys.executable, "-m", "loadtests.pairs", "--serve", msgspec.json.encode(side)],
            env={**environment, "PYTHONPATH": side.path},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )

    def answer(self) -> str:
        assert self._process.stdout is not None
        return self._process.stdout.readline() or sys.exit(f"the build at {self.side.path} has failed; see above")

    def turn(self, order: int | str) -> Turn:
        print(order, file=self._process.stdin, flush=True)
        return msgspec.json.decode(self.answer(), type=Turn)

    def close(self) -> None:
        self._process.communicate(timeout=END_S)
        if self._receiver is not None:
            self._receiver.close()

    def traced(self, during_ns: range, turns: list[Turn]) -> dict[str, float]:
        """Return how many operations of these turns were traced. Call this after :meth:`close`."""
        if self._receiver is None:
            return {}
        spans = [span for _, span in self._receiver.spans()]
        if self.side.telemetry and not {"holdfast get", "router get", "leader"} <= {span.name for span in spans}:
            sys.exit("cannot measure telemetry: spans from the SDK, the router or the nodes are missing")
        names = [span.name for span in spans if span.start_time_unix_nano in during_ns]
        operations = 2 * sum(len(turn.acquires_s) for turn in turns)
        in_sdk, in_servers = names.count("holdfast acquire") + names.count("holdfast release"), names.count("leader")
        return {
            "traced in the SDK, per 10,000 operations": 10_000 * in_sdk / operations,
            "traced in servers, per 10,000 operations": 10_000 * in_servers / operations,
            "traced in servers, per second": in_servers / sum(turn.seconds for turn in turns),
        }


def export_cost_s(side: Side) -> float:
    """Return the CPU time of one export of metrics, from the extra time of an idle cluster that exports often."""
    used_s = []
    for every_s in (NEVER_S, IDLE_S / IDLE_EXPORTS):
        with contextlib.closing(Build(msgspec.structs.replace(side, metrics_every_s=every_s))) as build:
            build.answer()
            build.turn(8)
            used_s.append(sum(build.turn("idle").cpu_s))
    return max(used_s[1] - used_s[0], 0.0) / IDLE_EXPORTS


def figures(turns: list[Turn], export_s: float) -> dict[str, float]:
    acquires = sorted(seconds for turn in turns for seconds in turn.acquires_s)
    cycles, seconds = len(acquires), sum(turn.seconds for turn in turns)
    used_s = {part: sum(turn.cpu_s[at] for turn in turns) for at, part in enumerate(PARTS)}
    return {
        "cycles/s": cycles / seconds,
        CPU: 1e6 * (sum(used_s.values()) + export_s * seconds / METRICS_EVERY_S) / cycles,
        **{f"CPU µs in {part}": 1e6 * own_s / cycles for part, own_s in used_s.items()},
        "acquire p50 µs": 1e6 * acquires[cycles // 2],
        "acquire p99 µs": 1e6 * acquires[cycles * 99 // 100],
    }


def one_round(sides: list[Side], concurrency: list[int], pairs: int) -> dict[tuple[int, str], list[float]]:
    """Run one round. Return the results of both sides, keyed by the number of callers and the name of the result."""
    # Flush before and after the measured turns, so that they pay for exporting exactly their own spans.
    burst, flush = (["burst"], ["flush"]) if sides[0].sampled else ([], [])
    measured, warm_up = [], round(WARM_UP_S / sides[0].turn_s)
    with contextlib.ExitStack() as stack:
        builds = [stack.enter_context(contextlib.closing(Build(side))) for side in sides]
        kinds = [build.answer().strip() for build in builds]
        if len(set(kinds)) > 1:
            sys.exit(f"{sides[0].path} is {kinds[0]} and {sides[1].path} is {kinds[1]}: compile both or neither")
        for callers in concurrency:
            for order, build in itertools.product(burst + [str(callers)] * warm_up + flush, builds):
                build.turn(order)
            began_ns = time.time_ns()
            turns = [[build.turn(order) for build in builds] for order in [str(callers)] * pairs + flush]
            measured.append((callers, range(began_ns, time.time_ns()), turns))
    found: dict[tuple[int, str], list[float]] = {}
    for callers, during_ns, turns in measured:
        for at, build in enumerate(builds):
            own = [pair[at] for pair in turns]
            for name, value in (figures(own, build.side.export_s) | build.traced(during_ns, own)).items():
                found.setdefault((callers, name), []).append(value)
    return found


def width(rounds: list[list[float]]) -> float:
    """Return the width of the confidence interval of the ratio new / old."""
    _, low, high = interval([new / old for old, new in rounds])
    return high - low


def print_table(samples: dict[tuple[int, str], list[list[float]]]) -> None:
    table = table_of("The new side compared with the old side", ["figure"])
    numbers(table, ("callers", "old", "new", "new / old", "95 % interval"))
    for (callers, name), rounds in samples.items():
        if name.startswith("traced"):
            old, new = map(statistics.fmean, zip(*rounds, strict=True))
            compared = ["", ""]
        else:
            old, new = map(statistics.geometric_mean, zip(*rounds, strict=True))
            ratio, low, high = interval([after / before for before, after in rounds])
            compared = [f"{ratio:.3f}", f"{low:.3f} to {high:.3f}"]
        table.add_row(name, f"{callers:,}", f"{old:,.1f}", f"{new:,.1f}", *compared)
    show(table)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("old", help="PYTHONPATH of the baseline build")
    parser.add_argument("new", help="PYTHONPATH of the build under test")
    parser.add_argument(
        "--concurrency", nargs="+", type=int, default=[1, 8, 64, 1024], help="numbers of concurrent callers"
    )
    parser.add_argument("--rounds", type=int, default=10, help="number of rounds; each round starts new clusters")
    parser.add_argument("--pairs", type=int, default=8, help="pairs of turns per round and concurrency level")
    parser.add_argument(
        "--turn", type=float, default=TURN_S, help="length of a turn in seconds; short turns spread noise more evenly"
    )
    parser.add_argument(
        "--telemetry",
        type=float,
        default=0.0,
        metavar="RATIO",
        help="enable telemetry in NEW, and sample this fraction of cycles",
    )
    parser.add_argument(
        "--width",
        type=float,
        default=math.inf,
        help="add rounds until every confidence interval of CPU time is narrower than this, such as 0.05",
    )
    parser.add_argument(
        "--minutes", type=float, default=60, help="stop adding rounds for --width after this many minutes"
    )
    parser.add_argument("--children", type=float, metavar="N", help="set children_per_second in NEW's SDK")
    options = parser.parse_args()
    if not (0 <= options.telemetry <= 1 and options.width > 0 and 0 < options.turn <= TURN_S):
        parser.error(
            f"--telemetry must be 0 to 1, --width must be above 0, and --turn must be above 0 and at most {TURN_S}"
        )
    if options.rounds < INTERVAL_SAMPLES_MIN or min(options.pairs, *options.concurrency) < 1:
        parser.error(f"--rounds must be at least {INTERVAL_SAMPLES_MIN}, and --pairs and --concurrency at least 1")
    for path, package in itertools.product((options.old, options.new), PACKAGES):
        # Python would silently fall back to the installed package.
        if not any(os.path.isdir(f"{folder}/{package}") for folder in path.split(os.pathsep)):
            parser.error(f"{path} has no package {package}; create a build with pip install --no-deps --target")
    ends = time.monotonic() + 60 * options.minutes
    old = Side(options.old, options.telemetry, turn_s=options.turn)
    new = Side(
        options.new,
        options.telemetry,
        telemetry=options.telemetry > 0,
        children=options.children and min(options.children, sys.float_info.max),  # JSON has no infinity
        turn_s=options.turn,
    )
    if new.telemetry:
        new.export_s = export_cost_s(new)
        print(f"One export of metrics by all processes takes {1000 * new.export_s:.0f} ms of CPU.\n")
    samples: dict[tuple[int, str], list[list[float]]] = {}
    wide = options.concurrency
    for done, order in enumerate(itertools.cycle((1, -1)), 1):
        for key, values in one_round([old, new][::order], wide, options.pairs).items():
            samples.setdefault(key, []).append(values[::order])
        if done >= options.rounds:
            widths = {callers: round(width(samples[callers, CPU]), 4) for callers in wide}
            print(f"{done} rounds; interval widths of CPU time, by number of callers: {widths}", file=sys.stderr)
            wide = [callers for callers in wide if widths[callers] >= options.width]
            if not wide or time.monotonic() > ends:
                break
    print_table(samples)
    if wide:
        sys.exit(f"an interval is still wider than {options.width}: raise --minutes, or use a quieter machine")


if __name__ == "__main__":
    if sys.argv[1:2] == ["--serve"]:
        serve_with_two_leaders(msgspec.json.decode(sys.argv[2], type=Side))
    else:
        main()
