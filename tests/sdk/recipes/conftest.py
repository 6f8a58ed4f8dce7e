from __future__ import annotations

import math
import signal
from collections.abc import Iterator

import pytest

import holdfast
from holdfast.cluster import LocalCluster
from holdfast.testing import Simulation, local_cluster
from holdfast.testing.fixtures import holdfast_sync_sim, holdfast_tenant

from .wire import Wire

__all__ = ["holdfast_sync_sim", "holdfast_tenant"]


@pytest.fixture
def sim() -> Iterator[Simulation]:
    with Simulation() as simulation:
        yield simulation


@pytest.fixture
async def client(sim: Simulation) -> holdfast.Client:
    return await holdfast.connect()


@pytest.fixture
async def other(sim: Simulation) -> holdfast.Client:
    return await holdfast.connect()


@pytest.fixture
def wire(client: holdfast.Client) -> Wire:
    return Wire(client)


@pytest.fixture
def long_plain_periods(monkeypatch: pytest.MonkeyPatch) -> None:
    """Accept any period without a time zone, as the hosts of 0.12.0 do."""
    monkeypatch.setattr("holdfast._steps.window_arguments.PLAIN_EVERY_MS_MAX", math.inf)


@pytest.fixture(scope="package")
def holdfast_cluster() -> Iterator[LocalCluster]:
    with local_cluster() as cluster:
        yield cluster


@pytest.fixture(autouse=True)
def sigterm_as_before() -> Iterator[None]:
    before = signal.getsignal(signal.SIGTERM)
    yield
    signal.signal(signal.SIGTERM, before)
