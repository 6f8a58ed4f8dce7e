"""One cluster for all languages, and the programs that run in all of them at once."""

from __future__ import annotations

import os
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from holdfast.cluster import LocalCluster, Shape
from tests.support.company import CompanyCluster
from tests.support.optional import require

from .gateway import Gateway, run_gateway
from .scenario import Program
from .workers import Client, build


@pytest.fixture(scope="package")
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster(shape=Shape(1, 1, 1)) as cluster:
        yield cluster


@pytest.fixture(scope="session")
def clients() -> Iterator[list[Client]]:
    with tempfile.TemporaryDirectory() as folder:  # Other users cannot enter pytest's own folders.
        yield build(Path(folder))


@pytest.fixture(scope="session")
def languages(clients: list[Client]) -> list[Client]:
    return [client for client in clients if client.has_default_options]


@pytest.fixture(scope="package")
def gateway(cluster: LocalCluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Gateway]:
    with run_gateway(tmp_path_factory.mktemp("gateway"), cluster.http_url) as gateway:
        yield gateway


@pytest.fixture(autouse=True)
def _behind_http2(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    if os.environ.get("BEHIND_HTTP2"):
        require("nginx")
        monkeypatch.setattr(Program, "gateway", request.getfixturevalue("gateway"))


@pytest.fixture(scope="module")
def company(tmp_path_factory):
    cluster = CompanyCluster(tmp_path_factory.mktemp("company"))
    try:
        cluster.start_node()
        cluster.start_router("a", f"--tls-client-ca={cluster.file('root')}")  # So a client must send its chain.
        cluster.await_ready("a")
        yield cluster
    finally:
        cluster.stop()
