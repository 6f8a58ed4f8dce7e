"""Fixtures for an in-process service and its clients."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest

import holdfast
from tests.sdk.service import KEY, Service
from tests.support.steady_clock import steady_clocks


@pytest.fixture
async def service() -> AsyncIterator[Service]:
    with steady_clocks():
        service = Service()
        await service.start()
        yield service
        await service.stop()


@pytest.fixture
async def client(service: Service) -> AsyncIterator[holdfast.Client]:
    async with holdfast.connect(service.url, KEY, timeout=2.0) as client:
        yield client


@pytest.fixture
async def other(service: Service) -> AsyncIterator[holdfast.Client]:
    async with holdfast.connect(service.url, KEY, timeout=2.0) as client:
        yield client
