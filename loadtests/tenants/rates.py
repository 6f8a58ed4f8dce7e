"""Check that three routers enforce one tenant's rate limit while their shared Redis is killed and restarted.

Run ``python -m loadtests.tenants.rates [--window 30]``. SDK clients send more than the limit to all three routers. The
command prints one JSON object with the rates of completed and admitted operations in five windows: Redis is running, is
killed halfway through, is down, is restarted empty halfway through, and is running again. It also prints them as a
table to standard error.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import subprocess
import sys
import tempfile
import time
from collections import Counter
from pathlib import Path
from typing import Any

import uvloop
from rich.table import Table

import holdfast
from holdfast.cluster.forming import free_ports
from holdfast.errors import HoldfastError, Throttled
from loadtests.harness.tables import numbers, show, table_of

RATE, BURST = 1500, 3000
ROUTERS = 3
CLIENTS_PER_ROUTER = 4
WORKERS_PER_CLIENT = 32
WINDOWS = {
    "there": "running",
    "killed_in_the_middle": "killed in the middle of the window",
    "gone": "down",
    "started_in_the_middle": "restarted empty in the middle",
    "there_again": "running again",
}


class Processes:
    """The servers of the test: one node, three routers and one Redis."""

    def __init__(self, root: Path) -> None:
        self.redis_port, node_port = free_ports(2, reserve=True)
        self.redis = self.start_redis()
        cluster = root / "cluster"
        self._node_address = f"127.0.0.1:{node_port}"
        formed = _holdfast_shard("form", "--nodes", self._node_address, "--groups", "2", "--replicas", "1",
                                 "--out", str(cluster))  # fmt: skip
        self.key: str = json.loads(formed.stdout)["api_key"]
        self.operator_key: str = json.loads(formed.stdout)["operator_key"]
        for path in (cluster / "formation.json", cluster / "node-1" / "formation.json"):
            _limit(path)
        self._log = (root / "log").open("w+")
        self._all = [self._start("holdfast_shard", "node", "--data", str(cluster / "node-1"))[0]]
        self.routers: list[str] = []
        for _ in range(ROUTERS):
            process, line = self._start(
                "holdfast_router", "--formation", str(cluster / "formation.json"), "--listen", "127.0.0.1:0"
            )
            self._all.append(process)
            self.routers.append(f"holdfast://{line['address']}")

    def _start(self, module: str, *arguments: str) -> tuple[subprocess.Popen[str], dict[str, Any]]:
        environment = {**os.environ, "HOLDFAST_REDIS_URL": f"redis://127.0.0.1:{self.redis_port}"}
        process = subprocess.Popen(
            [sys.executable, "-m", module, *arguments],
            env=environment, stdout=subprocess.PIPE, stderr=self._log, text=True,
        )  # fmt: skip
        assert process.stdout is not None
        return process, json.loads(process.stdout.readline())

    def start_redis(self) -> subprocess.Popen[bytes]:
        arguments = ["--port", str(self.redis_port), "--bind", "127.0.0.1", "--save", "", "--appendonly", "no"]
        return subprocess.Popen(["redis-server", *arguments], stdout=subprocess.DEVNULL)

    def lines_about_redis(self) -> int:
        self._log.seek(0)
        return sum("Redis" in line for line in self._log)

    def stop(self) -> None:
        for process in (*self._all, self.redis):
            process.terminate()
        for process in (*self._all, self.redis):
            process.wait(10)
        self._log.close()


def _holdfast_shard(*arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-m", "holdfast_shard", *arguments], capture_output=True, text=True, check=True
    )


def _limit(formation: Path) -> None:
    """Set the default tenant's rate limit in a formation file."""
    content = json.loads(formation.read_text())
    for tenant in content["tenants"]:
        if tenant[0] == 1:
            tenant[6][0:2] = [RATE, BURST]
    formation.write_text(json.dumps(content))


class Load:
    def __init__(self) -> None:
        self.done = 0
        self.throttled = 0
        self.errors: Counter[str] = Counter()
        self.numbers = iter(range(1 << 60))

    async def worker(self, client: holdfast.Client) -> None:
        while True:
            try:
                lock = client.lock(f"rates/{next(self.numbers)}", ttl=30)
                await lock.acquire()
                self.done += 1
                await lock.release()
                self.done += 1
            except Throttled as error:
                self.throttled += 1
                await asyncio.sleep(error.retry_after_ms / 1000)
            except HoldfastError as error:
                self.errors[f"{type(error).__name__}: {error}"] += 1


async def _admitted(clients: list[holdfast.Client]) -> int:
    statuses = [await client.status() for client in clients]
    return sum(status["router"]["admission"]["admitted"] for status in statuses)


async def _window(load: Load, routers: list[holdfast.Client], seconds: float) -> dict[str, float]:
    # Both ends read the counters in the same order, because the routers take a while to respond.
    admitted, done, began = await _admitted(routers), load.done, time.monotonic()
    await asyncio.sleep(seconds)
    admitted_then, done_then, took = await _admitted(routers), load.done, time.monotonic() - began
    return {
        "done_per_s": round((done_then - done) / took, 1),
        "of_quota": round((done_then - done) / took / RATE, 3),
        "admitted_of_quota": round((admitted_then - admitted) / took / RATE, 3),
    }


async def run(processes: Processes, window_s: float) -> dict[str, object]:
    load = Load()
    clients = [
        await holdfast.connect(url, processes.key) for url in processes.routers for _ in range(CLIENTS_PER_ROUTER)
    ]
    one_of_each = [await holdfast.connect(url, processes.operator_key) for url in processes.routers]
    workers = [asyncio.create_task(load.worker(client)) for client in clients for _ in range(WORKERS_PER_CLIENT)]
    await asyncio.sleep(10)
    found: dict[str, object] = {
        "quota": RATE,
        "window_s": window_s,
        "there": await _window(load, one_of_each, window_s),
    }

    def kill() -> None:
        processes.redis.kill()

    def start() -> None:
        processes.redis = processes.start_redis()

    loop = asyncio.get_running_loop()
    loop.call_later(window_s / 2, kill)
    found["killed_in_the_middle"] = await _window(load, one_of_each, window_s)
    found["gone"] = await _window(load, one_of_each, window_s)
    loop.call_later(window_s / 2, start)
    found["started_in_the_middle"] = await _window(load, one_of_each, window_s)
    found["there_again"] = await _window(load, one_of_each, window_s)
    for task in workers:
        task.cancel()
    await asyncio.gather(*workers, return_exceptions=True)
    for client in (*clients, *one_of_each):
        await client.close()
    found |= {"throttled": load.throttled, "errors": dict(load.errors), "log_lines": processes.lines_about_redis()}
    return found


def rate_table(found: dict[str, Any]) -> Table:
    title = f"Rates as multiples of a limit of {RATE:,} per second; {sum(found['errors'].values())} calls failed"
    table = table_of(title, ["Redis"])
    numbers(table, ("completed operations", "admitted by the routers"))
    for key, text in WINDOWS.items():
        table.add_row(text, f"{found[key]['of_quota']:.3f}", f"{found[key]['admitted_of_quota']:.3f}")
    return table


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--window", type=float, default=30.0, help="duration of each of the five windows in seconds")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as root:
        processes = Processes(Path(root))
        try:
            found = uvloop.run(run(processes, options.window))
        finally:
            processes.stop()
    show(rate_table(found), stderr=True)
    print(json.dumps(found, indent=2))


if __name__ == "__main__":
    main()
