"""Whole clusters work on IPv6 addresses, on the wildcard for both IP versions, and behind names with dead addresses."""

import asyncio
import contextlib
import os
import socket
import ssl

import grpc
import httpx
import pytest
import redis.asyncio

import holdfast
import holdfast.admin
import holdfast.sync
from holdfast.cluster import LocalCluster, Shape
from holdfast.cluster.forming import free_ports
from holdfast.cluster.status import fetch_status
from holdfast.v1 import locks_pb2, locks_pb2_grpc
from holdfast_common.protocol.text.addresses import join_address
from tests.support.ipv6 import unresponsive, why_no_ipv6
from tests.support.optional import needs
from tests.system.integration.running import HOLDFAST
from tests.system.integration.running import holdfast as command

pytestmark = needs(why_no_ipv6)


class Ipv6Cluster(LocalCluster):
    def node_addresses(self, count):
        return [f"[::1]:{port}" for port in free_ports(count, reserve=True)]


def output_of(line, cluster):
    done = command(*line.split(), environment=os.environ | cluster.environment)
    assert done.returncode == 0, done.stderr
    return done.stdout


@pytest.mark.long
@pytest.mark.timeout(120)
async def test_cluster_on_ipv6_grows_serves_and_prints_addresses_in_brackets(tmp_path):
    with Ipv6Cluster(tmp_path, shape=Shape(3, 1, 3), listen="[::1]:0", tls=True) as cluster:
        trust = ssl.create_default_context(cafile=cluster.authority)
        client = holdfast.connect(cluster.url, cluster.api_key, tls=trust)
        async with client as connected, connected.lock("a"), cluster.admin() as admin:
            await asyncio.to_thread(cluster.add_node, (await admin.create_join_token()).token)
            assert (await admin.lock("a", "default")).holders[0].address == "::1"
            assert (await anext(admin.audit(action="node.token")))["address"].startswith("[::1]:")
            state = await admin.wait_until(lambda state: [node.up for node in state.nodes] == [True] * 4, 30)
        assert [node.address.rpartition(":")[0] for node in state.nodes] == ["[::1]"] * 4
        status = output_of("status --json", cluster)
        assert ('"[::1]:' in status, '"::1:' in status) == (True, False)


@pytest.mark.long
async def test_wildcard_serves_both_versions_on_every_port(tmp_path):
    node_metrics, ready, agent_metrics, node = free_ports(4, reserve=True)

    class WildcardCluster(LocalCluster):
        def node_addresses(self, count):
            return [f"127.0.0.1:{node}"]

        def node_arguments(self, number):
            ports = {"listen": node, "metrics": node_metrics, "ready": ready}
            return ["--plaintext", f"--advertise=[::1]:{node}", *(f"--{name}=[::]:{ports[name]}" for name in ports)]

        def router_arguments(self):
            return ["--plaintext"]

    with WildcardCluster(tmp_path, shape=Shape(1, 1, 1), listen="[::]:0") as cluster:
        key, sdk = cluster.api_key, cluster.address[1]
        http, rpc, resp = (
            int(address.rpartition(":")[2])
            for address in (cluster.http_url, cluster.grpc_address, cluster.resp_address)
        )
        agent = await asyncio.create_subprocess_exec(
            *(HOLDFAST, "agent", "--url", f"holdfast://[::1]:{sdk}", "--listen", str(tmp_path / "agent.sock")),
            *("--metrics", f"[::]:{agent_metrics}", "--plaintext"),
        )
        try:
            for ip in ("127.0.0.1", "::1"):
                for port in (node, node_metrics, ready, agent_metrics):
                    await wait_for_port(ip, port)
                headers = {"authorization": f"Bearer {key}"}
                async with (
                    holdfast.connect(f"holdfast://{join_address(ip, sdk)}", key) as client,
                    client.lock(f"{ip}/sdk"),
                    httpx.AsyncClient(base_url=f"http://{join_address(ip, http)}", headers=headers) as web,
                    redis.asyncio.Redis(host=ip, port=resp, password=key) as store,
                    grpc.aio.insecure_channel(join_address(ip, rpc), [("grpc.enable_http_proxy", 0)]) as channel,
                    cluster.admin() as admin,
                ):
                    (await web.post("/v1/acquire", json={"name": f"{ip}/http", "ttl_ms": 60_000})).raise_for_status()
                    assert await store.set(f"{ip}/resp", "x", nx=True, px=60_000)
                    request = locks_pb2.AcquireRequest(name=f"{ip}/grpc", ttl={"seconds": 60})
                    await locks_pb2_grpc.LockServiceStub(channel).Acquire(request, metadata=list(headers.items()))
                    assert [lock.holders[0].address async for lock in admin.locks("default", f"{ip}/")] == [ip] * 4
            async with (
                holdfast.connect(f"holdfast+unix://{tmp_path}/agent.sock", key) as client,
                client.lock("a") as lock,
            ):
                assert lock.token
        finally:
            agent.terminate()
            await agent.wait()


async def wait_for_port(ip, port):
    async with asyncio.timeout(30):
        while True:
            with contextlib.suppress(ConnectionRefusedError), socket.create_connection((ip, port)):
                return
            await asyncio.sleep(0.05)


@pytest.mark.long
async def test_clients_reach_a_name_whose_first_address_is_dead(service, monkeypatch):
    port, key, resolve = service.address[1], service.api_key, socket.getaddrinfo

    def getaddrinfo(host, *arguments, **options):
        ips = ["::1", "127.0.0.1"] if host == "router.test" else [host]
        return [resolve(ip, *arguments, **options)[0] for ip in ips]

    def lock_in_thread():
        with holdfast.sync.connect(url, key) as client, client.lock("dead-address") as lock:
            return lock.token

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    url = f"holdfast://router.test:{port}"
    with unresponsive(("::1", port)):
        async with holdfast.connect(url, key) as client, client.lock("dead-address") as lock:
            token = lock.token
        assert await asyncio.to_thread(lock_in_thread) > token
        async with holdfast.admin.connect(url, key) as admin:
            assert (await admin.tenant()).id == "default"
        assert (await asyncio.to_thread(fetch_status, url, key)).nodes
