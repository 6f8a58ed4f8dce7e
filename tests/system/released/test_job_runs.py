"""The history records the runs of jobs only from level 11 on, so a rollback before the raise finds it whole."""

from __future__ import annotations

import json
import os
import sqlite3
import subprocess
import sys
from contextlib import closing

import pytest

from holdfast_common.protocol.history import RUN_KINDS
from tests.support.polling import wait_until

from ..integration.running import holdfast
from .checkout import LAST_RELEASE, check_out, environment_of
from .mixed_cluster import Servers

TODAY = dict(os.environ)
PROGRAM = """
import contextlib, json, sys
import holdfast, holdfast.sync

prefix, windows = sys.argv[1], {}
with holdfast.sync.connect(timeout=60) as client:
    for name, retry in (("plain", False), ("retry", True)):
        with contextlib.suppress(KeyError), client.once(f"{prefix}/{name}", every=3600, retry=retry) as run:
            windows[run.name] = int(1000 * run.window)
            raise KeyError
    with client.once(f"{prefix}/succeeds", every=3600, retry=True) as run:
        windows[run.name] = int(1000 * run.window)
    with contextlib.suppress(holdfast.LockLost), client.lock(f"{prefix}/lost"):
        client.force_release(f"{prefix}/lost", now=True)
print(json.dumps(windows))
"""


@pytest.mark.long
@pytest.mark.timeout(300)
def test_rollback_before_the_raise_loses_no_history_and_the_raise_records_the_runs_of_both_sdks(tmp_path):
    before = environment_of(check_out(LAST_RELEASE, tmp_path / "released"))

    def start(release):
        servers.start("node-1", release, "--history-size", "64MiB", "--history-interval", "0.5")
        servers.start("router-1", release)
        wait_until(lambda: servers.run("status").returncode == 0, "the cluster to serve", 60)

    def stop():
        for name in ("router-1", "node-1"):
            servers.stop(name)

    def work(release, prefix):
        command, environment = [sys.executable, "-c", PROGRAM, prefix], release | servers.environment
        done = subprocess.run(command, env=environment, cwd=tmp_path, capture_output=True, check=False)
        assert done.returncode == 0, done.stderr
        return json.loads(done.stdout)

    def await_rows(field, count, release, *arguments):
        def check():
            done = holdfast(*arguments, "--json", environment=release | servers.environment)
            return done.returncode == 0 and len(rows := json.loads(done.stdout)[field]) >= count and rows

        return wait_until(check, f"{count} {field}", 60)

    with closing(Servers(tmp_path, before, node_count=1)) as servers:
        start(TODAY)
        windows = work(TODAY, "first")
        losses = await_rows("records", 1, TODAY, "locks", "lost")
        shown = servers.run("jobs", "first/succeeds")
        assert ("succeeded" in shown.stdout, "'holdfast upgrade'" in shown.stderr) == (True, True), shown.stderr
        assert servers.result_of("jobs")["jobs"][-1]["window_ms"] in (windows["first/succeeds"], None)
        stop()
        with closing(sqlite3.connect(tmp_path / "cluster/node-1/history.sqlite")) as db:
            assert db.execute("SELECT * FROM kind_sizes WHERE kind IN (?, ?)", RUN_KINDS).fetchall() == []

        start(before)
        assert await_rows("records", 1, before, "locks", "lost") == losses
        stop()

        start(TODAY)
        assert servers.run("upgrade", "--yes").returncode == 0
        windows = work(before, "old") | work(TODAY, "new") | {"old/retry": None}
        runs = {run["name"]: run for run in await_rows("runs", 4, TODAY, "jobs", "--failed")}
        runs |= {name: await_rows("runs", 1, TODAY, "jobs", name)[0] for name in ("old/succeeds", "new/succeeds")}
        if runs["old/succeeds"]["window_ms"] is None:  # In the last second of a window, the mark has the call's time.
            assert (runs["old/succeeds"]["started_ms"] - 2000) % 3_600_000 > 3_595_000
            windows["old/succeeds"] = None
        assert {name: run["window_ms"] for name, run in runs.items()} == windows
        assert await_rows("records", 3, TODAY, "locks", "lost")[-1:] == losses
