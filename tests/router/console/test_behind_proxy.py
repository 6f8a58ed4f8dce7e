"""Browser tests of two routers behind the proxies of infra/proxies, with TLS and over 100 tenants and connections."""

from __future__ import annotations

import socket
import threading
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
from cryptography import x509
from selenium.webdriver.common.keys import Keys

import holdfast.sync
from tests.support.company import CompanyCluster
from tests.support.optional import needs
from tests.support.polling import wait_until
from tests.system.integration.deployment.test_proxies import (
    CLIENT,
    PROXY,
    each_proxy,
    http_client,
    issue_for_proxies,
    running,
    sdk_client,
)

from .browser import Browser, browsing, needs_browser
from .deployment import trusting
from .test_cluster_pages import column

pytestmark = [needs_browser, pytest.mark.long, pytest.mark.suite("slow")]
MANY = 120


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[CompanyCluster]:
    cluster = CompanyCluster(tmp_path_factory.mktemp("proxied"))
    issue_for_proxies(cluster)
    try:
        cluster.start_node()
        for name in "ab":
            cluster.start_router(name, f"--trusted-proxies={PROXY}", "--processes=1")
        for name in "ab":
            cluster.await_ready(name)
        yield cluster
    finally:
        cluster.stop()


@pytest.fixture(scope="module")
def trusting_browser(cluster: CompanyCluster) -> Iterator[Browser]:
    """A browser that accepts the CA of nginx, which ends TLS, and of the routers, to which HAProxy passes it."""
    certificate = x509.load_pem_x509_certificate(Path(cluster.file("servers")).read_bytes())
    with browsing("", trusting(certificate)) as browser:
        browser.look()
        yield browser


@pytest.fixture
def program() -> str:
    return "nginx"


@pytest.fixture
def browser(cluster: CompanyCluster, trusting_browser: Browser, program: str) -> Iterator[Browser]:
    with running(program, cluster) as ports:
        trusting_browser.origin = f"https://127.0.0.1:{ports['http']}"
        yield trusting_browser
    assert trusting_browser.errors() == []


def admin(cluster: CompanyCluster, http: Any, kind: str, **fields: Any) -> Any:
    """Send an administration request as the operator, and repeat it while it is throttled."""

    def send() -> Any:
        headers = {"Authorization": f"Bearer {cluster.operator_key}"}
        response = http.post("/v1/admin", json={"type": kind, **fields}, headers=headers)
        return response.status_code != 429 and response.raise_for_status().json()

    return wait_until(send, kind, interval_s=0.1)["result"]


@each_proxy
def test_lock_is_broken_through_the_proxy(cluster: CompanyCluster, browser: Browser, program: str) -> None:
    browser.sign_in(cluster.api_key)
    assert [(cookie["secure"], cookie["httpOnly"]) for cookie in browser.get_cookies()] == [(True, True)]
    with http_client(cluster, browser.origin.rpartition(":")[2]) as http:
        grant = http.post("/v1/acquire", json={"name": program, "ttl_ms": 600_000}).json()
        browser.open(f"lock?name={program}")
        browser.one("main td", CLIENT)
        browser.press("Break lock")
        browser.one("dialog input[name=now]").click()
        browser.one("dialog input[name=reason]").send_keys("stuck", Keys.ENTER)
        browser.one("#news", "The lock was broken")
        assert not http.get(f"/v1/locks/{program}/check", params={"token": grant["token"]}).json()["held"]
    browser.open("audit")
    assert CLIENT in browser.one("tbody tr", program).text
    assert PROXY not in browser.one("main").text
    browser.press("Sign out")
    browser.one(".sign-in")
    assert browser.get_cookies() == []


@needs("nginx")
def test_deadlock_across_routers_is_shown_once_by_each(cluster: CompanyCluster, browser: Browser) -> None:
    names, both_hold = ["accounts/ada", "accounts/bob"], threading.Barrier(2)

    def transfer(client: holdfast.sync.Client, first: str, second: str) -> None:
        with client.lock(first):
            both_hold.wait(20)
            client.lock(second).acquire()

    def expect(text: str) -> None:
        browser.until(lambda: browser.hurry() or any(text in each for each in browser.texts("main p")))
        for _ in range(4):  # The proxy takes the routers in turn.
            browser.open("queues")
            browser.open("deadlocks")
            browser.one("main p", text)
            (title,) = browser.texts("main h2")
            assert sorted([row["Holds"], row["Waits for"]] for row in browser.rows(title)) == [names, names[::-1]]

    browser.sign_in(cluster.api_key)
    browser.open("deadlocks")
    with ThreadPoolExecutor(2) as pool, ExitStack() as stack:
        for ports, order in zip(cluster.ports.values(), (names, names[::-1]), strict=True):
            pool.submit(transfer, stack.enter_context(sdk_client(cluster, ports["listen"])), *order)
        expect("Still waiting.")
    expect("Ended.")


@needs("nginx")
def test_connections_of_both_routers_are_counted_extended_and_searched(
    cluster: CompanyCluster, browser: Browser
) -> None:
    with http_client(cluster, cluster.ports["a"]["http"]) as http:
        key = admin(cluster, http, "tenant.create", id="crowd", plan="unlimited")["api_key"]
    context, ports = cluster.context(), [each["resp"] for each in cluster.ports.values()]
    with ExitStack() as stack:
        addresses = []
        for number in range(MANY):
            plain = socket.create_connection((CLIENT, ports[number % 2]), 30)
            connection = stack.enter_context(context.wrap_socket(plain, server_hostname=CLIENT))
            connection.sendall(f"*2\r\n$4\r\nAUTH\r\n${len(key)}\r\n{key}\r\n".encode())
            assert connection.recv(100) == b"+OK\r\n"
            addresses.append(f"{CLIENT}:{connection.getsockname()[1]}")
        browser.sign_in(cluster.operator_key)
        browser.open("connections?tenant=crowd&sort=address")
        browser.one(".hint", f"Showing the first 100 of {MANY} connections")
        assert column(browser, "Connections", "Address") == sorted(addresses)[:100]
        browser.press("Show more")
        browser.until(lambda: column(browser, "Connections", "Address") == sorted(addresses))
        assert sorted(Counter(column(browser, "Connections", "Router")).values()) == [MANY // 2] * 2
        browser.open(f"connections?text={max(addresses)}")
        assert set(column(browser, "Connections", "Address")) == {max(addresses)}


@needs("nginx")
def test_tenants_are_paged_and_sorted_beyond_the_first_page(cluster: CompanyCluster, browser: Browser) -> None:
    def shown() -> list[str]:
        return column(browser, "Tenants", "Tenant")

    with http_client(cluster, cluster.ports["a"]["http"]) as http:
        for number in range(MANY):
            key = admin(cluster, http, "tenant.create", id=f"many-{number:03}")["api_key"]
        last, headers = f"many-{MANY - 1}", {"Authorization": f"Bearer {key}"}
        for name in "abcde":
            http.post("/v1/acquire", json={"name": name, "ttl_ms": 600_000}, headers=headers).raise_for_status()
        ids = [each["id"] for each in admin(cluster, http, "tenant.list", limit=1000)["tenants"] if each["number"]]
    browser.sign_in(cluster.operator_key)
    browser.open("tenants")
    browser.until(lambda: shown() == ids[:100])
    browser.press("Next")
    browser.until(lambda: shown() == ids[100:])
    browser.press("Previous")
    browser.until(lambda: shown() == ids[:100])
    browser.press("Locks held", "thead")
    browser.until(lambda: shown()[0] == last)
    assert column(browser, "Tenants", "Locks held")[0] == "5"

    browser.open("tenants?text=many-")
    many = [each for each in ids if each.startswith("many-")]
    browser.until(lambda: shown() == many[:100])
    browser.press("Next")
    browser.until(lambda: shown() == many[100:])
    browser.one("[name=text]").send_keys("119", Keys.ENTER)
    browser.until(lambda: shown() == [last])
