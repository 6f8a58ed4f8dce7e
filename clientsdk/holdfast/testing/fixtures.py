"""The fixtures for pytest. None is asynchronous, so they work with pytest-asyncio, AnyIO and ``asyncio.run``."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from holdfast.cluster import LocalCluster

from .simulation import Simulation, SyncSimulation
from .tenants import Tenant, fresh_tenant, local_cluster


@pytest.fixture
def holdfast_sim() -> Iterator[Simulation]:
    """Provide a :class:`~holdfast.testing.Simulation`, whose clock an asynchronous test advances."""
    with Simulation() as simulation:
        yield simulation


@pytest.fixture
def holdfast_sync_sim() -> Iterator[SyncSimulation]:
    """Provide a :class:`~holdfast.testing.SyncSimulation`, whose clock a synchronous test advances."""
    with SyncSimulation() as simulation:
        yield simulation


@pytest.fixture(scope="session")
def holdfast_cluster() -> Iterator[LocalCluster]:
    """Provide a real cluster with one node and a router, shared by the test session or xdist worker."""
    with local_cluster() as cluster:
        yield cluster


@pytest.fixture
def holdfast_tenant(holdfast_cluster: LocalCluster) -> Iterator[Tenant]:
    """Provide a new tenant of the real cluster, and point HOLDFAST_URL and HOLDFAST_API_KEY at it."""
    with fresh_tenant(holdfast_cluster) as tenant:
        yield tenant
