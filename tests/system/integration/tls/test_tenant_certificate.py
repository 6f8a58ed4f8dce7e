"""The certificate that ``holdfast certs`` makes for tenants opens routers that trust its CA, and nothing else."""

from __future__ import annotations

import socket
import ssl
from collections.abc import Iterator
from pathlib import Path

import grpc
import httpx
import pytest
from grpc_health.v1.health_pb2 import HealthCheckRequest
from grpc_health.v1.health_pb2_grpc import HealthStub

import holdfast.admin
import holdfast.sync
from holdfast._transport.url import parse_url
from holdfast.cluster import fetch_status
from holdfast_common.protocol.frames import encode
from holdfast_common.protocol.limits import PROTOCOL_VERSION
from holdfast_common.protocol.messages import Hello, Msg, Role
from holdfast_common.protocol.stream import pack
from tests.support.offline import form
from tests.support.ports import free_ports
from tests.system.integration.running import Deployment
from tests.system.integration.running import holdfast as command

pytestmark = pytest.mark.long


class Service:
    """One node and one router, set up as docs/operations/tls.md describes."""

    def __init__(self, root: Path, deployment: Deployment) -> None:
        self.node, self.metrics, self.http, self.grpc = free_ports(4)
        self.tls, self.formation = root / "tls", str(root / "cluster" / "formation.json")
        shape = ("--nodes", f"127.0.0.1:{self.node}", "--groups", "1", "--replicas", "1")
        self.key = form(*shape, "--out", str(root / "cluster"))["api_key"]
        assert command("certs", "--formation", self.formation, "--out", str(self.tls)).returncode == 0
        data = ("--data", str(root / "cluster" / "node-1"), "--metrics", f"127.0.0.1:{self.metrics}")
        deployment.run("node", "node", "run", *data, *self._files("node-1"))
        fronts = ("--listen", "127.0.0.1:0", "--http", f"127.0.0.1:{self.http}", "--grpc", f"127.0.0.1:{self.grpc}")
        self.url = "holdfasts://" + deployment.run("router", *self.router("tenant-authority"), *fronts)

    def _files(self, name: str) -> list[str]:
        files = {"--tls-cert": name, "--tls-key": f"{name}-key", "--tls-ca": "authority"}
        return [f"{option}={self.tls / file}.pem" for option, file in files.items()]

    def router(self, client_ca: str) -> list[str]:
        trusted = f"--tls-client-ca={self.tls / client_ca}.pem"
        return ["router", "--formation", self.formation, *self._files("router"), trusted]

    def presenting(self, name: str | None) -> ssl.SSLContext:
        context = ssl.create_default_context(cafile=self.tls / "authority.pem")
        if name:
            context.load_cert_chain(self.tls / f"{name}.pem", self.tls / f"{name}-key.pem")
        return context

    def node_response(self, port: int, name: str, request: bytes) -> bytes:
        """Return the first bytes that the node sends after the TLS handshake, or none if it rejects the certificate."""
        with socket.create_connection(("127.0.0.1", port), 30) as plain:
            try:
                with self.presenting(name).wrap_socket(plain, server_hostname="node.holdfast") as stream:
                    stream.sendall(request)
                    return stream.recv(100)
            except (ssl.SSLError, ConnectionError):
                return b""


@pytest.fixture(scope="module")
def secured(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Service]:
    deployment = Deployment()
    try:
        yield Service(tmp_path_factory.mktemp("tenant-certificate"), deployment)
    finally:
        deployment.stop()


def test_tenant_certificate_opens_every_port_of_the_router(secured: Service) -> None:
    tls = secured.presenting("tenant")
    with holdfast.sync.connect(secured.url, secured.key, tls=tls, timeout=30) as client, client.lock("a") as lock:
        assert lock.held
    assert httpx.get(f"https://127.0.0.1:{secured.http}/healthz", verify=tls, timeout=30).status_code == 200
    files = [(secured.tls / f"{name}.pem").read_bytes() for name in ("authority", "tenant-key", "tenant")]
    with grpc.secure_channel(f"127.0.0.1:{secured.grpc}", grpc.ssl_channel_credentials(*files)) as channel:
        assert HealthStub(channel).Check(HealthCheckRequest(), timeout=30).status


def test_only_operator_certificate_opens_metrics_port(secured: Service) -> None:
    request = b"GET /metrics HTTP/1.1\r\nHost: node\r\n\r\n"
    assert secured.node_response(secured.metrics, "client", request).startswith(b"HTTP/1.1 200")
    assert secured.node_response(secured.metrics, "tenant", request) == b""


def test_node_port_rejects_tenant_certificate_before_any_message(secured: Service) -> None:
    hello = pack(Msg.HELLO, 0, 0, encode(Hello(PROTOCOL_VERSION, Role.CLIENT, secured.key)))
    assert secured.node_response(secured.node, "router", hello), "a refusal, because the secret is missing"
    assert secured.node_response(secured.node, "tenant", hello) == b""


async def test_clients_without_a_certificate_learn_that_one_may_be_required(secured: Service) -> None:
    tls = secured.presenting(None)
    with pytest.raises(holdfast.Unavailable, match="may require a client certificate"):
        await holdfast.admin.connect(secured.url, secured.key, tls=tls)
    with pytest.raises(holdfast.Unavailable, match="may require a client certificate"):
        fetch_status(parse_url(secured.url), secured.key, tls=tls, timeout_s=30)


@pytest.mark.parametrize(("client_ca", "warns"), [("authority", True), ("tenant-authority", False)])
def test_router_warns_if_clients_need_certificates_of_cluster_ca(secured: Service, client_ca: str, warns: bool) -> None:
    done = command(*secured.router(client_ca), "--listen", f"127.0.0.1:{secured.http}")  # exits: the port is in use
    assert "cannot listen" in done.stderr
    assert ("also open the metrics ports" in done.stderr) is warns
