"""A local cluster waits while its nodes make progress, and no longer."""

from __future__ import annotations

import itertools
import math
import sys

import msgspec
import pytest

from holdfast.cluster import ClusterError, LocalCluster, Shape, local

pytestmark = pytest.mark.long

STALL_S = 5.0
READING = """
import os, sys, time
for _ in range(70):
    with open("/dev/zero", "rb") as file:
        file.read(1 << 20)
    time.sleep(0.1)  # The slow start is the subject of the test.
os.execv(sys.argv[1], sys.argv[1:])
"""


@pytest.fixture(autouse=True)
def short_patience(monkeypatch):
    monkeypatch.setattr(local, "START_TIMEOUT_S", STALL_S)


def cluster_after(program, **options):
    """Return a cluster whose node first runs this program."""

    class Delayed(LocalCluster):
        def node_prefix(self, number):
            return [sys.executable, "-c", program]

    return Delayed(shape=Shape(1, 1, 1), history_size=0, **options)


def test_node_that_keeps_reading_is_awaited_and_its_progress_is_reported():
    reports = []
    with cluster_after(READING, on_progress=reports.append):
        assert "node 1 is loading its journal and snapshots" in reports[0]


def test_explicit_timeout_ends_the_wait_despite_progress():
    with pytest.raises(ClusterError, match="did not listen in time"):
        cluster_after(READING).start(3)


def test_node_that_does_nothing_fails_the_start():
    with pytest.raises(ClusterError, match="node 1 did not listen in time, with no progress for 5 s"):
        cluster_after("import signal; signal.pause()").start()


def test_only_entries_of_groups_that_do_not_serve_count_as_progress(monkeypatch):
    reports, applied = [], itertools.count()
    with LocalCluster(shape=Shape(1, 1, 1), history_size=0, on_progress=reports.append) as cluster:
        status = cluster.status()

        def replaying(timeout_s):
            """Let group 1 replay until the third report, which comes after ``STALL_S``. Group 0 goes on writing."""
            meta, shard = sorted(status.nodes[0].groups, key=lambda each: each.group)
            meta.applied, shard.ready = next(applied), False
            shard.applied, shard.last = shard.applied + (len(reports) < 3), 10_000
            return msgspec.convert(msgspec.to_builtins(status), type(status))

        reports.clear()
        monkeypatch.setattr(cluster, "status", replaying)
        with pytest.raises(ClusterError, match=r"with no progress for 5 s: groups \[1\] have no leader"):
            cluster.ready(math.inf)
    assert len(reports) == 3
    assert "replaying their logs" in reports[0]
