"""The cluster of an aging soak: its ports, and the changes of its leaders and certificates."""

from __future__ import annotations

import http.client
import signal
import ssl
import time
from contextlib import closing
from typing import Final

from holdfast.cluster import ClusterError
from holdfast.cluster.forming import free_ports
from holdfast_common.protocol.text.addresses import split_address
from loadtests.harness.leaders import leader_of
from loadtests.soak.cluster import TIMEOUT_S, SoakCluster

from .wire import Endpoint

PAUSE_S: Final = 2.0
"""The time for which a leader is suspended, so that its followers elect another."""


class AgingCluster(SoakCluster):
    def __init__(self) -> None:
        super().__init__(tls=True, trace_ratio=0.01)
        self._metrics_ports = free_ports(3, reserve=True)

    def node_arguments(self, number: int) -> list[str]:
        return ["--metrics", f"127.0.0.1:{self._metrics_ports[number - 1]}"]

    def client_tls(self, *protocols: str) -> ssl.SSLContext:
        """Return a context that saves the CPU time of verifying the servers, which this object has started itself."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        context.set_alpn_protocols(protocols)
        context.set_ecdh_curve("prime256v1")  # The system may prefer a curve that costs several times as much.
        return context

    def endpoints(self) -> dict[str, Endpoint]:
        return {
            "sdk": Endpoint(self.address, self.client_tls("holdfast/1")),
            "http": Endpoint(split_address(self.http_url.removeprefix("https://")), self.client_tls()),
            "grpc": Endpoint(split_address(self.grpc_address), self.client_tls("h2")),
            "redis": Endpoint(split_address(self.resp_address), self.client_tls()),
        }

    def renew_certificates(self) -> None:
        self._create_certificates()

    def pause_leader(self, group: int) -> bool:
        """Suspend the group's leader briefly, and return whether another node has taken over."""
        leader = leader_of(self, group)
        self.kill(leader, signal.SIGSTOP)
        time.sleep(PAUSE_S)
        self.kill(leader, signal.SIGCONT)
        return leader_of(self, group) != leader

    def scrape(self) -> None:
        """Read the metrics of the router and the nodes. Raises ``ClusterError`` or ``OSError``."""
        context = self.client_tls()
        context.load_cert_chain(self.directory / "tls/client.pem", self.directory / "tls/client-key.pem")
        for port in (int(self.http_url.rpartition(":")[2]), *self._metrics_ports):
            with closing(http.client.HTTPSConnection("127.0.0.1", port, timeout=TIMEOUT_S, context=context)) as server:
                server.request("GET", "/metrics", headers={"Authorization": f"Bearer {self.operator_key}"})
                if b"holdfast_" not in server.getresponse().read():
                    raise ClusterError(f"port {port} has not sent metrics")
