"""Fixtures for short runs of the load tests, many of which run inside the test process."""

from __future__ import annotations

import signal
from collections.abc import Iterator

import pytest


@pytest.fixture
def cold(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Shorten the warm-up, because no test checks speed. Restore the SIGTERM handler that a load test installs."""
    monkeypatch.setattr("holdfast_cli.bench.harness.WARM_UP_S", 0.1)
    before = signal.getsignal(signal.SIGTERM)
    yield
    signal.signal(signal.SIGTERM, before)
