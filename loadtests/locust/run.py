"""Run a Locust load test against a new local cluster: ``python -m loadtests.locust.run --scenario hot``.

The output directory gets Locust's HTML report and log, ``figures.json``, ``report.json``, ``report.md`` and a chart.
The exit code is 1 if any request failed. Rejections with status 429 or 503 do not count as failures.
"""

from __future__ import annotations

import argparse
import math
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import ExitStack
from datetime import UTC, datetime
from pathlib import Path

import msgspec

from holdfast.cluster import ClusterError, LocalCluster
from holdfast_cli.bench import report as bench_report
from holdfast_common.protocol.installation import uncompiled_advice
from loadtests.harness.local_agent import local_agent
from loadtests.harness.tables import Recorded, show
from loadtests.harness.workers import RunFailed

from . import fleet_mix, fleet_report, report
from .catalogue import INTERFACES, SCENARIOS, SHAPES, user_classes
from .figures import Figures
from .monitor import Monitor, Watched
from .verdict import Bounds

ROOT = Path(__file__).parents[2]
LOCUSTFILE = Path(__file__).with_name("locustfile.py")
FINISH_S = 15
"""The time that users get to finish their current step, so that they leave no locks held."""
SLACK_S = 240.0
"""The time that Locust gets to start, and to delete its tenants at the end."""
POLL_S = 0.1
LOG_TAIL_LINES = 15


class LoadFailed(Exception):
    """Locust exited abnormally or did not exit in time. Its log shows the reason."""


def run(options: argparse.Namespace, out: Path) -> report.Report:
    """Run the test and write its report. Raises :class:`LoadFailed`, or ``ClusterError`` if the cluster does not
    start."""
    words = ["--scenario", ", ".join(options.scenario), "--shape", options.shape]
    words += ["-u", str(options.users), "--rate", str(options.rate)]
    words += ["--tenants", str(options.tenants), "--plan", options.plan, "--tenant-rate", str(options.tenant_rate)]
    words += ["--processes", str(options.workers)] if options.workers else []
    words += ["-f", str(LOCUSTFILE), *user_classes(options.through, options.scenario)]
    if options.scenario == ["fleet"]:
        return _run_fleet(options, words, out)
    with LocalCluster(tls=options.tls) as cluster:
        servers = [Watched(name, pid) for name, pid in cluster.pids.items()]
        run_locust(cluster, servers, words, options.seconds, out)
    return report.make(out, Bounds(options.p99_ms, options.refused))


def _run_fleet(options: argparse.Namespace, words: list[str], out: Path) -> report.Report:
    """Run the fleet with and without cache and agents, each on a new cluster, and add the comparison to the report."""
    quota = math.ceil(fleet_mix.NOISY_QUOTA * options.rate * options.users / fleet_mix.TENANTS)
    words, runs, reports = ["--noisy-rate", str(quota), *words], {}, []
    for name, count, folder in ("with cache and agents", fleet_mix.AGENTS, out), ("without", 0, out / "without"):
        with LocalCluster(tls=options.tls) as cluster, ExitStack() as stack:
            agents = {
                url: agent.pid for agent, url in (stack.enter_context(local_agent(cluster)) for _ in range(count))
            }
            pids = cluster.pids | {f"agent {number}": pid for number, pid in enumerate(agents.values(), 1)}
            meter = fleet_report.FleetMeter(cluster, agents, options.seconds)
            figures = run_locust(
                cluster, [Watched(*each) for each in pids.items()], words, options.seconds, folder,
                variables={fleet_mix.AGENTS_VARIABLE: " ".join(agents)}, meanwhile=meter.measure,
            )  # fmt: skip
        runs[name] = figures, meter
        reports.append(report.make(folder, Bounds(options.p99_ms, options.refused)))
    tables = fleet_report.tables(runs)
    show(*tables)
    with (out / "report.md").open("a") as page:
        page.writelines(f"\n## {table.title}\n\n{Recorded.of(table).markdown()}\n" for table in tables)
    return msgspec.structs.replace(reports[0], failed=sum(each.failed for each in reports))


def run_locust(
    cluster: LocalCluster,
    servers: Iterable[Watched],
    words: list[str],
    seconds: int,
    out: Path,
    *,
    variables: Mapping[str, str] | None = None,
    meanwhile: Callable[[Monitor], None] = lambda _: None,
) -> Figures:
    """Run Locust with the options in ``words``, call ``meanwhile``, and return the results, which are also in ``out``.

    ``variables`` are added to Locust's environment. Raises :class:`LoadFailed`.
    """
    out.mkdir(parents=True, exist_ok=True)
    (out / report.FIGURES).unlink(missing_ok=True)
    deadline = time.monotonic() + seconds + FINISH_S + SLACK_S
    with (out / "locust.log").open("wb") as log:
        load = subprocess.Popen(
            [*_command(seconds, out), *words],
            cwd=ROOT,
            env={**os.environ, **cluster.environment, "LOCUST_HOST": cluster.http_url, **(variables or {})},
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=subprocess.STDOUT,
            process_group=0,
            preexec_fn=cluster.guardian.enlist,  # noqa: PLW1509 - the hook takes no locks
        )
    try:
        with Monitor(servers, load.pid) as monitor:
            meanwhile(monitor)
            _await_end(load.pid, deadline, out)
    finally:
        os.killpg(load.pid, signal.SIGKILL)
        cluster.guardian.drop(load.pid)
        load.wait()
    if not (out / report.FIGURES).exists():
        raise LoadFailed(f"Locust exited with code {load.returncode} and wrote no results{_tail(out)}")
    figures = _complete(out / report.FIGURES, monitor)
    if load.returncode and not figures.failed:
        raise LoadFailed(f"Locust exited with code {load.returncode}{_tail(out)}")
    return figures


def _await_end(pid: int, deadline: float, out: Path) -> None:
    """Wait for Locust to exit without reaping it, so that its ID is not reused before the guardian has dropped it."""
    while os.waitid(os.P_PID, pid, os.WEXITED | os.WNOHANG | os.WNOWAIT) is None:
        if time.monotonic() > deadline:
            raise LoadFailed(f"Locust did not exit in time{_tail(out)}")
        time.sleep(POLL_S)


def _command(seconds: int, out: Path) -> list[str]:
    words = [sys.executable, "-m", "locust", "--headless", "--only-summary", "-t", f"{seconds}s"]
    words += ["--html", str(out / "locust.html"), "--stop-timeout", str(FINISH_S)]
    return [*words, "--figures", str(out / report.FIGURES)]


def _complete(path: Path, monitor: Monitor) -> Figures:
    figures = Figures.read(path)
    figures.used = monitor.used
    figures.machine = msgspec.to_builtins(bench_report.machine())
    figures.machine["servers"] = "not compiled" if uncompiled_advice() else "compiled"
    figures.commit = bench_report.commit()
    path.write_bytes(msgspec.json.encode(figures))
    return figures


def _tail(out: Path) -> str:
    lines = (out / "locust.log").read_text(errors="replace").splitlines()[-LOG_TAIL_LINES:]
    return "".join(f"\n  {line}" for line in lines)


def parse_options(words: list[str] | None = None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m loadtests.locust.run", description=__doc__)
    add = parser.add_argument
    add(
        "--scenario",
        type=_some_of(SCENARIOS),
        default=["uncontended"],
        help=f"comma-separated scenarios: {', '.join(SCENARIOS)}",
    )
    add(
        "--through",
        type=_some_of(INTERFACES),
        default=["sdk"],
        help=f"comma-separated interfaces: {', '.join(INTERFACES)}",
    )
    add("--shape", choices=SHAPES, default="steps", help="how the number of users changes over time")
    add("--users", type=int, default=200, help="peak number of users")
    add("--seconds", type=int, default=60, help="duration of the test in seconds")
    add("--rate", type=float, default=10.0, help="maximum scenario steps per second for each user")
    add("--workers", type=int, default=0, help="number of Locust worker processes; 0 runs Locust in a single process")
    add(
        "--tenants",
        type=int,
        default=2,
        help="number of tenants to spread the users over; the noisy scenario needs two",
    )
    add("--plan", default="unlimited", help="plan of the tenants: free, standard or unlimited")
    add(
        "--tenant-rate",
        type=int,
        default=0,
        help="operations per second allowed for each tenant; 0 uses the plan's limit",
    )
    add("--tls", action="store_true", help="use TLS on every connection of the cluster")
    add("--p99-ms", type=float, default=Bounds().p99_ms, help="highest acceptable p99 latency in milliseconds")
    add("--refused", type=float, default=Bounds().refused, help="highest acceptable fraction of rejected requests")
    add("--out", type=Path, default=None, help="directory for the report (default: a new one in load-reports/)")
    options = parser.parse_args(words)
    if "fleet" in options.scenario:
        parser.set_defaults(shape="soak", users=fleet_mix.USERS, tenants=fleet_mix.TENANTS)
        options = parser.parse_args(words)
        if (options.scenario, options.through) != (["fleet"], ["sdk"]):
            parser.error("the fleet scenario must run alone, and through the SDK")
        if options.tenants < 2 or options.seconds < fleet_report.SECONDS_MIN:
            parser.error(f"the fleet scenario needs at least --tenants 2 and --seconds {fleet_report.SECONDS_MIN}")
    if "bulk" in options.scenario and options.through != ["sdk"]:
        parser.error("the bulk scenario must run through the SDK, because it calls lock_all")
    if "noisy" in options.scenario and options.tenants < 2:
        parser.error("the noisy scenario needs --tenants 2 or more: a flooding tenant and a quiet one")
    return options


def _some_of(known: Collection[str]) -> Callable[[str], list[str]]:
    def parse(text: str) -> list[str]:
        found = text.split(",")
        if unknown := [each for each in found if each not in known]:
            raise argparse.ArgumentTypeError(
                f"must be a comma-separated list of {', '.join(known)}, got {unknown[0]!r}"
            )
        return found

    return parse


def main() -> int:
    options = parse_options()
    stamp = datetime.now(UTC).strftime("%Y%m%dT%H%M%SZ")
    what = "-".join([*options.scenario, *options.through, options.shape])
    out = options.out or Path("load-reports") / f"{what}-{stamp}"
    try:
        made = run(options, out.absolute())
    except (LoadFailed, RunFailed, ClusterError) as why:
        print(why, file=sys.stderr)
        return 2
    print(f"{made.verdict}\n{made.failed} failures. Report: {out / 'report.md'}")
    return 1 if made.failed else 0


if __name__ == "__main__":
    sys.exit(main())
