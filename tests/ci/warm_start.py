"""A pytest plugin that keeps the imports of the fork server out of the time in which the first cluster must start."""

from __future__ import annotations

import functools
import subprocess
import sys
from typing import Any

import pytest

IMPORT_TIMEOUT_S = 120


@functools.cache
def _start_fork_server() -> None:
    command = [sys.executable, "-m", "holdfast_shard", "--help"]
    subprocess.run(command, capture_output=True, timeout=IMPORT_TIMEOUT_S, check=False)


@pytest.fixture(scope="session", autouse=True)
def _fork_server_before_first_cluster() -> None:
    """Wait for the fork server only when a cluster starts. Other tests may run without the servers' dependencies."""
    from holdfast.cluster import LocalCluster  # noqa: PLC0415 - a release's conftest.py must run first

    start = LocalCluster.start

    @functools.wraps(start)
    def start_warm(*arguments: Any, **options: Any) -> None:
        _start_fork_server()
        start(*arguments, **options)

    LocalCluster.start = start_warm
