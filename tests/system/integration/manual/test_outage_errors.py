"""Without a majority, every interface names the cause, in words that the troubleshooting page has."""

import asyncio
import json
import os
import re
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import grpc
import httpx
import pytest
import redis

import holdfast
import holdfast.sync
from holdfast.cluster import LocalCluster, Shape
from holdfast.v1 import locks_pb2, locks_pb2_grpc
from tests.support.polling import wait_until
from tests.support.ports import free_addresses
from tests.system.integration.examples import ROOT, assert_shape, outputs
from tests.system.integration.running import HOLDFAST
from tests.system.integration.running import holdfast as command

pytestmark = pytest.mark.long
PAGE = "docs/guide/troubleshooting.md"
HEADING = "The cluster has no majority"
ERRORS = (holdfast.HoldfastError, redis.RedisError, httpx.HTTPError)


@pytest.fixture
def stack():
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def cluster():
    with LocalCluster(shape=Shape(3, 1, 3)) as cluster:
        yield cluster


def spawn(stack, *words, environment=None):
    stack.callback(stack.enter_context(subprocess.Popen(words, env=environment)).kill)


def error_of(call):
    with pytest.raises(ERRORS) as raised:
        call()
    return str(raised.value)


def assert_explained(message):
    section = (ROOT / PAGE).read_text().partition(f"## {HEADING}")[2].partition("\n## ")[0]
    quotes = [quote for line in section.splitlines() if line.startswith("| `") for quote in line.split("`")[1::2]]
    assert any(quote in message for quote in quotes), message
    assert "no majority" in message
    assert not re.search("another (router|one)|sequence number|not connected", message)


def test_every_interface_explains_an_outage(cluster, stack, tmp_path):
    key, socket = cluster.api_key, tmp_path / "a"
    tenant = {**os.environ, **cluster.environment, "HOLDFAST_OPERATOR_KEY": ""}
    spawn(stack, HOLDFAST, "agent", "--listen", str(socket), environment=tenant)
    wait_until(socket.exists, "the agent's socket", 30)
    direct = stack.enter_context(holdfast.sync.connect(cluster.url, key, timeout=3))
    by_agent = stack.enter_context(holdfast.sync.connect(f"holdfast+unix://{socket}", key))
    by_agent.get("a")
    keys = stack.enter_context(redis.Redis.from_url(cluster.resp_url))
    stub = locks_pb2_grpc.LockServiceStub(stack.enter_context(grpc.insecure_channel(cluster.grpc_address)))
    authorization = {"authorization": f"Bearer {key}"}

    async def connect_and_acquire(url):
        async with holdfast.connect(url, key, timeout=3) as client:
            await client.lock("new").acquire()

    def over_http():
        url = f"{cluster.http_url}/v1/acquire"
        return httpx.post(url, json={"name": "http"}, headers=authorization, timeout=30).json()["detail"]

    def over_grpc():
        with pytest.raises(grpc.RpcError) as raised:
            stub.Acquire(locks_pb2.AcquireRequest(name="grpc"), metadata=list(authorization.items()))
        return raised.value.details()

    def collect_until_the_meta_group_is_missed(call):
        def is_missed():
            assert_explained(message := call())
            return "meta group" in message

        wait_until(is_missed, "an error that names the meta group", 50)

    calls = [
        lambda: error_of(direct.lock("direct").acquire),
        lambda: error_of(by_agent.lock("agent").acquire),
        lambda: error_of(lambda: asyncio.run(connect_and_acquire(cluster.url))),
        lambda: error_of(lambda: keys.set("redis", 1, nx=True, px=1000)),
        lambda: command("lock", "command", "--", "true", environment=tenant).stderr,
        over_http,
        over_grpc,
    ]
    cluster.kill(2)
    cluster.kill(3)
    (late,) = free_addresses(1)
    spawn(stack, sys.executable, "-m", "holdfast_router", "--formation", str(cluster.formation), "--listen", late)
    with ThreadPoolExecutor(len(calls)) as pool:
        list(pool.map(collect_until_the_meta_group_is_missed, calls))

    assert_explained(error_of(lambda: asyncio.run(connect_and_acquire(f"holdfast://{late}"))))
    for url in (cluster.url, f"holdfast://{late}"):
        status = command("status", environment=tenant | {"HOLDFAST_URL": url})
        assert status.returncode == 1, status.stderr
        assert_shape(outputs(PAGE, HEADING)[0], status.stderr)
    seen = json.loads(command("status", "--json", environment=tenant).stdout)
    assert (seen["without_majority"], seen["whole"], seen["routers"]) == ([0, 1], False, [])
    assert not any(node["address"] or node["pid"] for node in seen["nodes"])


def test_http_client_on_the_port_of_a_node_is_referred_to_a_router(cluster):
    problem = httpx.get(f"http://{cluster.status().nodes[0].address}/v1/locks").json()
    assert problem["detail"].startswith("Use a router's port for HTTP, by default 8421.")
