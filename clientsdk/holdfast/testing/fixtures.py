"""The fixtures for pytest. None is asynchronous, so they work with pytest-asyncio, AnyIO and ``asyncio.run``."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from holdfast.cluster import LocalCluster

from .simulation import Simulation, SyncSimulation
from .tenants import Tenant, fresh_tenant, local_cluster


@pytest.fixture
def holdfast_sim() -> Iterator[Simulation]:
    """Holdfast in this process, on a clock that an asynchronous test turns."""
    with Simulation() as simulation:
        yield simulation


@pytest.fixture
def holdfast_sync_sim() -> Iterator[SyncSimulation]:
    """Holdfast in this process, on a clock that a synchronous test turns."""
    with SyncSimulation() as simulation:
        yield simulation


@pytest.fixture(scope="session")
def holdfast_cluster() -> Iterator[LocalCluster]:
    """A real node and router: one cluster for the session, or for each worker of xdist."""
    with local_cluster() as cluster:
        yield cluster


@pytest.fixture
def holdfast_tenant(holdfast_cluster: LocalCluster) -> Iterator[Tenant]:
    """A new tenant of the real cluster. HOLDFAST_URL and HOLDFAST_API_KEY lead to it."""
    with fresh_tenant(holdfast_cluster) as tenant:
        yield tenant
