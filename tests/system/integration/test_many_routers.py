"""Tests with three real routers and no Redis: a tenant's rate, and the status and usage of the whole cluster."""

import json
import os
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest

import holdfast.sync
from holdfast.cluster import LocalCluster, Shape
from tests.support.polling import wait_until
from tests.system.integration.running import HOLDFAST

pytestmark = pytest.mark.long

RATE, BURST = 60, 30


@contextmanager
def another_router(cluster, **environment):
    command = [HOLDFAST, "router", "--formation", str(cluster.formation), "--listen", "127.0.0.1:0"]
    with subprocess.Popen(
        [*command, "--http", "", "--grpc", ""], stdout=subprocess.PIPE, stderr=subprocess.DEVNULL,
        env=os.environ | environment,
    ) as process:  # fmt: skip
        try:
            yield process, json.loads(process.stdout.readline())["address"]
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
        assert rate_at(urls, key, 4) <= 1.2 * RATE
        for url in urls[1:]:
            wait_until(lambda url=url: rate_at([url], key, 2) >= 0.8 * RATE, "the whole rate at one router")


def test_status_and_usage_show_all_routers_and_a_dead_one(cluster):
    with another_router(cluster) as (_, second), another_router(cluster) as (doomed, third):
        wait_until(lambda: sum(each.reported for each in cluster.status().routers) == 3, "three routers")
        elsewhere = {"HOLDFAST_URL": f"holdfast://{second}"}
        healthy = run(cluster, "status", **elsewhere)
        assert healthy.returncode == 0
        assert f"{third} (pid {doomed.pid})" in healthy.stdout.splitlines()[0]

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
