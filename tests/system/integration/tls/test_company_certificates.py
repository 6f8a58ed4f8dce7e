"""Every program works with intermediate CAs, short-lived certificates and routers that require client certificates."""

from __future__ import annotations

import asyncio
import datetime
import os
import signal
from pathlib import Path

import grpc
import httpx
import pytest
import redis
from grpc_health.v1.health_pb2 import HealthCheckRequest
from grpc_health.v1.health_pb2_grpc import HealthStub

import holdfast
import holdfast.admin
import holdfast.sync
from holdfast.locust import _host, _target
from tests.agent.conftest import RunningAgent
from tests.support.company import CompanyCluster
from tests.support.polling import wait_until
from tests.support.ports import free_ports, is_open
from tests.system.integration.running import holdfast as command

pytestmark = pytest.mark.long


def lifetime(age_h, left_h):
    now, hour = datetime.datetime.now(datetime.UTC), datetime.timedelta(hours=1)
    return {"not_before": now - age_h * hour, "not_after": now + left_h * hour}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    cluster = CompanyCluster(tmp_path_factory.mktemp("company"))
    cluster.issue("sibling", cluster.root.create_child_ca(), "sibling.example")
    cluster.issue("expired", cluster.cas["clients"], "client.example", **lifetime(2, -1))
    try:
        cluster.start_router("a", f"--tls-client-ca={cluster.file('clients')}")
        assert not is_open(cluster.ports["a"]["ready"])
        cluster.start_node()
        cluster.await_ready("a")
        yield cluster
    finally:
        cluster.stop()


@pytest.fixture(autouse=True)
def _environment(cluster, monkeypatch):
    for name, value in cluster.environment.items():
        monkeypatch.setenv(name, value)


def test_commands_present_the_certificate(cluster, tmp_path):
    for arguments in ("lock job -- true", "tenant list", f"backup {tmp_path}/a.backup"):
        done = command(*arguments.split(), environment=os.environ)
        assert (done.returncode, "HOLDFAST_CERT" in done.stderr) == (0, False), done.stderr


@pytest.mark.parametrize("interface", ["sdk", "http", "grpc"])
async def test_load_test_clients_present_the_certificate(cluster, interface):
    scheme, port = {"sdk": ("holdfasts", "listen"), "http": ("https", "http"), "grpc": ("grpcs", "grpc")}[interface]
    _target.trust_store.cache_clear()
    client = await _host._connect(interface, f"{scheme}://127.0.0.1:{cluster.ports['a'][port]}", cluster.api_key)
    try:
        assert await client.acquire(f"load/{interface}")
    finally:
        await client.close()
        _target.trust_store.cache_clear()


@pytest.mark.parametrize(("certificate", "is_accepted"), [("client", True), ("sibling", False)])
def test_intermediate_ca_admits_only_its_own_certificates_on_every_port(cluster, certificate, is_accepted):
    ports, chain, key = cluster.ports["a"], cluster.file(certificate), cluster.file(f"{certificate}-key")

    def through_http():
        httpx.get(f"https://127.0.0.1:{ports['http']}/healthz", verify=cluster.context(certificate), timeout=30)

    def through_grpc():
        files = [Path(file).read_bytes() for file in (cluster.file("servers"), key, chain)]
        with grpc.secure_channel(f"127.0.0.1:{ports['grpc']}", grpc.ssl_channel_credentials(*files)) as channel:
            HealthStub(channel).Check(HealthCheckRequest(), timeout=30)

    def through_redis():
        tls = {"ssl_ca_certs": cluster.file("root"), "ssl_certfile": chain, "ssl_keyfile": key}
        with redis.Redis.from_url(f"rediss://:{cluster.api_key}@127.0.0.1:{ports['resp']}", **tls) as client:
            client.ping()

    for call in (through_http, through_grpc, through_redis):
        if is_accepted:
            call()
        else:
            with pytest.raises((httpx.TransportError, grpc.RpcError, redis.ConnectionError)):
                call()


@pytest.mark.parametrize(
    ("certificate", "advice"),
    [("", "set HOLDFAST_CERT and HOLDFAST_CERT_KEY"), ("sibling", "--tls-client-ca"), ("expired", "which expired on")],
)
async def test_rejected_client_is_told_the_fix(cluster, monkeypatch, certificate, advice):
    monkeypatch.setenv("HOLDFAST_CERT", certificate and cluster.file(certificate))
    monkeypatch.setenv("HOLDFAST_CERT_KEY", certificate and cluster.file(f"{certificate}-key"))
    with pytest.raises(holdfast.Unavailable, match=advice):
        await holdfast.admin.connect(os.environ["HOLDFAST_URL"], cluster.operator_key)
    done = command("status", environment=os.environ)
    assert advice in done.stdout + done.stderr


async def test_agent_without_a_certificate_is_not_ready_and_tells_its_clients_the_fix(cluster, tmp_path):
    (port,), advice = free_ports(1), "agent's connection .* set HOLDFAST_CERT"
    unset = {"HOLDFAST_CERT": "", "HOLDFAST_CERT_KEY": ""}
    with RunningAgent(cluster, tmp_path / "agent.sock", f"--metrics=127.0.0.1:{port}", **unset):
        with pytest.raises(holdfast.Unavailable, match=advice):
            await holdfast.admin.connect(f"holdfast+unix://{tmp_path}/agent.sock", cluster.operator_key)
        async with httpx.AsyncClient(timeout=30) as http:
            assert (await http.get(f"http://127.0.0.1:{port}/readyz")).status_code == 503


async def test_renewal_of_short_lived_certificates_ends_the_warning_and_loses_no_lock(cluster, tmp_path):
    def renew(**validity):
        cluster.issue_for_servers(**validity)
        for server in cluster.servers.values():
            server.send_signal(signal.SIGHUP)

    def warnings():
        done = command("status", environment=os.environ)
        assert done.returncode == 0, done.stderr
        return (done.stdout + done.stderr).count("has a certificate that expires")

    with (
        RunningAgent(cluster, tmp_path / "agent.sock"),
        holdfast.sync.connect(timeout=30) as threads,
        threads.lock("threads", ttl=120) as first,
    ):
        async with (
            holdfast.connect(timeout=30) as client,
            holdfast.connect(f"holdfast+unix://{tmp_path}/agent.sock", timeout=30) as local,
            client.lock("asyncio", ttl=120) as second,
            local.lock("agent", ttl=120) as third,
        ):
            renew(**lifetime(20, 4))
            await asyncio.to_thread(wait_until, lambda: warnings() == 2, "warnings for the node and the router", 60)
            renew(**lifetime(1, 23))
            await asyncio.to_thread(wait_until, lambda: not warnings(), "the end of the warnings", 60)

            # From now on, the router rejects the certificate with which the clients have started.
            new_ca = cluster.cas["clients"] = cluster.root.create_child_ca()
            new_ca.cert_pem.write_to_path(cluster.file("clients"))
            cluster.issue("client", new_ca, "client.example", **lifetime(1, 23))
            await asyncio.to_thread(cluster.stop_router, "a")
            await asyncio.to_thread(cluster.start_router, "a")
            assert await asyncio.to_thread(threads.check, first.id)
            assert await client.check(second.id)
            assert await local.check(third.id)
            assert [first.held, second.held, third.held] == [True, True, True]
