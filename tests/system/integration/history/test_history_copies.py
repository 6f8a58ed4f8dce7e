"""No documented change of the nodes loses the history, and a recorder that does not work is reported."""

from __future__ import annotations

import json
import os
import shutil
import signal
import statistics
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

import holdfast.sync
from holdfast.cluster import LocalCluster, Shape
from holdfast_shard.recorder.channel import FILE
from tests.support.history import WITH_HISTORY, await_stats, recorder_of
from tests.support.old_history import DAYS, add_old_rows, count_old_rows
from tests.support.polling import wait_until
from tests.system.integration import running

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]


def run(cluster: LocalCluster, *arguments: str) -> Any:
    done = running.holdfast(*arguments, "--json", environment=os.environ | cluster.environment, timeout_s=700)
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


def old_usage(cluster: LocalCluster) -> list[Any]:
    """Return the days of all tenants but the one that the test uses."""
    return [day for day in run(cluster, "usage", "--since", "400d") if day["tenant"] != "default"]


def directory_of(cluster: LocalCluster, node: int) -> Path:
    arguments = cluster.nodes[node].arguments
    return Path(arguments[arguments.index("--data") + 1])


def form_with_history(data: Path, shape: Shape, *, tenants: int, size_bytes: int) -> tuple[int, int]:
    """Form a cluster whose recorders all have the same old rows, and return the numbers of those."""
    with LocalCluster(data, shape=shape, **WITH_HISTORY) as cluster:
        await_stats(cluster, lambda stats: stats["total"])
    first = data / "node-1"
    add_old_rows(first, tenants=tenants, size_bytes=size_bytes)
    for other in set(data.glob(f"node-*/{FILE}")) - {first / FILE}:
        other.with_name(f"{FILE}-wal").unlink(missing_ok=True)
        shutil.copy(first / FILE, other)
    return count_old_rows(first)


def replace_disk(cluster: LocalCluster, node: int) -> None:
    token = run(cluster, "node", "token")["token"]
    cluster.kill(node, signal.SIGTERM)
    cluster.nodes[node].wait(time.monotonic() + 60)
    shutil.rmtree(directory_of(cluster, node))
    cluster.add_node(token, replaces=node, timeout_s=120)
    assert run(cluster, "cluster", "wait")["settled"]


def replace_machine(cluster: LocalCluster, node: int) -> None:
    cluster.add_node(run(cluster, "node", "token")["token"], timeout_s=120)
    run(cluster, "node", "remove", str(node), "--yes")
    cluster.nodes.pop(node).kill()
    assert run(cluster, "cluster", "wait")["settled"]


def history_warnings(cluster: LocalCluster) -> list[str]:
    def healthy_status() -> Any:
        done = running.holdfast("status", "--json", environment=os.environ | cluster.environment)
        return done.returncode == 0 and json.loads(done.stdout)

    status = wait_until(healthy_status, "a status without problems", 60, interval_s=0.25)
    return [text for text in status["warnings"] if "history" in text]


def test_new_disk_has_the_whole_history_once_the_cluster_has_settled(tmp_path: Path) -> None:
    rows = form_with_history(tmp_path, Shape(3, 1, 3), tenants=2, size_bytes=16 << 20)
    with LocalCluster(tmp_path, history_size="64MiB") as cluster:
        replace_disk(cluster, 1)
        cluster.router.kill()  # Nothing is copied from now on.
        new = directory_of(cluster, 4)
    assert count_old_rows(new) == rows


def test_only_recorder_hands_over_its_rows_before_its_node_leaves(tmp_path: Path) -> None:
    rows = form_with_history(tmp_path, Shape(1, 1, 1), tenants=2, size_bytes=16 << 20)
    with LocalCluster(tmp_path, history_size="64MiB") as cluster:
        usage = old_usage(cluster)
        replace_machine(cluster, 1)
        assert (old_usage(cluster), len(usage), history_warnings(cluster)) == (usage, 2 * DAYS, [])
        new = directory_of(cluster, 2)
    assert count_old_rows(new) == rows


def test_recorder_that_hangs_does_not_prevent_a_removal() -> None:
    with LocalCluster(shape=Shape(1, 1, 1), **WITH_HISTORY) as cluster:
        await_stats(cluster, lambda stats: stats["total"])
        cluster.add_node(run(cluster, "node", "token")["token"], timeout_s=120)
        wait_until(lambda: recorder_of(cluster, 1), "a recorder", 60).suspend()
        run(cluster, "node", "remove", "1", "--yes", "--timeout", "90s")


def test_missing_sqlite_is_named_by_status_and_the_log(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "_sqlite3.py").write_text("raise ModuleNotFoundError(\"No module named '_sqlite3'\")")
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join(filter(None, (str(tmp_path), os.environ.get("PYTHONPATH")))))
    with LocalCluster(shape=Shape(1, 1, 1), **WITH_HISTORY) as cluster:
        (warning,) = wait_until(lambda: history_warnings(cluster), "a warning", 60)
        assert warning.startswith("the history recorder of node 1 has stopped: ")
        assert "the module sqlite3" in warning
        assert "the module sqlite3" in cluster.nodes[1].log.read_text()
        assert run(cluster, "cluster", "wait")["settled"]


@contextmanager
def cycling(cluster: LocalCluster) -> Iterator[list[float]]:
    """Cycle locks inside the block, and collect the milliseconds of each cycle. A failed call fails the block."""
    times_ms: list[float] = []
    is_done = threading.Event()

    def cycle() -> None:
        with holdfast.sync.connect(cluster.url, cluster.api_key) as client, client.lock("kept", ttl=30):
            while not is_done.wait(0.005):
                started_s = time.perf_counter()
                with client.lock(f"orders/{len(times_ms) % 100}"):
                    pass
                times_ms.append(1000 * (time.perf_counter() - started_s))

    with ThreadPoolExecutor(1) as pool:
        result = pool.submit(cycle)
        try:
            yield times_ms
        finally:
            is_done.set()
        result.result()


def describe(times_ms: list[float]) -> str:
    p99_ms = statistics.quantiles(times_ms, n=100)[98]
    return f"{len(times_ms)} lock cycles, median {statistics.median(times_ms):.1f} ms, p99 {p99_ms:.1f} ms"


@pytest.mark.soak
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("replace", [replace_disk, replace_machine])
def test_usage_of_every_day_survives_the_replacement_of_all_nodes(tmp_path: Path, replace: Any) -> None:
    rows = form_with_history(tmp_path, Shape(3, 2, 3), tenants=100, size_bytes=200 << 20)
    print(f"\n{replace.__name__}, with {(tmp_path / 'node-1' / FILE).stat().st_size >> 20} MiB of history")
    with LocalCluster(tmp_path, history_size="1GiB") as cluster:
        usage = old_usage(cluster)
        assert len(usage) == 100 * DAYS
        with cycling(cluster) as times_ms:
            time.sleep(10)
        print(f"before: {describe(times_ms)}")
        with cycling(cluster) as times_ms:
            for node in (1, 2, 3):
                started_s, first = time.monotonic(), len(times_ms)
                replace(cluster, node)
                print(f"node {node}: waited {time.monotonic() - started_s:.1f} s, {describe(times_ms[first:])}")
        print(f"all replacements: {describe(times_ms)}")
        assert (old_usage(cluster), history_warnings(cluster)) == (usage, [])
        directories = [directory_of(cluster, node) for node in (4, 5, 6)]
    assert list(map(count_old_rows, directories)) == [rows] * 3
