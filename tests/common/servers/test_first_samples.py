"""Tests that Prometheus sees a 0 before the first value of a series, and never a value that falls."""

from __future__ import annotations

import time
from collections.abc import AsyncIterator
from types import SimpleNamespace

import pytest
from opentelemetry.metrics import Observation

from holdfast_common.servers.telemetry import metrics
from holdfast_common.servers.telemetry.first_samples import zero_period_s
from holdfast_common.servers.telemetry.histogram import Durations

GAP_S = 300


class Server:
    """Exports the same values as a counter, a histogram and a gauge, with a simulated clock."""

    def __init__(self, patch: pytest.MonkeyPatch) -> None:
        self.now_s, self.values = 0.0, {}
        patch.setattr(metrics, "time", SimpleNamespace(**vars(time) | {"monotonic": lambda: self.now_s}))
        self.instruments = metrics.Instruments("test", 10, list)
        self.instruments.counter("test", self._observe, "")
        self.instruments.gauge("test.now", self._observe, "")
        self.instruments.histogram("test.seconds", self._histograms, "")

    def _observe(self):
        return (Observation(value, {"tenant": tenant}) for tenant, value in self.values.items())

    def _histograms(self):
        for tenant, value in self.values.items():
            durations = Durations()
            durations.counts[0] = value
            yield {"tenant": tenant}, durations

    def scrape(self, at_s: float, timeout: str = "10", name: str = "total") -> list[float]:
        self.now_s = at_s
        lines = self.instruments.exposition(zero_period_s=zero_period_s(timeout)).decode().splitlines()
        return [float(line.split()[-1]) for line in lines if line.startswith(f"holdfast_test_{name}{{")]


@pytest.fixture
async def server(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Server]:
    server = Server(monkeypatch)
    yield server
    server.instruments.close()


@pytest.mark.parametrize("name", ["total", "seconds_count"])
async def test_each_scraper_sees_zero_before_the_first_value(server: Server, name: str) -> None:
    assert server.scrape(1, name=name) == []
    server.values["shop"] = 200
    fast = [server.scrape(at_s, "1", name) for at_s in (2, 3, 6, 7)]
    slow = [server.scrape(at_s, "10", name) for at_s in (32, 62)]
    assert (fast, slow) == ([[0], [0], [200], [200]], [[0], [200]])
    server.values["late"] = 1
    assert server.scrape(63, name=name) == [200, 0]


async def test_gauges_and_other_clients_get_the_real_values_at_once(server: Server) -> None:
    server.values["shop"] = 200
    for timeout in ("", "soon", "nan", "-1", "0"):
        assert server.scrape(1, timeout) == [200]
    assert server.scrape(100) == [0], "other clients do not use up the period"
    assert server.scrape(100, name="now") == [200]
    assert server.scrape(131, "inf") == [200]


async def test_old_counts_do_not_look_like_a_burst_to_a_new_prometheus(server: Server) -> None:
    server.values["shop"] = 10**9
    assert server.scrape(GAP_S + 1) == server.scrape(GAP_S + 2) == [10**9]


async def test_omitted_series_starts_at_zero_again_only_after_it_is_forgotten(server: Server) -> None:
    server.values = {"shop": 200}
    server.scrape(0)
    for at_s, value in ((GAP_S, 200), (2 * GAP_S + 1, 0)):
        server.values = {}
        server.scrape(at_s - 100)
        server.values = {"shop": 200}
        assert server.scrape(at_s) == [value]


async def test_series_that_joins_a_truncated_counter_is_not_new(server: Server) -> None:
    server.instruments.truncated.add("holdfast.test")
    server.values["shop"] = 200
    assert server.scrape(1) == [200]
