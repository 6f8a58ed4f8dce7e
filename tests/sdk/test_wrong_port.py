"""A client on a router's Redis or gRPC port is told which port to use."""

import asyncio
from urllib.parse import urlsplit

import pytest

import holdfast
import holdfast.admin
import holdfast.sync
from holdfast.cluster import LocalCluster, Shape

pytestmark = pytest.mark.suite("test-integration")


@pytest.fixture(scope="module")
def service():
    with LocalCluster(shape=Shape(1, 1, 1), tls=True) as cluster:
        yield cluster


@pytest.fixture(autouse=True)
def trust(service, monkeypatch):
    monkeypatch.setenv("HOLDFAST_CA", service.environment["HOLDFAST_CA"])


async def test_clients_on_the_redis_port_are_told_the_port_for_sdks(service):
    url, advice = f"holdfasts://127.0.0.1:{urlsplit(service.resp_url).port}", "Redis.* SDKs use .* 8420"
    for connect in (holdfast.connect, holdfast.admin.connect):
        with pytest.raises(holdfast.Unavailable, match=advice):
            await connect(url, service.api_key, timeout=0.2)
    with pytest.raises(holdfast.Unavailable, match=advice):
        await asyncio.to_thread(holdfast.sync.connect, url, service.api_key, timeout=0.2)


@pytest.mark.long
def test_tls_client_on_the_grpc_port_is_told_the_port_for_sdks(service):
    with pytest.raises(holdfast.Unavailable, match=r"gRPC.* SDKs use .* 8420"):
        holdfast.sync.connect(f"holdfasts://{service.grpc_address}", service.api_key, timeout=5)
