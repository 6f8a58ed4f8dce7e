"""Load tests run for a moment, many of them in the process of their test."""

from __future__ import annotations

import signal
from collections.abc import Iterator

import pytest


@pytest.fixture
def cold(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """No figure is looked at: nothing needs to warm up. What a load test does at a signal ends with it."""
    monkeypatch.setattr("holdfast.bench.harness.WARM_UP_S", 0.1)
    monkeypatch.setattr("loadtests.scale.expiring.WARM_UP_S", 0.3)
    monkeypatch.setattr("loadtests.compare.http_cost.WARM_UP_S", 0.05)
    before = signal.getsignal(signal.SIGTERM)
    yield
    signal.signal(signal.SIGTERM, before)
