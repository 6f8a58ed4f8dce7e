"""A cluster shared by all non-destructive tests in a process, and the environment variables for using it.

The cluster has one node, because three would exchange messages for as long as the worker runs tests from this folder.
Tests that need several nodes start their own cluster.
"""

from __future__ import annotations

import os
from collections.abc import AsyncIterator, Iterator

import pytest

import holdfast
from holdfast.cluster import LocalCluster, Shape

from .running import Deployment


@pytest.fixture
def deployment() -> Iterator[Deployment]:
    deployment = Deployment()
    yield deployment
    for server in deployment.servers.values():
        server.kill()
    deployment.stop()


@pytest.fixture(scope="package")
def service() -> Iterator[LocalCluster]:
    with LocalCluster(shape=Shape(1, 2, 1)) as cluster:
        yield cluster


@pytest.fixture(scope="package")
def settings(service: LocalCluster) -> dict[str, str]:
    return {**os.environ, **service.environment}


@pytest.fixture
async def client(service: LocalCluster) -> AsyncIterator[holdfast.Client]:
    async with holdfast.connect(service.url, service.api_key) as client:
        yield client
