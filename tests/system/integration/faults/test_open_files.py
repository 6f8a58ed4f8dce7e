"""A server at its open file limit logs the cause, rejects or delays new connections, and recovers when descriptors are
available again."""

from __future__ import annotations

import json
import os
import resource
import socket
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from holdfast.cluster import LocalCluster, Shape
from holdfast.cluster.server_process import ServerProcess
from holdfast_common.servers.connections import RESERVED_FILES
from tests.support.polling import wait_until

ROOM = 20
"""Spare descriptors: more than the server needs to reopen its own connections, which also hit the limit."""
CALLERS = 60
TIMEOUT_S = 10
ASKED = b"GET /healthz HTTP/1.1\r\nHost: a\r\n\r\n"
"""A request to which every listener responds, even if only with a protocol error."""


@dataclass
class Listener:
    server: ServerProcess
    address: tuple[str, int]
    log_begin: int

    def limit(self, files: int) -> None:
        _, hard = resource.prlimit(self.server.pid, resource.RLIMIT_NOFILE)
        resource.prlimit(self.server.pid, resource.RLIMIT_NOFILE, (files, hard))

    @property
    def open_files(self) -> int:
        return len(os.listdir(f"/proc/{self.server.pid}/fd"))

    @property
    def cpu_s(self) -> float:
        fields = Path(f"/proc/{self.server.pid}/stat").read_text().rpartition(")")[2].split()
        return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")

    def serves(self) -> bool:
        with self.calling() as (caller,):
            caller.sendall(ASKED)
            caller.settimeout(TIMEOUT_S)
            try:
                return caller.recv(100) != b""
            except ConnectionError:
                return False

    def told(self) -> list[dict[str, Any]]:
        """Return the log records about connections that could not be accepted."""
        lines = [json.loads(line) for line in self.server.log.read_bytes()[self.log_begin :].splitlines()]
        return [line for line in lines if line["event"] == "cannot accept connections"]

    @contextmanager
    def calling(self, callers: int = 1) -> Iterator[list[socket.socket]]:
        with ExitStack() as opened:
            found = [opened.enter_context(socket.create_connection(self.address, TIMEOUT_S)) for _ in range(callers)]
            for each in found:
                each.setblocking(False)
            yield found


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster(shape=Shape(1, 1, 1)) as cluster:
        yield cluster


@pytest.fixture(params=["frames", "http", "node"])
def listener(request: pytest.FixtureRequest, cluster: LocalCluster) -> Iterator[Listener]:
    """Yield a listener, and restore its server's open file limit after the test."""
    places = {"frames": cluster.url, "http": cluster.http_url, "node": cluster.status().nodes[0].address}
    host, _, port = places[request.param].rpartition("/")[2].rpartition(":")
    server = cluster.nodes[1] if request.param == "node" else cluster.router
    limits = resource.prlimit(server.pid, resource.RLIMIT_NOFILE)
    yield Listener(server, (host, int(port)), server.log.stat().st_size)
    resource.prlimit(server.pid, resource.RLIMIT_NOFILE, limits)


def said(caller: socket.socket) -> bytes | None:
    """Return the received bytes: None if there are none yet, and empty if the connection was closed."""
    try:
        return caller.recv(100)
    except BlockingIOError:
        return None
    except ConnectionError:
        return b""


@pytest.mark.long
def test_server_at_file_limit_delays_or_rejects_connections_and_recovers(listener: Listener) -> None:
    listener.limit(3)
    with listener.calling() as (caller,):
        caller.sendall(ASKED)
        wait_until(lambda: bool(listener.told()), "a log message", TIMEOUT_S)
        assert "LimitNOFILE" in listener.told()[0]["why"]
        cpu_s = listener.cpu_s
        time.sleep(0.5)
        assert listener.cpu_s - cpu_s < 0.25, "it tries without end"
        assert said(caller) is None
        listener.limit(listener.open_files + RESERVED_FILES + ROOM)
        wait_until(lambda: bool(said(caller)), "a response", TIMEOUT_S)
    with listener.calling(CALLERS) as callers:
        # Any one of the later callers may get the descriptor of the previous connection, which closes meanwhile.
        wait_until(lambda: any(said(each) == b"" for each in callers[-2:]), "a connection to close", TIMEOUT_S)
        assert said(callers[0]) is None
        callers[0].sendall(ASKED)
        wait_until(lambda: bool(said(callers[0])), "a response", TIMEOUT_S)
    wait_until(listener.serves, "the listener to serve", TIMEOUT_S)
