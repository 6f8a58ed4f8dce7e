"""TLS between the SDK and the router: locks work, and a misconfigured client promptly gets an error that names TLS."""

from __future__ import annotations

import asyncio
import os
import socket
import ssl
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
import trustme

import holdfast
import holdfast.admin
from holdfast import Unavailable
from holdfast._transport.url import parse_url
from holdfast.cluster import fetch_status
from tests.support.offline import form
from tests.support.ports import free_ports
from tests.system.integration.running import Deployment
from tests.system.integration.running import holdfast as command

TIMEOUT_S = 3.0


class Service:
    """One node; a router with TLS and one without."""

    def __init__(self, root: Path, deployment: Deployment) -> None:
        (port,) = free_ports(1)
        out = root / "cluster"
        shape = ["--nodes", f"127.0.0.1:{port}", "--groups", "1", "--replicas", "1"]
        self.key = str(form(*shape, "--out", str(out))["api_key"])
        authority = trustme.CA()
        self.authority, certificate, key = root / "authority.pem", root / "certificate.pem", root / "key.pem"
        authority.cert_pem.write_to_path(self.authority)
        issued = authority.issue_cert("127.0.0.1")
        issued.cert_chain_pems[0].write_to_path(certificate)
        issued.private_key_pem.write_to_path(key)
        deployment.run("node", "node", "run", "--data", str(out / "node-1"))
        router = ["router", "--formation", str(out / "formation.json"), "--listen", "127.0.0.1:0"]
        self.with_tls = deployment.run("tls", *router, "--tls-cert", str(certificate), "--tls-key", str(key))
        self.without = deployment.run("plain", *router)

    @property
    def trust(self) -> ssl.SSLContext:
        return ssl.create_default_context(cafile=str(self.authority))


@pytest.fixture(scope="module")
def service(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Service]:
    deployment = Deployment()
    try:
        yield Service(tmp_path_factory.mktemp("tls"), deployment)
        assert deployment.stop() == [0, 0, 0]
    finally:
        for server in deployment.servers.values():
            server.kill()
        deployment.stop()


async def refused(url: str, key: str, tls: ssl.SSLContext | None = None) -> str:
    """Check that connecting fails within the timeout, and return the error message."""
    began = time.monotonic()
    with pytest.raises(Unavailable) as caught:
        async with holdfast.connect(url, key, timeout=TIMEOUT_S, tls=tls):
            pass
    assert time.monotonic() - began < TIMEOUT_S + 4
    return str(caught.value)


async def test_lock_is_acquired_over_tls(service: Service) -> None:
    async with holdfast.connect(f"holdfasts://{service.with_tls}", service.key, tls=service.trust) as client:
        async with client.lock("a") as lock:
            first = lock.token
            assert await client.try_lock("a") is None
        async with client.lock("a") as lock:
            assert lock.token > first


@pytest.mark.long
def test_closed_tls_client_leaks_no_connection(service: Service) -> None:
    program = f"""
import asyncio, ssl, holdfast
async def main():
    trust = ssl.create_default_context(cafile={str(service.authority)!r})
    async with holdfast.connect("holdfasts://{service.with_tls}", {service.key!r}, tls=trust) as client:
        async with client.lock("d"):
            pass
for _ in range(5):
    asyncio.run(main())
"""
    done = subprocess.run([sys.executable, "-X", "dev", "-c", program], capture_output=True, text=True, check=False)
    assert (done.returncode, "unclosed" in done.stderr) == (0, False), done.stderr


@pytest.mark.long
def test_cli_uses_system_trust_store(service: Service) -> None:
    settings = {**os.environ, "HOLDFAST_URL": f"holdfasts://{service.with_tls}", "HOLDFAST_API_KEY": service.key}
    trusting = {**settings, "SSL_CERT_FILE": str(service.authority)}
    assert command("lock", "b", "--", "true", environment=trusting).returncode == 0
    status = command("status", environment=trusting)
    assert status.returncode == 0, status.stderr
    distrusting = command("status", environment=settings)
    assert (distrusting.returncode, "certificate" in distrusting.stderr) == (69, True), distrusting.stderr


async def test_error_for_an_untrusted_certificate_states_the_cause_and_the_fix(service: Service) -> None:
    told = await refused(f"holdfasts://{service.with_tls}", service.key)
    assert service.with_tls in told
    assert "TLS: the router's certificate cannot be verified: unable to get local issuer certificate" in told
    assert "tls=" in told


async def test_error_for_a_hostname_mismatch_names_the_host(service: Service) -> None:
    port = service.with_tls.rpartition(":")[2]
    told = await refused(f"holdfasts://localhost:{port}", service.key, service.trust)
    assert "TLS: the router's certificate cannot be verified" in told
    assert "'localhost'" in told


async def test_plaintext_client_of_a_tls_router_gets_a_hint_about_the_url_scheme(service: Service) -> None:
    told = await refused(f"holdfast://{service.with_tls}", service.key)
    assert "if the router uses TLS, the URL must start with holdfasts://" in told


@pytest.mark.parametrize(
    ("scheme", "router", "hint"),
    [
        ("holdfast", "with_tls", "must start with holdfasts://"),
        ("holdfasts", "without", "must start with holdfast://"),
        ("holdfasts", "with_tls", "set HOLDFAST_CA"),
    ],
)
async def test_admin_client_and_status_give_the_same_hints_as_the_sdk(
    service: Service, scheme: str, router: str, hint: str
) -> None:
    url = f"{scheme}://{getattr(service, router)}"
    with pytest.raises(Unavailable, match=hint):
        await holdfast.admin.connect(url, service.key)
    with pytest.raises(Unavailable, match=hint):
        fetch_status(parse_url(url), service.key, timeout_s=30)


def test_status_reports_the_failure_of_each_router(service: Service) -> None:
    (port,) = free_ports(1)
    with pytest.raises(Unavailable) as caught:
        fetch_status(f"holdfast://{service.with_tls},127.0.0.1:{port}", service.key, timeout_s=30)
    assert "must start with holdfasts://" in str(caught.value)
    assert f"127.0.0.1:{port}: Connection refused" in str(caught.value)


async def test_tls_client_of_a_plaintext_router_gets_a_hint_about_the_url_scheme(service: Service) -> None:
    told = await refused(f"holdfasts://{service.without}", service.key, service.trust)
    assert "TLS: " in told
    assert "(if the router does not use TLS, the URL must start with holdfast://)" in told


@pytest.mark.parametrize(
    ("scheme", "words"), [("holdfast", "timed out while connecting"), ("holdfasts", "connecting with TLS")]
)
async def test_silent_server_causes_descriptive_connect_error(scheme: str, words: str) -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        told = await refused(f"{scheme}://127.0.0.1:{silent.getsockname()[1]}", "hf_any")
    assert words in told


async def test_server_closing_during_handshake_causes_tls_error() -> None:
    server = await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", 0)
    async with server:
        told = await refused(f"holdfasts://127.0.0.1:{server.sockets[0].getsockname()[1]}", "hf_any")
    assert "TLS: " in told
    assert "(if the router does not use TLS, the URL must start with holdfast://)" in told


@pytest.mark.long
async def test_non_tls_connections_do_not_block_tls_clients(service: Service) -> None:
    host, _, port = service.with_tls.rpartition(":")
    for garbage in (b"", b"GET / HTTP/1.1\r\n\r\n", os.urandom(1000)):
        with socket.create_connection((host, int(port)), 5) as caller:
            caller.sendall(garbage)
            url = f"holdfasts://{service.with_tls}"
            async with holdfast.connect(url, service.key, tls=service.trust) as client, client.lock("c"):
                pass
