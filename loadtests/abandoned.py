"""Measure how long each single-file client keeps its lock when it is killed, frozen, or busy with one long step.

All programs run at the same time, with their default options and a TTL of 10 s. A signal reaches all processes of a
program just after its first resume, when its lock has the most time left. The step begins with the grant. It blocks
Node's event loop and keeps Ruby's GVL. A result with ">" means that the lock was still held when the run ended.
"""

from __future__ import annotations

import argparse
import contextlib
import signal
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import holdfast.sync
from holdfast.cluster import LocalCluster, Shape
from loadtests.harness.tables import numbers, show, table_of
from tests.system.languages.scenario import CLIENTS
from tests.system.languages.workers import TTL_S, Client, Worker, build

FAULTS = {"killed": signal.SIGKILL, "frozen": signal.SIGSTOP, "in one step": None}
START_INTERVAL_S = 0.3
"""The time between the programs' starts, so that they do not compete for the processor."""


def seconds_kept(client: Client, cluster: LocalCluster, fault: signal.Signals | None, limit_s: float) -> str:
    """Return the time from the fault, or from the start of the step, until a waiter gets the lock."""
    with (
        holdfast.sync.connect(cluster.url, cluster.api_key) as rival,
        Worker(client, cluster, step_s=0.05 if fault else 2 * limit_s, BLOCK="" if fault else "1") as worker,
    ):
        worker.await_grant()
        if fault:
            worker.keeps_lock(0.75 * TTL_S)
            worker.signal_all(fault)
        start = time.monotonic()
        with contextlib.suppress(holdfast.LockTimeout), rival.lock(worker.name, wait=limit_s):
            return f"{time.monotonic() - start:.1f}"
        return f"> {limit_s:g}"


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m loadtests.abandoned", description=__doc__)
    parser.add_argument("--seconds", type=float, default=660, help="the longest wait for a lock (default: %(default)s)")
    parser.add_argument("--baseline", type=Path, metavar="CHECKOUT", help="also run the clients of this checkout")
    options = parser.parse_args()
    sources = {"": CLIENTS} | ({" (baseline)": options.baseline / "clientsdk/languages"} if options.baseline else {})
    with contextlib.ExitStack() as stack:
        clients = {
            client.name + label: client
            for label, source in sources.items()
            for client in build(Path(stack.enter_context(tempfile.TemporaryDirectory())), source)
            if client.has_default_options
        }
        cluster = stack.enter_context(LocalCluster(shape=Shape(1, 1, 1)))
        pool = stack.enter_context(ThreadPoolExecutor(len(clients) * len(FAULTS)))
        runs = {}
        for name, client in clients.items():
            for column, fault in FAULTS.items():
                runs[name, column] = pool.submit(seconds_kept, client, cluster, fault, options.seconds)
                time.sleep(START_INTERVAL_S)
    table = table_of(f"Seconds for which a holder keeps a lock with a TTL of {TTL_S} s", ["client"])
    numbers(table, FAULTS)
    for name in sorted(clients):
        table.add_row(name, *(runs[name, column].result() for column in FAULTS))
    show(table)


if __name__ == "__main__":
    main()
