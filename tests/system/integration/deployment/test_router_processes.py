"""``holdfast router --processes``: several routers as one service on the same ports."""

import contextlib
import json
import os
import signal
import socket
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import grpc
import httpx
import pytest
import redis
from prometheus_client.parser import text_string_to_metric_families
from redis.backoff import NoBackoff
from redis.retry import Retry

import holdfast.sync
from holdfast.cluster import LocalCluster, Shape
from holdfast.v1 import locks_pb2 as pb
from holdfast.v1 import locks_pb2_grpc
from holdfast_common.protocol.text.addresses import split_address
from tests.support.polling import wait_until
from tests.system.integration.running import HOLDFAST
from tests.system.integration.running import holdfast as run

pytestmark = [pytest.mark.long, pytest.mark.timeout(180), pytest.mark.skipif(os.uname()[0] != "Linux", reason="Linux")]

TTL_S, HOLDERS, ATTEMPT_S = 10, 6, 1.0
WAIT_S = 60.0
PORTS = ("address", "http", "grpc", "resp", "ready")


class Service:
    def __init__(self, cluster, process, count):
        self.cluster, self.process = cluster, process
        self.pids = {}
        for _ in range(count):
            self.read_line()

    def read_line(self):
        self.ports = json.loads(self.process.stdout.readline())
        self.pids[self.ports["process"]] = self.ports["pid"]

    def routers(self):
        """Return the status of each child by its number."""
        routers = [each for each in self.cluster.status(WAIT_S).routers if "#" in each.name]
        return {int(each.name.partition("#")[2].partition(":")[0]): each for each in routers}

    def scrape(self, key):
        headers = {"Authorization": f"Bearer {key}"}
        response = httpx.get(f"http://{self.ports['http']}/metrics", headers=headers, timeout=WAIT_S)
        families = text_string_to_metric_families(response.raise_for_status().text)
        return [sample for family in families for sample in family.samples]

    def processes_up(self):
        samples = self.scrape(self.cluster.operator_key)
        return {int(each.labels["process"]): each.value for each in samples if each.name == "holdfast_process_up"}


def router_command(cluster, *options):
    return [HOLDFAST, "router", "--formation", str(cluster.formation), *options]


@contextlib.contextmanager
def running(command):
    with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
        try:
            yield process
        finally:
            process.kill()


@pytest.fixture
def cluster():
    with LocalCluster(shape=Shape(1, 1, 1)) as cluster:
        yield cluster


@pytest.fixture
def service(cluster, request):
    count = getattr(request, "param", 2)
    ports = [f"--{name}=127.0.0.1:0" for name in ("listen", "resp", "ready")]
    with running(router_command(cluster, f"--processes={count}", *ports)) as process:
        service = Service(cluster, process, count)
        wait_until(lambda: sum(each.reported for each in service.routers().values()) == count, "all routers", WAIT_S)
        yield service


def is_open(address):
    with contextlib.suppress(OSError), socket.create_connection(split_address(address), 5):
        return True
    return False


def test_routers_are_one_service_with_one_page_and_die_with_their_parent(cluster, service):
    wait_until(lambda: all(is_open(service.ports[name]) for name in PORTS), "all ports")
    wait_until(lambda: service.processes_up() == {1: 1, 2: 1}, "both routers on the page", WAIT_S)
    assert all("process" in each.labels for each in service.scrape(cluster.operator_key))
    assert not any("process" in each.labels for each in service.scrape(cluster.api_key))

    origin = f"http://{service.ports['http']}"
    with httpx.Client(base_url=origin, headers={"Origin": origin, "Connection": "close"}, timeout=20) as browser:
        browser.post("/console/session", json={"api_key": cluster.operator_key}).raise_for_status()
        served_by = set()

        def has_met_all():
            served_by.add(browser.get("/console/cluster").raise_for_status().json()["routers"][0]["pid"])
            return served_by == set(service.pids.values())

        wait_until(has_met_all, "each router to accept the sign-in")

    service.process.kill()
    wait_until(lambda: not any(is_open(service.ports[name]) for name in PORTS), "all ports to close")
    wait_until(lambda: [each.up for each in service.routers().values()] == [False] * 2, "dead routers")


def test_restarted_router_listens_only_when_ready_and_no_other_service_takes_its_ports(cluster, service):
    # The parent gives up if all its children die before it has heard from them. It collects this page from them.
    wait_until(lambda: is_open(service.ports["http"]) and service.processes_up() == {1: 1, 2: 1}, "both routers")
    cluster.kill(1)
    for pid in service.pids.values():
        os.kill(pid, signal.SIGKILL)
    for name, processes in (("address", 2), ("address", 1), ("grpc", 2)):
        second = router_command(cluster, f"--processes={processes}", f"--listen={service.ports[name]}", "--grpc=")
        done = subprocess.run([*second, "--http="], capture_output=True, text=True, timeout=60, check=False)
        assert (done.returncode, f"cannot listen on {service.ports[name]}" in done.stderr) == (5, True)
    time.sleep(2)
    assert not any(is_open(service.ports[name]) for name in PORTS)

    cluster.restart(1)
    cluster.ready()
    for _ in range(2):
        service.read_line()
    wait_until(lambda: service.processes_up() == {1: 1, 2: 1}, "both routers on the page", WAIT_S)
    service.process.terminate()
    assert service.process.wait(60) == 0
    wait_until(lambda: not service.routers(), "the stopped routers to be forgotten")


# Each of these acquires a lock, and yields a function that renews it. After a failure, that uses a new connection.


@contextlib.contextmanager
def over_http(ports, key, name):
    headers = {"Authorization": f"Bearer {key}"}
    with httpx.Client(base_url=f"http://{ports['http']}", headers=headers, timeout=TTL_S) as client:
        grant = client.post("/v1/acquire", json={"name": name, "ttl_ms": TTL_S * 1000}).raise_for_status().json()
        body = {"lock_id": grant["lock_id"], "ttl_ms": TTL_S * 1000}
        yield lambda: client.post("/v1/renew", json=body, timeout=ATTEMPT_S).raise_for_status()


@contextlib.contextmanager
def over_grpc(ports, key, name):
    metadata, ttl = [("authorization", f"Bearer {key}")], {"seconds": TTL_S}

    def call(method, request, timeout_s):
        with grpc.insecure_channel(ports["grpc"], [("grpc.use_local_subchannel_pool", 1)]) as channel:
            return getattr(locks_pb2_grpc.LockServiceStub(channel), method)(request, timeout_s, metadata)

    grant = call("Acquire", pb.AcquireRequest(name=name, ttl=ttl), TTL_S).grant
    yield lambda: call("Renew", pb.RenewRequest(grant={"lock_id": grant.lock_id}, ttl=ttl), ATTEMPT_S)


@contextlib.contextmanager
def over_redis(ports, key, name):
    address, retry = split_address(ports["resp"]), Retry(NoBackoff(), 0)
    with (
        redis.Redis(*address, password=key, socket_timeout=TTL_S, retry=retry) as patient,
        redis.Redis(*address, password=key, socket_timeout=ATTEMPT_S, retry=retry) as client,
    ):
        lock = patient.lock(name, timeout=TTL_S)
        assert lock.acquire(blocking=False)
        lock.redis = client
        with contextlib.suppress(redis.TimeoutError):
            client.ping()  # The first renewal uses an open connection.
        yield lock.reacquire


@contextlib.contextmanager
def over_sdk(ports, key, name):
    with holdfast.sync.connect(f"holdfast://{ports['address']}", key) as client, client.lock(name, ttl=TTL_S):
        yield lambda: None  # Leaving the block raises an error if the lock was lost.


@pytest.mark.guarantee
@pytest.mark.parametrize("service", [3], indirect=True)  # With two, all retries of a holder may reach the same one.
def test_holders_keep_their_locks_while_one_router_is_suspended(cluster, service):
    ways = [over_sdk, over_http, over_grpc, over_redis] * HOLDERS
    holding, is_over, timeouts = [], threading.Event(), []

    def hold(number, way):
        with way(service.ports, cluster.api_key, f"lock-{number}") as renew:
            holding.append(number)
            pause_s = 1.0
            while not is_over.wait(pause_s):
                try:
                    renew()
                    pause_s = 1.0
                except (httpx.TimeoutException, redis.TimeoutError, grpc.RpcError):
                    timeouts.append(number)
                    pause_s = 0.0

    with ThreadPoolExecutor(len(ways)) as pool, holdfast.sync.connect(cluster.url, cluster.api_key) as observer:
        holders = [pool.submit(hold, *each) for each in enumerate(ways)]
        try:
            wait_until(lambda: len(holding) == len(ways), "all holders", WAIT_S)
            number, victim = max(service.routers().items(), key=lambda each: each[1].clients)
            os.kill(victim.pid, signal.SIGSTOP)
            timeouts.clear()
            time.sleep(1.3 * TTL_S)
            assert [at for at in range(len(ways)) if not observer.get(f"lock-{at}").holders] == []
            status = run("status", environment=os.environ | cluster.environment)
            assert (status.returncode, f"router {victim.name} does not respond" in status.stderr) == (1, True)
        finally:
            is_over.set()
        for holder in holders:
            holder.result()
    assert timeouts

    service.read_line()  # The parent kills the router, and starts another.
    assert service.pids[number] != victim.pid
    wait_until(lambda: [each.up for each in service.routers().values()] == [True] * 3, "all routers", WAIT_S)


def test_routers_on_two_addresses_of_one_host_have_different_names(cluster):
    port = cluster.address[1]
    with running(router_command(cluster, f"--listen=127.0.0.2:{port}", "--http=", "--grpc=")):
        expected = [f"{socket.gethostname()}:{port}/127.0.0.{last}" for last in (1, 2)]
        wait_until(lambda: [each.name for each in cluster.status(WAIT_S).routers] == expected, "two names", WAIT_S)
