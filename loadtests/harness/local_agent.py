"""Run a ``holdfast agent`` in front of a local cluster."""

from __future__ import annotations

import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from holdfast.cluster import LocalCluster

from .servers import Server


@contextmanager
def local_agent(cluster: LocalCluster) -> Iterator[tuple[Server, str]]:
    """Start an agent, and yield its process and its URL. Raises `PeerFailed` if it does not start."""
    # The path of a Unix socket must be short.
    with tempfile.TemporaryDirectory(prefix="holdfast-", dir="/tmp") as directory:
        socket = Path(directory) / "agent.sock"
        command = [str(Path(sys.executable).with_name("holdfast")), "agent", "--url", cluster.url]
        command += ["--ca", str(cluster.authority)] if cluster.authority else []
        agent = Server([*command, "--listen", str(socket)], socket.with_name("agent.log"), cluster.guardian)
        agent.start()
        try:
            agent.wait_until(socket.exists)
            yield agent, f"holdfast+unix://{socket}"
        finally:
            agent.stop()
