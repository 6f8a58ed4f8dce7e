from __future__ import annotations

from collections.abc import Iterator

import pytest

from .watched import WatchedCluster, eventually


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[WatchedCluster]:
    cluster = WatchedCluster(tmp_path_factory.mktemp("watched"))
    try:
        cluster.start()
        for sign in ("sum(up) == 5", "holdfast_agent_upstream_connected == 1"):
            eventually(lambda sign=sign: not cluster.query(sign) and cluster.api("targets"))
        yield cluster
    finally:
        cluster.stop()
