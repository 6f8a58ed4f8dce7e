"""Three etcd members with default settings: every write synced, 100 ms heartbeats, a 1,000 ms election timeout."""

from __future__ import annotations

import json
import shutil
import urllib.request
from dataclasses import replace
from functools import partial
from typing import Any

from holdfast.cluster.forming import free_ports
from loadtests.harness.servers import Server

from .base import Fault, Kind, Peer, PeerFailed, Shape, Target, lean_kind

CALL_TIMEOUT_S = 30.0
FAIL_OVER_CALL_TIMEOUT_S = 0.2
"""The call timeout during failovers. It is short, so that a lost call lengthens the measured gap by at most 0.2 s."""
NEEDS = ("grpc", "grpc_tools")
TRANSACTION = Kind("transaction", "etcd_transaction", needs=NEEDS, waits=False, library="grpcio")
ALONE = replace(TRANSACTION, name="transaction, a process each", module="etcd_sync", shape=Shape.THREADS, alone=True)
LOCK_SERVICE = Kind("lock service", "etcd_lock_service", needs=NEEDS, workers_max=256, library="grpcio")
LEAN = lean_kind("etcd")


class Etcd(Peer):
    name = "etcd"
    title = "etcd, 3 members"
    members = 3
    kinds = (LEAN, TRANSACTION, LOCK_SERVICE, ALONE)
    fails_over = Kind("transaction, any member", "etcd_transaction", needs=NEEDS, waits=False)

    @classmethod
    def missing(cls) -> str:
        advice = "servers missing: apt install etcd-server (loadtests/METHODS.md has a newer version)"
        return "" if shutil.which("etcd") else advice

    def start(self) -> None:
        ports = free_ports(2 * self.members, reserve=True)
        self._clients, links = ports[: self.members], [f"127.0.0.1:{port}" for port in ports[self.members :]]
        places = [self._place(number, link) for number, link in enumerate(links)]
        members = ",".join(f"m{number}=http://{advertised}" for number, (_, advertised) in enumerate(places))
        self.servers = [self._member(number, links[number], *places[number], members) for number in range(self.members)]
        for server in self.servers:
            server.start()
        self.await_serving()

    def _place(self, number: int, address: str) -> tuple[list[str], str]:
        """Return the command prefix of a member that listens at ``address``, and the address that its peers dial."""
        return [], address

    def _member(self, number: int, link: str, prefix: list[str], advertised: str, members: str) -> Server:
        data, client_url = self.directory / f"m{number}", f"http://127.0.0.1:{self._clients[number]}"
        command = [*prefix, shutil.which("etcd") or "etcd", "--name", f"m{number}", "--data-dir", str(data)]
        command += ["--listen-client-urls", client_url, "--advertise-client-urls", client_url]
        command += ["--listen-peer-urls", f"http://{link}", "--initial-advertise-peer-urls", f"http://{advertised}"]
        command += ["--initial-cluster", members, "--initial-cluster-state", "new"]
        command += ["--logger", "zap", "--log-level", "error"]
        return Server(command, self.directory / f"m{number}.log", self.guardian)

    def await_serving(self) -> None:
        for server, port in zip(self.servers, self._clients, strict=True):
            server.wait_until(partial(_knows_leader, port))

    def target(self, kind: Kind) -> Target:
        """Return the leader, which saves a hop. For the failover test, return the followers, which stay up."""
        leader = self._leader()
        if kind is not self.fails_over:
            return {"ports": [self._clients[leader]], "call_timeout_s": CALL_TIMEOUT_S}
        ports = [port for number, port in enumerate(self._clients) if number != leader]
        return {"ports": ports, "call_timeout_s": FAIL_OVER_CALL_TIMEOUT_S}

    def fail_leader(self, number: int, fault: Fault) -> None:
        self.servers[self._leader()].inject(fault)

    def log_entries(self) -> int:
        return int(_status(self._clients[self._leader()])["raftIndex"])

    def stop(self) -> None:
        """Kill the members, because a leader that is stopped cleanly waits for seconds to hand over."""
        for server in self.servers:
            server.kill()
        super().stop()

    def version(self) -> str:
        return str(_status(self._clients[0])["version"])

    def _leader(self) -> int:
        for number, port in enumerate(self._clients):
            if self.servers[number].running():
                status = _status(port)
                if status.get("leader") == status["header"]["member_id"]:
                    return number
        raise PeerFailed("etcd has no leader")


def _knows_leader(port: int) -> bool:
    return bool(_status(port).get("leader", "0") != "0")


def _status(port: int) -> dict[str, Any]:
    """Return the status of one member. Raises OSError if it is unreachable."""
    url = f"http://127.0.0.1:{port}/v3/maintenance/status"
    with urllib.request.urlopen(url, data=b"{}", timeout=2) as response:
        found: dict[str, Any] = json.load(response)
    return found
