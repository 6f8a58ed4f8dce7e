"""One cluster for all languages, and the programs that run in all of them at once."""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from holdfast.cluster import LocalCluster, Shape

from .workers import Client, build


@pytest.fixture(scope="package")
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster(shape=Shape(1, 1, 1)) as cluster:
        yield cluster


@pytest.fixture(scope="session")
def clients() -> Iterator[list[Client]]:
    with tempfile.TemporaryDirectory() as folder:  # Other users cannot enter pytest's own folders.
        yield build(Path(folder))
