"""One cluster for all tests of a process that do it no harm, and the environment of a user of it.

It has one node: three are busy with each other all the time that a worker has tests of this folder. Tests that are
about several nodes start their own.
"""

from __future__ import annotations

import os
from collections.abc import AsyncIterator, Iterator

import pytest

import holdfast
from holdfast.cluster import LocalCluster, Shape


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
