"""Runs the command ``holdfast bench --mode bulk`` against a local cluster."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import tempfile
from collections.abc import Callable
from functools import partial
from pathlib import Path

import msgspec

from holdfast.cluster import LocalCluster
from holdfast_cli.bench.bulk import BulkReport, BulkSpec
from holdfast_cli.bench.spawning import require_pipe
from loadtests.harness.cpu import with_children
from loadtests.harness.leaders import leader_of
from loadtests.harness.workers import RunFailed

from .runs import Run, Servers

PROGRESS = re.compile(r"holdfast: ([\d,]+) (of [\d,]+ )?operations after")


def run(cluster: LocalCluster, spec: BulkSpec, kill_at: int | None = None) -> Run:
    def kill_leader() -> Callable[[], None]:
        cluster.kill(node := leader_of(cluster, 1))
        print(f"killed node {node}, the leader of group 1", file=sys.stderr)
        return partial(cluster.restart, node)

    command = [str(Path(sys.executable).with_name("holdfast")), "bench", "--mode", "bulk", "--json"]
    command += [f"--{name}={value}" for name, value in msgspec.structs.asdict(spec).items() if value is not None]
    servers = None
    with tempfile.TemporaryFile() as output:
        environment = os.environ | cluster.environment
        with subprocess.Popen(command, env=environment, stdout=output, stderr=subprocess.PIPE) as process:
            try:
                for line in map(bytes.decode, require_pipe(process.stderr)):
                    if progress := PROGRESS.match(line):
                        # The first message marks the start of the load.
                        servers = servers or Servers(lambda: with_children(cluster.pids.values()), kill_leader, kill_at)
                        servers.on_progress(int(progress[1].replace(",", "")))
                    if kill_at or not progress:
                        print(line, end="", file=sys.stderr)
            except BaseException:
                process.kill()
                raise
        output.seek(0)
        printed = output.read()
    if servers is None or not printed:
        raise RunFailed(f"holdfast bench has exited with code {process.returncode}")
    report = msgspec.json.decode(printed, type=BulkReport)
    return Run(
        spec.names, report.operations, report.seconds, servers.finish(), report.longest_pause_ms / 1000,
        report.slowest_call_ms / 1000, sum(report.errors.values()), report.violations,
    )  # fmt: skip
