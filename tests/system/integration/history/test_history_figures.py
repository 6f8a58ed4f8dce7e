"""Each figure of the console and of ``holdfast stats`` equals a known load, across restarts and changes of leader."""

from __future__ import annotations

import json
import os
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import httpx
import pytest

from holdfast.cluster import LocalCluster, Shape
from tests.support.history import WITH_HISTORY, await_records, await_stats, console_get
from tests.support.polling import wait_until
from tests.system.integration import running

pytestmark = [pytest.mark.long, pytest.mark.timeout(400)]

PHASES, CYCLES, POLLS, TIMEOUTS, TIMEOUT_MS = 3, 5, 1100, 2, 50
POLLED = [f"cron/{number}" for number in range(7)]
GRANTS = CYCLES + len(POLLED) + 3
"""The grants of a phase. Each hold ends in it, one of them as a loss."""
OPERATIONS = 2 * GRANTS - 1 + POLLS + len(POLLED) + TIMEOUTS
HELD = len(POLLED) + 1


class Load:
    def __init__(self, cluster: LocalCluster, http: httpx.Client) -> None:
        self.cluster, self.http = cluster, http
        self.key = cluster.operator_key
        quotas = {"rate": 100_000, "ttl_ms": 600_000}
        self.key = self.post("admin", type="tenant.create", id="shop", quotas=quotas)["result"]["api_key"]
        self.waited_ms = 0.0
        """The time that the waiting acquires took, which includes their waits."""

    def post(self, path: str, **body: Any) -> Any:
        headers = {"Authorization": f"Bearer {self.key}"}
        return self.http.post(f"{self.cluster.http_url}/v1/{path}", json=body, headers=headers).json()

    def acquire(self, name: str, ttl_ms: int = 600_000, **fields: Any) -> str | None:
        started_s = time.monotonic()
        lock_id: str | None = self.post("acquire", name=name, ttl_ms=ttl_ms, **fields).get("lock_id")
        self.waited_ms += 1000 * (time.monotonic() - started_s) if fields else 0
        return lock_id

    def run_phase(self, number: int) -> None:
        await_stats(self.cluster, lambda stats: stats["total"], self.key)
        for cycle in range(CYCLES):
            self.post("release", lock_id=self.acquire(f"orders/{cycle}"))
        assert self.acquire("too long", ttl_ms=600_001) is None
        assert self.acquire(f"crashed/{number}", ttl_ms=200)
        await_records(self.cluster, "lock.lost", number, self.key)
        held = [self.acquire(name) for name in ("invoices", *POLLED)]
        assert [self.acquire("invoices", wait_ms=TIMEOUT_MS) for _ in range(TIMEOUTS)] == [None] * TIMEOUTS
        since_ms = int(1000 * time.time())
        with ThreadPoolExecutor() as threads:
            waiting = threads.submit(self.acquire, "invoices", wait_ms=120_000)
            for names in ([POLLED[0]] * 100,) * (POLLS // 100) + (POLLED,):
                self.post("batch", operations=[{"op": "acquire", "name": name} for name in names])
            wait_until(lambda: console_get(self.cluster, "activity", self.key).json()["used"] == [HELD, 1, 0], "a wait")
            await_stats(self.cluster, lambda stats: _peak_of(stats) == (HELD, 1), self.key, since_ms=since_ms)
            self.post("release", lock_id=held.pop(0))
            for lock_id in (waiting.result(), *held):
                self.post("release", lock_id=lock_id)
        await_stats(self.cluster, lambda stats: _has_phases(stats["total"], number), self.key)


def _peak_of(stats: Any) -> tuple[int, int] | None:
    return stats["total"] and (stats["total"]["peak"]["held"], stats["total"]["peak"]["waiters"])


def _has_phases(total: Any, count: int) -> bool:
    return bool(total) and total["operations"] >= count * OPERATIONS and total["hold"]["count"] >= count * GRANTS


def restart_nodes(cluster: LocalCluster) -> None:
    """Restart each node in turn, so that every group changes its leader and every journal is replayed."""
    for node, process in cluster.nodes.items():
        cluster.kill(node, signal.SIGTERM)
        process.wait(time.monotonic() + 30)
        cluster.restart(node)
        cluster.ready(all_nodes=True)


def check_figures(total: Any, contended: Any, load: Load) -> None:
    counts = [total[name] for name in ("operations", "grants", "timeouts", "losses")]
    assert counts == [PHASES * each for each in (OPERATIONS, GRANTS, TIMEOUTS, 1)]
    assert total["refusals"] == {"ttl_ms": PHASES}
    assert total["peak"] == {"held": HELD, "locks": HELD, "waiters": 1, "sessions": 0}
    assert (total["wait"]["count"], total["hold"]["count"]) == (PHASES * (GRANTS + TIMEOUTS), PHASES * GRANTS)
    assert PHASES * (2 * GRANTS) <= total["request"]["count"] <= total["operations"]
    assert total["wait"]["p50_ms"] <= 1 < TIMEOUT_MS <= total["wait"]["p99_ms"]
    assert total["hold"]["p50_ms"] <= total["hold"]["p99_ms"] >= 200
    assert [(each["name"], each["waits"], each["busy"]) for each in contended] == [
        ("invoices", PHASES * (TIMEOUTS + 1), PHASES * TIMEOUTS),
        (POLLED[0], 0, PHASES * (POLLS + 1)),
        *((name, 0, PHASES) for name in POLLED[1:]),
    ]
    assert PHASES * TIMEOUTS * TIMEOUT_MS <= contended[0]["waited_ms"] <= 1.1 * load.waited_ms


def check_console(load: Load) -> None:
    def read(route: str, **query: Any) -> Any:
        def attempt() -> Any:
            response = console_get(load.cluster, route, load.key, **query)
            return response.is_success and not response.json().get("chart", {}).get("note") and response.json()

        return wait_until(attempt, f"the console's {route}", 60, interval_s=0.25)

    peak_rates = []
    for query in (
        {"since_ms": int(1000 * time.time()) - 1_800_000},
        {"range": "1h"},
        {"range": "24h"},
        {"range": "7d"},
    ):
        chart = read("activity", **query)["chart"]
        check_figures(chart["total"], chart["contended"], load)
        assert chart["totals"] == {"admitted": PHASES * OPERATIONS, "timeouts": PHASES * TIMEOUTS, "ttl_ms": PHASES}
        assert [sum(filter(None, chart[name])) for name in ("losses", "timeouts")] == [PHASES, PHASES * TIMEOUTS]
        assert (max(filter(None, chart["used"])), max(filter(None, chart["held_quota"]))) == ([HELD, 1, 0], HELD)
        peak_rates.append(chart["peak_rate"])
    assert len(set(peak_rates)) == 1
    assert 10 <= peak_rates[0] <= OPERATIONS / WITH_HISTORY["history_interval"]
    assert [each["name"] for each in read("losses")["records"]] == [f"crashed/{n}" for n in range(PHASES, 0, -1)]
    assert [each["name"] for each in read("timeouts")["records"]] == ["invoices"] * PHASES * TIMEOUTS


def check_command(load: Load) -> None:
    environment = os.environ | load.cluster.environment | {"HOLDFAST_API_KEY": load.key}
    stats = json.loads(running.holdfast("stats", "--since", "3d", "--json", environment=environment).stdout)
    check_figures(stats["total"], stats["contended"], load)
    rows = [line.split() for line in running.holdfast("stats", environment=environment).stdout.splitlines() if line]
    shown = {row[0]: row[1:] for row in rows}
    figures = [*(PHASES * each for each in (OPERATIONS, 1, TIMEOUTS, 1)), HELD, 1, 0]
    assert shown["all"][:7] == list(map(str, figures))
    for each in stats["contended"]:
        assert (shown[each["name"]][0], shown[each["name"]][-1]) == (str(each["waits"]), str(each["busy"]))


@pytest.mark.guarantee
def test_figures_equal_a_known_load_across_restarts_and_new_leaders() -> None:
    with LocalCluster(shape=Shape(3, 2, 3), **WITH_HISTORY) as cluster, httpx.Client(timeout=150) as http:
        load = Load(cluster, http)
        load.run_phase(1)
        restart_nodes(cluster)
        load.run_phase(2)
        cluster.router.signal(signal.SIGTERM)
        cluster.router.wait(time.monotonic() + 30)
        cluster.restart_router()
        cluster.ready(all_nodes=True)
        load.run_phase(3)
        check_console(load)
        check_command(load)
