"""Run a soak through Locust against a new local cluster, and judge it: ``python -m loadtests.soak``.

The exit code is 0 if the soak has passed, 1 if it has failed, and 2 if it could not run.

To pass, the quiet tenants must complete enough operations, none of which may fail or be rejected. Only the users who
poll for jobs may find a lock held. The noisy tenant must be both served and rejected in each half of the run. The grant
checker must find no violation, the cluster must settle with equal replicas and without a traceback, the history must
show the run, and every process must level off.

With ``--connections``, the soak instead ages a cluster with TLS: connections, tenants, keys, leaders, certificates and
the collector come and go. To pass, no process may keep growing in memory, descriptors or threads.
"""

from __future__ import annotations

import argparse
import asyncio
import sys
import time
from datetime import UTC, datetime
from pathlib import Path

import msgspec
from rich.table import Table

from holdfast.cluster import ClusterError
from holdfast.errors import HoldfastError
from loadtests.harness.local_agent import local_agent
from loadtests.harness.pools import add_pools, pool_names
from loadtests.harness.servers import PeerFailed
from loadtests.harness.tables import numbers, show, table_of
from loadtests.locust import report
from loadtests.locust.figures import Figures
from loadtests.locust.monitor import Monitor, Watched
from loadtests.locust.run import LOCUSTFILE, LoadFailed, run_locust
from loadtests.locust.verdict import Bounds

from . import plan
from .aging import rounds
from .aging import verdict as aging
from .cluster import SoakCluster
from .verdict import Check, Course, all_growths, checks

USERS_FILE = Path(__file__).with_name("users.py")
COURSE = "course.json"


def run(options: argparse.Namespace, out: Path) -> None:
    """Run the soak, and write its results and the servers' logs to ``out``."""
    course = Course(options.operations)
    with SoakCluster() as cluster, local_agent(cluster) as (agent, agent_url):
        asyncio.run(add_pools(cluster, plan.POOLS))

        def meanwhile(monitor: Monitor) -> None:
            began = time.time()
            try:
                time.sleep(plan.REPLACED_AT * options.seconds)
                course.replacement = cluster.replace_node(monitor)
                time.sleep(max(began + plan.HISTORY_AT * options.seconds - time.time(), 0))
                course.history = asyncio.run(cluster.history(int(began * 1000)))
            except (ClusterError, HoldfastError) as error:
                course.troubles.append(str(error))

        watched_agent = Watched("agent", agent.pid, (agent.log.parent,))
        variables = {plan.AGENT_VARIABLE: agent_url, "HOLDFAST_HELD_BY": "agent"}
        try:
            servers, words = [*cluster.watched(), watched_agent], _locust_options(options)
            run_locust(cluster, servers, words, options.seconds, out, variables=variables, meanwhile=meanwhile)
        finally:
            cluster.save_logs(out, agent.log)
        course.servers = [server.name for server in (*cluster.watched(), watched_agent)]
        course.troubles += cluster.troubles(out)
    (out / COURSE).write_bytes(msgspec.json.encode(course))


def _locust_options(options: argparse.Namespace) -> list[str]:
    words = ["-f", f"{LOCUSTFILE},{USERS_FILE}", "--scenario", "mixed users", "--shape", "soak"]
    words += ["--tenants", str(plan.TENANTS), "--plan", "standard", "--noisy-rate", str(plan.NOISY_RATE)]
    words += ["--pools", ",".join(pool_names(plan.POOLS))]
    return [*words, "--rate", str(options.rate), "-u", str(sum(plan.USERS.values())), *plan.USERS]


def judge(out: Path) -> bool:
    """Print the verdict on the results in ``out``, and return whether the soak has passed."""
    figures = Figures.read(out / report.FIGURES)
    course = msgspec.json.decode((out / COURSE).read_bytes(), type=Course)
    table = table_of("Levels in each third of the run", ["process", "resource"])
    numbers(table, ["first", "middle", "last", "allowed rise"])
    for growth in all_growths(figures, course):
        resource = growth.resource
        levels = (f"{level:,.1f}" for level in (growth.first, growth.middle, growth.last, resource.allowed))
        table.add_row(growth.process, f"{resource.field} {resource.unit}", *levels)
    show(table)
    print(f"{report.make(out, Bounds()).verdict} Report: {out / 'report.md'}")
    return _show_checks(
        f"Checks of a soak with {plan.TENANTS:,} tenants in {plan.POOLS} pools", checks(figures, course)
    )


def _memory_table(results: aging.Results) -> Table:
    table = table_of("Memory in the second half of the run, in MiB", ["process"])
    numbers(table, ["live: last", "rise", "pinned: last", "rise", "peak: last", "rise", "allowed rise", "most garbage"])
    rises = {(each.process, each.resource): each for each in aging.rises(results.rounds)}
    for process in dict.fromkeys(process for process, _ in rises):
        live, pinned, peak = (rises[process, resource] for resource in ("live", "pinned", "memory"))
        garbage = max(each.used[process].garbage for each in aging.second_half(results.rounds))
        values = live.last, live.rise, pinned.last, pinned.rise, peak.last, peak.rise, live.allowed, garbage
        table.add_row(process, *(f"{value:z,.1f}" for value in values))
    return table


def check_aging(out: Path) -> bool:
    """Print the verdict on the aging soak in ``out``, and return whether it has passed."""
    results = msgspec.json.decode((out / aging.RESULTS).read_bytes(), type=aging.Results)
    table = table_of("Growth in the second half of the run, with memory in MiB", ["process", "resource"])
    numbers(table, ["last", "rise", "allowed rise"])
    for process, resource, *values in aging.rises(results.rounds):
        table.add_row(process, resource, *(f"{value:z,.1f}" for value in values))
    types = table_of("Python objects that grew most in the second half of the run", ["process", "type"])
    numbers(types, ["rise in KiB"])
    for process, kind, rise in aging.growing_types(results.rounds):
        types.add_row(process, kind, f"{rise / 1024:,.0f}")
    show(_memory_table(results), table, types)
    return _show_checks("Checks of an aging soak", aging.checks(results))


def _show_checks(title: str, found: list[Check]) -> bool:
    passed = all(check.passed for check in found)
    table = table_of(title, ["result", "check"])
    for check in found:
        table.add_row("ok" if check.passed else "FAIL", check.text)
    show(table)
    print(f"The soak has {'passed' if passed else 'failed'}.")
    return passed


def parse_options(words: list[str] | None = None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m loadtests.soak", description=__doc__)
    add = parser.add_argument
    add("--seconds", type=int, default=plan.SECONDS, help="duration of the load (default: %(default)s)")
    add("--operations", type=int, default=plan.OPERATIONS, help="fewest operations that pass (default: %(default)s)")
    add("--rate", type=float, default=10.0, help="speed of all users; 10 asks for about 3,400 operations per second")
    add("--connections", type=int, help="age the cluster with this many connections, instead of running Locust")
    add("--out", type=Path, help="directory for the results (default: a new one in load-reports/)")
    add("--again", type=Path, metavar="DIRECTORY", help="run nothing, and judge the results of an earlier soak")
    return parser.parse_args(words)


def main() -> int:
    options = parse_options()
    out = options.again or options.out or Path("load-reports") / f"soak-{datetime.now(UTC):%Y%m%dT%H%M%SZ}"
    try:
        if not options.again:
            (out / aging.RESULTS).unlink(missing_ok=True)
            if options.connections:
                print(f"The soak opens {options.connections:,} connections, and writes to {out}.", flush=True)
                rounds.run(options.connections, out.absolute())
            else:
                print(f"The soak takes {options.seconds} s, and writes to {out}.", flush=True)
                run(options, out.absolute())
        passed = check_aging(out) if (out / aging.RESULTS).exists() else judge(out)
        return 0 if passed else 1
    except (LoadFailed, ClusterError, PeerFailed, OSError) as why:
        print(why, file=sys.stderr)
        return 2


if __name__ == "__main__":
    sys.exit(main())
