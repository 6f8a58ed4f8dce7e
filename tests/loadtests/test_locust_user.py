"""Real Locust runs with ``holdfast.locust``, against a router that requires TLS and client certificates."""

from __future__ import annotations

import json
import os
import ssl
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import httpx
import pytest

from holdfast.cluster import LocalCluster, Shape
from holdfast.cluster.certificates import make_certificates
from holdfast.sync import connect
from loadtests.locust.run import LOCUSTFILE, ROOT
from tests.support.polling import wait_until
from tests.support.ports import free_ports
from tests.system.integration.examples import blocks
from tests.system.integration.running import holdfast

pytestmark = pytest.mark.long

INTERFACES = ("SDK", "HTTP", "GRPC")
(EXAMPLE,) = blocks((ROOT / "docs/guide/locust.md").read_text(), "python")
UNTIL = """
from locust import events

@events.init.add_listener
def quit_when_all_rows_are_seen(environment, **_):
    import gevent

    def watch():
        while not all(environment.stats.get(name, kind).num_requests for kind, name in {rows}):
            gevent.sleep(0.05)
        environment.runner.quit()

    gevent.spawn(watch)
"""
ALL_INTERFACES = """
class Http(Checkout):
    through = "http"

class Grpc(Checkout):
    through = "grpc"
"""
GREEDY = """
from locust import task
from holdfast.locust import HoldfastUser

class Checkout(HoldfastUser):
    @task
    def twice(self):
        with self.lock(self.through, ttl=60, shared=True), self.lock(self.through):
            raise AssertionError("a lock was granted twice")
"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    directory = tmp_path_factory.mktemp("locust")
    make_certificates(directory / "clients", "clients", [1])
    with LocalCluster(directory / "data", shape=Shape(1, 1, 1), tls=True) as cluster:
        cluster.clients = directory / "clients"
        created = holdfast(
            "tenant", "create", "slow", "--quota", "rate=10", "--quota", "burst=4", "--quota", "ttl_ms=60000",
            "--json",
            environment={**os.environ, **cluster.environment},
        )  # fmt: skip
        cluster.slow_key = json.loads(created.stdout)["api_key"]
        with second_router(cluster) as (_, addresses):
            cluster.settings = {
                **cluster.environment,
                **addresses,
                "HOLDFAST_OPERATOR_KEY": "",
                "HOLDFAST_LOCUST_CERT": str(cluster.clients / "client.pem"),
                "HOLDFAST_LOCUST_CERT_KEY": str(cluster.clients / "client-key.pem"),
            }
            yield cluster


def addresses_of(ports):
    sdk, http, grpc = (f"127.0.0.1:{port}" for port in ports)
    return {"HOLDFAST_URL": f"holdfasts://{sdk}", "HOLDFAST_HTTP_URL": f"https://{http}", "HOLDFAST_GRPC": grpc}


@contextmanager
def second_router(cluster):
    """Run a router that requires client certificates, and provide it and the variables with its addresses."""
    ports, tls = free_ports(3), cluster.authority.parent
    options = {
        **{flag: f"127.0.0.1:{port}" for flag, port in zip(("--listen", "--http", "--grpc"), ports, strict=True)},
        "--tls-cert": tls / "router.pem",
        "--tls-key": tls / "router-key.pem",
        "--tls-ca": cluster.authority,
        "--formation": cluster.formation,
        "--tls-client-ca": cluster.clients / "authority.pem",
    }
    command = [sys.executable, "-m", "holdfast_router", *(str(word) for pair in options.items() for word in pair)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as router:
        try:
            assert router.stdout.readline(), "the router did not start"
            yield router, addresses_of(ports)
        finally:
            router.kill()


def locust(directory: Path, source, variables, *words, until=()):
    """Run Locust until all rows of ``until`` exist. Return its exit code, its rows and everything that it wrote."""
    path = directory / "locustfile.py"
    path.write_text(source + (UNTIL.format(rows=list(until)) if until else ""))
    command = [sys.executable, "-m", "locust", "--headless", "--json", "--html", "report.html", "-u", "3", "-r", "99"]
    environment = {**os.environ, **variables, "PYTHONPATH": str(ROOT)}
    ran = subprocess.run(
        [*command, "-t", "40s", *words], cwd=directory, env=environment, capture_output=True, text=True, timeout=90,
        stdin=subprocess.DEVNULL, check=False,
    )  # fmt: skip
    rows = {(row["method"], row["name"]): row for row in json.loads(ran.stdout or "[]")}
    assert all(rows.get(row, {}).get("num_requests") for row in until), ran.stderr
    report = directory / "report.html"
    written = ran.stdout + ran.stderr + (report.read_text() if report.exists() else "")
    assert not [name for name, value in variables.items() if value.startswith("hf_") and value in written]
    return ran.returncode, rows, ran.stderr


def on_all(*names):
    return [(interface, name) for interface in INTERFACES for name in names]


def test_documented_locustfile_takes_locks_on_all_interfaces_with_only_a_tenants_key(cluster, tmp_path):
    assert len(EXAMPLE.strip().splitlines()) <= 20
    host = cluster.settings["HOLDFAST_HTTP_URL"].replace("//", f"//me:{cluster.api_key}@")
    code, _, log = locust(tmp_path, EXAMPLE + ALL_INTERFACES, cluster.settings, "-H", host, until=on_all("release"))
    assert code == 0, log


def test_http_user_skips_a_dead_router_in_its_list(cluster, tmp_path):
    urls = f"https://127.0.0.1:{free_ports(1)[0]}, {cluster.settings['HOLDFAST_HTTP_URL']}"
    variables = {**cluster.settings, "HOLDFAST_HTTP_URL": urls}
    code, _, log = locust(tmp_path, EXAMPLE + ALL_INTERFACES, variables, until=on_all("release"))
    assert code == 0, log


def test_timeouts_have_their_own_rows_and_do_not_fail_the_run(cluster, tmp_path):
    rows = on_all("acquire", "acquire (busy)", "release")
    code, _, log = locust(tmp_path, GREEDY + ALL_INTERFACES, cluster.settings, until=rows)
    assert code == 0, log


def test_429s_have_their_own_rows_and_do_not_fail_the_run(cluster, tmp_path):
    variables = {**cluster.settings, "HOLDFAST_API_KEY": cluster.slow_key}
    code, _, log = locust(tmp_path, GREEDY + ALL_INTERFACES, variables, until=on_all("acquire (refused 429)"))
    assert code == 0, log


OVER_QUOTA = """
from locust import task
from holdfast.locust import HoldfastUser

class Checkout(HoldfastUser):
    @task
    def outlast_the_quota(self):
        self.acquire("long", ttl=7200)
"""


def test_sdk_calls_that_give_up_are_apart_from_retries(cluster, tmp_path):
    variables = {**cluster.settings, "HOLDFAST_API_KEY": cluster.slow_key}
    retries, gave_up = ("SDK", "acquire (refused 429)"), ("SDK", "acquire (gave up 429)")
    until = [*on_all("acquire (refused 429)"), gave_up]
    code, rows, log = locust(tmp_path, OVER_QUOTA + ALL_INTERFACES, variables, "-u", "9", until=until)
    assert code == 0, log
    assert [row for row in rows if "gave up" in row[1]] == [gave_up]
    untimed = {name: row["num_none_requests"] for name, row in rows.items() if row["num_none_requests"]}
    assert untimed == {retries: rows[retries]["num_requests"]}


@pytest.mark.parametrize("fault", ["other authority", "no client certificate", "no server"])
def test_failed_connections_fail_the_run_on_all_interfaces(cluster, tmp_path, fault):
    changes = {
        "other authority": {"HOLDFAST_CA": str(cluster.clients / "authority.pem")},
        "no client certificate": {"HOLDFAST_LOCUST_CERT": "", "HOLDFAST_LOCUST_CERT_KEY": ""},
        "no server": addresses_of(free_ports(3)),
    }
    # The run ends before the SDK gives up. With TLS 1.3, an HTTP client learns of a rejection only after the handshake.
    until = [("GRPC", "connect"), ("HTTP", "acquire" if fault == "no client certificate" else "connect")]
    code, rows, _ = locust(tmp_path, EXAMPLE + ALL_INTERFACES, {**cluster.settings, **changes[fault]}, until=until)
    assert code == 1
    assert {interface for (interface, _), row in rows.items() if row["num_failures"]} == set(INTERFACES)
    assert all(row["num_failures"] == row["num_requests"] for row in rows.values() if row["name"] != "connect")


KILLING = """
import os
import gevent
from locust import events, task
from holdfast.locust import HoldfastUser

class Checkout(HoldfastUser):
    waiting = []

    @task
    def wait_for_ever(self):
        self.acquire("killed/" + self.through)
        self.waiting.append(self)
        if len(self.waiting) == 3:
            gevent.spawn(os.kill, int(os.environ["ROUTER"]), 9)
        self.acquire("killed/" + self.through, wait=200)

@events.init.add_listener
def quit_when_the_others_have_failed(environment, **_):
    def watch():
        while min(environment.stats.get("acquire", kind).num_failures for kind in ("HTTP", "GRPC")) < 2:
            gevent.sleep(0.05)
        environment.runner.quit()

    gevent.spawn(watch)
"""


def test_router_that_dies_while_users_wait_fails_the_run_on_all_interfaces(cluster, tmp_path):
    with second_router(cluster) as (router, addresses):
        variables = {**cluster.settings, **addresses, "ROUTER": str(router.pid)}
        code, rows, _ = locust(tmp_path, KILLING + ALL_INTERFACES, variables)
    assert code == 1
    assert all(rows[row]["num_failures"] for row in on_all("acquire"))
    assert [name for _, name in rows if "503" in name or "busy" in name] == []


OUTSTAYING = """
import time
from locust import task
from holdfast.locust import HoldfastUser

class Checkout(HoldfastUser):
    through = "http"
    fixed_count = 1

    @task
    def outstay(self):
        with self.lock("outstayed") as grant:
            self.release(grant)
            time.sleep(200)
"""


def test_run_ends_although_the_release_of_a_stopped_user_fails(cluster, tmp_path):
    code, rows, _ = locust(tmp_path, OUTSTAYING, cluster.settings, "-u", "1", until=[("HTTP", "release")])
    assert (code, rows["HTTP", "acquire"]["num_requests"]) == (1, 1)


HOARDING = """
import time
from locust import task
from holdfast.locust import HoldfastUser

class Checkout(HoldfastUser):
    def on_start(self):
        self.acquire(f"left/own/{id(self)}", ttl=200)
        self.acquire("left/shared", ttl=200, shared=True)
        self.acquire("left/permits", ttl=200, capacity=99, permits=2)
        self.acquire(f"left/session/{id(self)}", session=self.open_session())

    @task
    def contend(self):
        with self.lock("left/contended", wait=200, ttl=200):
            time.sleep(0.01)

class Blocked(HoldfastUser):
    through = "http"
    fixed_count = 1

    @task
    def wait(self):
        self.acquire("left/foreign", wait=200)
"""


@pytest.mark.guarantee
def test_stopped_users_leave_no_lock_or_waiter_on_any_interface(cluster, tmp_path):
    trust = ssl.create_default_context(cafile=cluster.authority)
    with connect(cluster.url, cluster.api_key, tls=trust) as client, client.lock("left/foreign"):
        code, _, log = locust(
            tmp_path, HOARDING + ALL_INTERFACES, cluster.settings, "-u", "16", until=on_all("release")
        )
        assert code == 0, log
        assert "Traceback" not in log
        expected = [("left/foreign", 0)]
        wait_until(lambda: [(lock.name, lock.waiters) for lock in client.list("left/")] == expected, "the releases", 15)


def test_scenarios_create_their_tenants_over_tls_or_do_not_run(cluster, tmp_path):
    variables = {**cluster.settings, "HOLDFAST_OPERATOR_KEY": cluster.operator_key}
    words = ["--tenants", "2", "SdkUncontended", "HttpUncontended", "GrpcUncontended"]
    source = LOCUSTFILE.read_text()
    code, _, log = locust(tmp_path, source, variables, *words, until=on_all("release"))
    assert code == 0, log
    code, rows, log = locust(tmp_path, source, {**variables, "HOLDFAST_CA": ""}, *words)
    assert (code, rows) == (1, {})
    assert "the run has no tenants" in log
    assert "HOLDFAST_CA" in log
    assert "Traceback" not in log


def test_page_shows_no_key_and_cannot_send_one_elsewhere(cluster):
    keys = [cluster.api_key, cluster.operator_key]
    port, other = free_ports(2)
    variables = {name: value.replace("//", f"//{keys[0]}@") for name, value in cluster.settings.items()}
    variables |= {"HOLDFAST_OPERATOR_KEY": keys[1], "LOCUST_HOST": variables["HOLDFAST_HTTP_URL"]}
    command = [sys.executable, "-m", "locust", "-f", LOCUSTFILE, "--web-host", "127.0.0.1", "--web-port", str(port)]
    command += ["--api-key", keys[0], "HttpUncontended"]
    with (
        subprocess.Popen(command, cwd=ROOT, env={**os.environ, **variables}, stdin=subprocess.DEVNULL) as process,
        httpx.Client(base_url=f"http://127.0.0.1:{port}", timeout=30, trust_env=False) as page,
    ):

        def has_released():
            try:
                return any(row["name"] == "release" for row in page.get("/stats/requests").json()["stats"])
            except httpx.ConnectError:
                return None

        def swarm(**form):
            return page.post("/swarm", data={"user_count": 1, "spawn_rate": 1, **form}).json()["success"]

        def edit(**settings):
            return page.post("/user", json={"user_class_name": "HttpUncontended", **settings}).status_code == 201

        try:
            wait_until(lambda: has_released() is not None, "the page", 60)
            assert not swarm(host=f"http://127.0.0.1:{other}")
            assert not swarm(host=f"ftp://{keys[0]}@127.0.0.1")
            assert not swarm(grpc=f"127.0.0.1:{other}")
            assert not edit(host=f"http://127.0.0.1:{other}")
            assert not edit(through="grpc")
            assert edit(host=None, weight=2, fixed_count=0)
            assert swarm(host=cluster.settings["HOLDFAST_HTTP_URL"], rate=5)
            wait_until(has_released, "a release", 60)
            for path in ("/", "/stats/report", "/stats/requests", "/logs", "/exceptions"):
                assert not any(key in page.get(path).text for key in keys), path
        finally:
            process.kill()
