"""Tests with three real routers and no Redis: a tenant's rate, and the status and usage of the whole cluster."""

import asyncio
import json
import os
import subprocess
import time
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import grpc
import msgspec
import pytest

import holdfast.admin
import holdfast.sync
from holdfast.cluster import LocalCluster, Shape
from holdfast.v1 import admin_pb2 as pb
from holdfast.v1 import admin_pb2_grpc
from tests.support.polling import wait_until
from tests.system.integration.running import HOLDFAST

pytestmark = pytest.mark.long

RATE, BURST = 60, 30


@contextmanager
def another_router(cluster, **environment):
    command = [HOLDFAST, "router", "--formation", str(cluster.formation), "--listen", "127.0.0.1:0"]
    with subprocess.Popen(
        [*command, "--http", "127.0.0.1:0", "--grpc", "127.0.0.1:0"], stdout=subprocess.PIPE, stderr=subprocess.DEVNULL,
        env=os.environ | environment,
    ) as process:  # fmt: skip
        try:
            process.ports = json.loads(process.stdout.readline())
            yield process, process.ports["address"]
        finally:
            process.terminate()


def run(cluster, *arguments, **environment):
    settings = os.environ | cluster.environment | environment
    return subprocess.run([HOLDFAST, *arguments], env=settings, capture_output=True, text=True, check=False, timeout=60)


def rate_at(urls, key, seconds):
    """Return the reads per second of one client at each router together, and the time that they took."""
    began = time.monotonic()

    def read(url):
        count = 0
        with holdfast.sync.connect(url, key) as client:
            while time.monotonic() < began + seconds:
                client.get("a")
                count += 1
        return count

    with ThreadPoolExecutor(len(urls)) as pool:
        return sum(pool.map(read, urls)) / (time.monotonic() - began)


def health_on_each_interface(ports, key):
    """Return the routers that are up, and the troubles, from ``holdfast.admin``, HTTP and gRPC."""

    async def from_admin():
        async with holdfast.admin.connect(f"holdfast://{ports['address']}", key) as admin:
            return await admin.status()

    headers = {"authorization": f"Bearer {key}", "content-type": "application/json"}
    request = urllib.request.Request(f"http://{ports['http']}/v1/admin", b'{"type": "cluster.status"}', headers)
    with urllib.request.urlopen(request) as response, grpc.insecure_channel(ports["grpc"]) as channel:
        over_http = msgspec.convert(json.load(response)["result"], holdfast.admin.ClusterHealth)
        metadata = [("authorization", headers["authorization"])]
        stub = admin_pb2_grpc.AdminServiceStub(channel)
        over_grpc = stub.GetClusterStatus(pb.GetClusterStatusRequest(), metadata=metadata)
    found = asyncio.run(from_admin()), over_http, over_grpc
    return [(sorted(router.up for router in each.routers), list(each.troubles)) for each in found]


@pytest.fixture
def cluster():
    with LocalCluster(shape=Shape(1, 1, 1)) as cluster:
        yield cluster


def test_tenant_gets_its_rate_at_one_router_and_no_more_at_three(cluster, tmp_path):
    key = run(cluster, "tenant", "create", "shop", f"--quota=rate={RATE}", f"--quota=burst={BURST}").stdout.strip()
    without_redis = {"HOLDFAST_REDIS_URL": f"unix://{tmp_path}/absent.sock"}
    with another_router(cluster) as (_, second), another_router(cluster, **without_redis) as (_, third):
        urls = [cluster.url, f"holdfast://{second}", f"holdfast://{third}"]
        wait_until(lambda: sum(each.reported for each in cluster.status().routers) == 3, "three routers")
        rate_at(urls, key, 2)  # This spends the burst and the debt that the routers tolerate.
        assert rate_at(urls, key, 4) <= 1.2 * RATE
        for url in urls[1:]:
            wait_until(lambda url=url: rate_at([url], key, 2) >= 0.8 * RATE, "the whole rate at one router")


def test_status_and_usage_show_all_routers_and_a_dead_one(cluster):
    with another_router(cluster) as (asked, second), another_router(cluster) as (doomed, third):
        wait_until(lambda: sum(each.reported for each in cluster.status().routers) == 3, "three routers")
        elsewhere = {"HOLDFAST_URL": f"holdfast://{second}"}
        healthy = run(cluster, "status", **elsewhere)
        assert healthy.returncode == 0
        assert f"{third} (pid {doomed.pid})" in healthy.stdout.splitlines()[0]

        assert json.loads(run(cluster, "usage", "--json", **elsewhere).stdout)[0]["partial"] == []

        doomed.kill()
        wait_until(lambda: not all(each.up for each in cluster.status().routers), "a dead router")
        failed = run(cluster, "status", "--json", **elsewhere)
        shown = json.loads(failed.stdout)
        (dead,) = [each for each in shown["routers"] if not each["up"]]
        assert (failed.returncode, len(shown["routers"]), dead["address"]) == (1, 3, third)
        assert shown["troubles"] == [f"router {dead['name']} does not respond"]

        as_tenant = run(cluster, "status", "--json", HOLDFAST_OPERATOR_KEY="", **elsewhere)
        assert (as_tenant.returncode, json.loads(as_tenant.stdout)["routers"]) == (0, [])
        assert dead["name"] not in as_tenant.stdout

        assert health_on_each_interface(asked.ports, cluster.operator_key) == 3 * [
            ([False, True, True], shown["troubles"])
        ]
        assert health_on_each_interface(asked.ports, cluster.api_key) == 3 * [([], [])]

        usage = run(cluster, "usage", "--json", HOLDFAST_OPERATOR_KEY="", **elsewhere)
        assert json.loads(usage.stdout)[0]["partial"] == ["reads", "rate", "refusals"]
        assert "may be too low: reads, rate, refusals" in usage.stderr
