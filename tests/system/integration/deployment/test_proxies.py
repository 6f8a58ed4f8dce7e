"""Runs the files of infra/proxies with real nginx and HAProxy, in front of two routers with TLS.

The proxies connect from 127.0.0.2, which the routers trust. The clients connect from 127.0.0.1.
"""

from __future__ import annotations

import json
import re
import socket
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import grpc
import httpx
import psutil
import pytest
import redis

import holdfast.admin
import holdfast.sync
from holdfast.v1 import locks_pb2 as pb
from holdfast_common.protocol.limits import FAILED_LOGINS_BURST
from tests.router.grpc.calling import Api
from tests.support.company import CompanyCluster
from tests.support.optional import HAPROXY, needs
from tests.support.polling import wait_until
from tests.support.ports import free_ports, is_open

ROOT = Path(__file__).parents[4]
EXAMPLES = {"haproxy": ROOT / "infra/proxies/haproxy.cfg", "nginx": ROOT / "infra/proxies/nginx.conf"}
PROGRAMS = {"haproxy": HAPROXY, "nginx": "nginx"}
PORTS = {"listen": 8420, "http": 8421, "grpc": 8422, "resp": 8423, "http-tcp-timeouts": 8431}
TAKEN_OUT_S = 6
"""A time by which HAProxy has taken a frozen router out. Two checks time out after a second each, a second apart."""
CLIENT, PROXY, FORGED = "127.0.0.1", "127.0.0.2", "192.0.2.66"
NGINX_MAIN = """
daemon off; master_process off; pid nginx.pid; events {}
http {
    access_log off; proxy_bind 127.0.0.2; grpc_bind 127.0.0.2; grpc_read_timeout TIMEOUT; client_body_timeout TIMEOUT;
    client_body_temp_path .; proxy_temp_path .; fastcgi_temp_path .; uwsgi_temp_path .; scgi_temp_path .;
    ssl_protocols TLSv1.2 TLSv1.3;
    EXAMPLE
}
"""

pytestmark = pytest.mark.long
each_proxy = pytest.mark.parametrize("program", [pytest.param(name, marks=needs(PROGRAMS[name])) for name in EXAMPLES])


def issue_for_proxies(cluster):
    """Write the certificate files that the examples name."""
    cluster.issue("proxy", cluster.cas["servers"], "127.0.0.1")
    chain, key = (Path(cluster.file(name)).read_text() for name in ("proxy", "proxy-key"))
    Path(cluster.file("proxy-with-key")).write_text(chain + key)
    cluster.root.cert_pem.write_to_path(cluster.file("authority"))


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    cluster = CompanyCluster(tmp_path_factory.mktemp("proxies"))
    issue_for_proxies(cluster)
    try:
        cluster.start_node()
        for name, processes in (("a", 1), ("b", 2)):
            cluster.start_router(name, f"--trusted-proxies={PROXY}", f"--processes={processes}")
        for name in "ab":
            cluster.await_ready(name)
        yield cluster
    finally:
        cluster.stop()


@contextmanager
def running(program, cluster, timeout="310s"):
    """Run an example with this machine's addresses and files, and yield its ports."""
    ports = dict(zip(PORTS, free_ports(len(PORTS)), strict=True))
    text = EXAMPLES[program].read_text().replace("/etc/holdfast/tls", str(cluster.directory)).replace("310s", timeout)
    text = text.replace("check port 8424", f"source {PROXY} check")
    for interface, port in PORTS.items():
        text = re.sub(rf"(bind :|listen ){port}", rf"\g<1>127.0.0.1:{ports[interface]}", text).replace(" :127", " 127")
    for host, router in zip(("10.0.0.1", "10.0.0.2"), cluster.ports.values(), strict=True):
        check = f" port {router['ready']}" if program == "haproxy" else ""
        for interface in PORTS.keys() & router.keys():
            text = text.replace(f"{host}:{PORTS[interface]}", f"127.0.0.1:{router[interface]}{check}")
    file = cluster.directory / EXAMPLES[program].name
    file.write_text(NGINX_MAIN.replace("TIMEOUT", timeout).replace("EXAMPLE", text) if program == "nginx" else text)
    options = ["-e", "stderr", "-p", cluster.directory, "-c"] if program == "nginx" else ["-db", "-f"]
    with subprocess.Popen([PROGRAMS[program], *options, file]) as process:
        try:
            wait_until(lambda: process.poll() is not None or all(is_open(ports[x]) for x in ("http", "grpc")), program)
            assert process.poll() is None
            yield ports
        finally:
            process.kill()


def http_client(cluster, port, source=CLIENT):
    return httpx.Client(
        base_url=f"https://127.0.0.1:{port}",
        headers={"Authorization": f"Bearer {cluster.api_key}", "X-Forwarded-For": FORGED},
        transport=httpx.HTTPTransport(verify=cluster.context(), local_address=source),
        timeout=30,
    )


@contextmanager
def grpc_client(cluster, port):
    credentials = grpc.ssl_channel_credentials(Path(cluster.file("servers")).read_bytes())
    with grpc.secure_channel(f"127.0.0.1:{port}", credentials) as channel:
        api = Api(channel, cluster.api_key)
        api.metadata += (("x-forwarded-for", FORGED),)
        yield api


def sdk_client(cluster, port):
    return holdfast.sync.connect(f"holdfasts://127.0.0.1:{port}", cluster.api_key, tls=cluster.context(), timeout=30)


@contextmanager
def frozen(cluster, *names):
    """Stop all processes of some routers for long enough that HAProxy notices."""
    parents = [psutil.Process(cluster.servers[name].pid) for name in names]
    with ExitStack() as stack:
        for process in [each for parent in parents for each in (parent, *parent.children(recursive=True))]:
            process.suspend()
            stack.callback(process.resume)
        time.sleep(TAKEN_OUT_S)
        yield


def holder_address(http, name):
    return http.post("/v1/get", json={"name": name}).json()["holders"][0]["address"]


def events_of(response):
    return (json.loads(line.removeprefix("data:")) for line in response.iter_lines() if line.startswith("data:"))


@each_proxy
async def test_holders_and_audit_log_show_the_client_and_not_what_it_claims(cluster, program):
    with running(program, cluster) as ports, http_client(cluster, ports["http"]) as http:
        assert http.post(f"/v1/locks/{program}%2Fhttp/acquire", json={}).status_code == 200
        with grpc_client(cluster, ports["grpc"]) as api:
            api.locks("Acquire", pb.AcquireRequest(name=f"{program}/grpc"))
            assert {holder_address(http, f"{program}/{name}") for name in ("http", "grpc")} == {CLIENT}
            api.locks("ForceRelease", pb.ForceReleaseRequest(name=f"{program}/http", now=True))
        origin = {"Origin": str(http.base_url).rstrip("/")}
        signed_in = http.post("/console/session", json={"api_key": cluster.api_key}, headers=origin)
        assert "Secure" in signed_in.headers["set-cookie"]
        assert http.get("/console/", headers={"Accept": "text/html"}, follow_redirects=True).url.path == "/console"
    url = cluster.environment["HOLDFAST_URL"]
    async with holdfast.admin.connect(url, cluster.operator_key, tls=cluster.context()) as admin:
        assert {each["address"] async for each in admin.audit(target=f"{program}/http")} == {CLIENT}


@needs(HAPROXY)
def test_sdk_and_redis_clients_are_named_by_the_proxy_protocol(cluster):
    with (
        running("haproxy", cluster) as ports,
        http_client(cluster, ports["http"]) as http,
        sdk_client(cluster, ports["listen"]) as client,
        client.lock("sdk"),
        redis.Redis(
            "127.0.0.1", ports["resp"], password=cluster.api_key, ssl=True, ssl_ca_certs=cluster.file("root")
        ) as keys,
    ):
        assert keys.set("redis", "me", nx=True, px=60_000)
        assert {holder_address(http, name) for name in ("sdk", "redis")} == {CLIENT}


def test_forwarded_address_counts_only_from_the_trusted_proxy(cluster):
    for source, shown in ((PROXY, FORGED), (CLIENT, CLIENT)):
        with http_client(cluster, cluster.ports["a"]["http"], source) as http:
            http.post("/v1/acquire", json={"name": source})
            assert holder_address(http, source) == shown
    with grpc_client(cluster, cluster.ports["a"]["grpc"]) as api:
        api.locks("Acquire", pb.AcquireRequest(name="direct"))
        assert api.locks("Get", pb.GetRequest(name="direct")).lock.holders[0].caller.address == CLIENT


def test_wrong_keys_of_one_client_do_not_count_against_others_behind_the_proxy(cluster):
    def detail(client):
        headers = {"Authorization": f"Bearer {cluster.api_key[:-4]}aaaa", "X-Forwarded-For": client}
        return http.get("/v1/locks/a", headers=headers).json()["detail"]

    with http_client(cluster, cluster.ports["a"]["http"], PROXY) as http:
        assert any("too many" in detail("192.0.2.1") for _ in range(2 * FAILED_LOGINS_BURST))
        assert "too many" not in detail("192.0.2.2")


def test_health_checks_of_a_proxy_need_no_header_and_may_use_any_safe_method(cluster):
    with http_client(cluster, cluster.ports["a"]["http"], PROXY) as http:
        for path in ("/healthz", "/readyz"):
            assert {http.request(method, path).status_code for method in ("GET", "HEAD", "OPTIONS")} == {200}


@each_proxy
def test_idle_grpc_watch_outlasts_the_usual_timeout(cluster, program):
    name = f"{program}/watched"
    with running(program, cluster, timeout="1s") as ports, grpc_client(cluster, ports["grpc"]) as api:
        watch = api.locks("Watch", pb.WatchRequest(name=name), timeout=60)
        assert not next(watch).lock.holders
        # The proxy cuts this younger stream at its shortened timeout.
        with http_client(cluster, ports["http"]) as http, suppress(httpx.TransportError):
            http.get("/v1/watch", params={"name": name})
        api.locks("Acquire", pb.AcquireRequest(name=name))
        assert next(watch).lock.holders
        watch.cancel()


@needs(HAPROXY)
@pytest.mark.parametrize("name", ["a", "b"], ids=["one process", "two processes"])
def test_frozen_router_gets_no_new_connection_on_any_port(cluster, name):
    with running("haproxy", cluster) as ports, frozen(cluster, name), ExitStack() as stack:
        # The connections stay open, so that leastconn would soon choose the frozen router.
        for interface in 3 * [interface for interface in PORTS if interface != "grpc"]:
            connection = stack.enter_context(socket.create_connection(("127.0.0.1", ports[interface]), timeout=10))
            assert stack.enter_context(cluster.context().wrap_socket(connection, server_hostname="127.0.0.1")).version()
        api = stack.enter_context(grpc_client(cluster, ports["grpc"]))
        for _ in range(3):
            watch = api.locks("Watch", pb.WatchRequest(name="frozen"), timeout=10)
            stack.callback(watch.cancel)
            assert not next(watch).lock.holders


@needs(HAPROXY)
def test_stall_of_all_routers_keeps_open_holds_and_only_delays_new_requests(cluster):
    with (
        running("haproxy", cluster) as ports,
        http_client(cluster, ports["http"]) as http,
        grpc_client(cluster, ports["grpc"]) as api,
        ThreadPoolExecutor() as pool,
        http.stream("POST", "/v1/hold", json={"name": "stall", "ttl_ms": 120_000}) as stream,
    ):
        events = events_of(stream)
        grant = next(events)  # This lock is released if the proxy closes its connection.
        with frozen(cluster, "a", "b"):
            over_http = pool.submit(http.get, "/healthz")
            over_grpc = pool.submit(api.locks, "Get", pb.GetRequest(name="stall"))
            time.sleep(1)
            assert not over_http.done()
            assert not over_grpc.done()
        assert over_http.result().status_code == 200
        assert over_grpc.result().lock.holders[0].token == grant["token"]
        assert http.get("/v1/locks/stall").json()["held"]


@each_proxy
def test_locks_survive_the_restart_of_both_routers(cluster, program):
    with running(program, cluster) as ports, http_client(cluster, ports["http"]) as http:
        with http.stream("POST", "/v1/hold", json={"name": program, "ttl_ms": 120_000, "resumable": True}) as stream:
            events = events_of(stream)
            grant = next(events)  # It arrives only if the proxy does not buffer.
            sdk_port = (ports if program == "haproxy" else cluster.ports["a"])["listen"]
            with sdk_client(cluster, sdk_port) as client, client.lock(f"{program}/sdk", ttl=120) as lock:
                for name in "ab":
                    cluster.stop_router(name)
                    cluster.start_router(name)
                    cluster.await_ready(name)
                assert client.check(lock.id)
                assert lock.held
        wait_until(lambda: http.get("/readyz").status_code == 200, "a router behind the proxy")
        assert http.get(f"/v1/locks/{program}").json()["holders"][0]["token"] == grant["token"]
        resume = {"lock_id": grant["lock_id"], "secret": grant["secret"], "ttl_ms": 120_000}
        with http.stream("POST", "/v1/hold/resume", json=resume) as stream:
            assert next(events_of(stream))["expires_in_ms"]
