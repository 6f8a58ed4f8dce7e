"""Renewals and a change of CA on running servers, with running clients and a running agent."""

from __future__ import annotations

import asyncio
import codecs
import datetime
import json
import shutil
import signal
import socket
import ssl

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ed448

import holdfast
import holdfast.admin
import holdfast.sync
from holdfast.cluster import LocalCluster, Shape
from holdfast.cluster.certificates import make_certificates
from holdfast_common.servers.health import find_warnings
from tests.agent.conftest import RunningAgent
from tests.support.polling import wait_until
from tests.system.integration.running import formation
from tests.system.integration.running import holdfast as command

pytestmark = pytest.mark.long


@pytest.fixture
def cluster(tmp_path):
    with LocalCluster(tmp_path / "cluster", shape=Shape(1, 1, 1), tls=True) as cluster:
        yield cluster


def shown(cluster):
    """Return the expiry times of the certificates on the router's three ports."""
    context = ssl.create_default_context(cafile=cluster.authority)
    context.set_alpn_protocols(["h2", "http/1.1", "holdfast/1"])
    ends = set()
    for address in (cluster.url, cluster.http_url, cluster.environment["HOLDFAST_GRPC"]):
        plain = socket.create_connection(("127.0.0.1", int(address.rpartition(":")[2])), 30)
        with context.wrap_socket(plain, server_hostname="127.0.0.1") as stream:
            ends.add(ssl.cert_time_to_seconds(stream.getpeercert()["notAfter"]))
    return ends


def write_ed448(certificate, key):
    secret, old = ed448.Ed448PrivateKey.generate(), x509.load_pem_x509_certificate(certificate.read_bytes())
    dates = old.not_valid_before_utc, old.not_valid_after_utc
    new = x509.CertificateBuilder(old.subject, old.subject, secret.public_key(), 1, *dates).sign(secret, None)
    pem = serialization.Encoding.PEM
    certificate.write_bytes(new.public_bytes(pem))
    key.write_bytes(secret.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()))


def write_expired(certificate):
    secret, name = ed448.Ed448PrivateKey.generate(), x509.Name.from_rfc4514_string("CN=expired")
    dates = (datetime.datetime(year, 1, 1, tzinfo=datetime.UTC) for year in (2001, 2002))
    new = x509.CertificateBuilder(name, name, secret.public_key(), 1, *dates).sign(secret, None)
    certificate.write_bytes(new.public_bytes(serialization.Encoding.PEM))


def test_all_ports_and_the_status_agree_on_the_certificate_in_force(cluster, tmp_path):
    tls, new = cluster.authority.parent, tmp_path / "new"
    shutil.copytree(tls, new)
    make_certificates(new, formation(cluster)["cluster"], [1], days=40)
    before = shown(cluster)

    def await_error(words):
        wait_until(lambda: any(words in each.text for each in find_warnings(cluster.status())), words)
        assert shown(cluster) == before == {cluster.status().router.certificates[str(tls / "router.pem")]}

    (tls / "router.pem").write_bytes(codecs.BOM_UTF8 + (new / "router.pem").read_bytes())
    cluster.router.signal(signal.SIGHUP)
    await_error("does not match")
    (tls / "router-key.pem").write_text((new / "router-key.pem").read_text(), "utf-16")
    wait_until(lambda: not cluster.status().router.certificate_errors, "the retry")
    (end,) = shown(cluster)
    assert end == cluster.status().router.certificates[str(tls / "router.pem")] < min(before)

    (tls / "node-1.pem").write_text("")
    cluster.nodes[1].signal(signal.SIGHUP)
    before = {end}
    await_error("node 1 keeps its previous certificates")
    assert str(tls / "node-1.pem") in cluster.status().nodes[0].certificates


def test_key_that_grpc_cannot_use_is_refused_on_all_ports(cluster):
    tls, before = cluster.authority.parent, shown(cluster)
    cluster.router.signal(signal.SIGSTOP)
    try:
        write_ed448(tls / "router.pem", tls / "router-key.pem")
    finally:
        cluster.router.signal(signal.SIGCONT)
    log = cluster.directory / "logs" / "router.log"
    wait_until(lambda: "gRPC supports no other" in log.read_text(), "the refusal")
    assert shown(cluster) == before


@pytest.mark.guarantee
async def test_change_of_ca_loses_no_lock_of_any_client(cluster, tmp_path, monkeypatch):
    tls, new = cluster.authority.parent, tmp_path / "new"
    make_certificates(new, formation(cluster)["cluster"], [1])
    monkeypatch.setenv("HOLDFAST_CA", str(cluster.authority))
    with (
        RunningAgent(cluster, tmp_path / "agent.sock") as agent,
        holdfast.sync.connect(cluster.url, cluster.api_key, timeout=30) as threads,
        threads.lock("threads", ttl=120) as first,
    ):
        async with (
            holdfast.admin.connect(cluster.url, cluster.operator_key) as admin,
            holdfast.connect(cluster.url, cluster.api_key, timeout=30) as client,
            holdfast.connect(f"holdfast+unix://{tmp_path}/agent.sock", cluster.api_key, timeout=30) as local,
            client.lock("asyncio", ttl=120) as second,
            local.lock("agent", ttl=120) as third,
        ):
            assert [each async for each in admin.tenants()]
            cluster.authority.write_text("")
            agent.process.send_signal(signal.SIGHUP)
            wait_until(lambda: "not reloaded" in agent.said(), "the agent to keep its CA")
            write_expired(cluster.authority)
            agent.process.send_signal(signal.SIGHUP)
            wait_until(lambda: agent.said().count("not reloaded") == 2, "the agent to refuse an expired CA")
            for name in ("authority.pem", "node-1.pem", "node-1-key.pem", "router.pem", "router-key.pem"):
                shutil.copy(new / name, tls)
            cluster.nodes[1].signal(signal.SIGHUP)
            await asyncio.to_thread(cluster.restart_router)
            assert await asyncio.to_thread(threads.check, first.id)
            assert await client.check(second.id)
            assert await local.check(third.id)
            assert [each async for each in admin.tenants()]
            assert [first.held, second.held, third.held] == [True, True, True]


@pytest.mark.parametrize("host", ["a,b", "host:8420", "https://host", ""])
def test_certs_refuses_a_value_that_is_no_host(tmp_path, host):
    (tmp_path / "formation.json").write_text(json.dumps({"cluster": "c", "nodes": [[1]]}))
    arguments = ["certs", "--formation", str(tmp_path / "formation.json"), "--out", str(tmp_path / "tls")]
    done = command(*arguments, "--host", host)
    assert (done.returncode, "--host must be" in done.stderr) == (64, True), done.stderr
    assert not (tmp_path / "tls").exists()
