"""With a list of routers, a client needs no balancer."""

from __future__ import annotations

import contextlib
import signal
import time

import pytest

from tests.support.polling import wait_until

from .proxy import HoldProxy
from .scenario import another_router
from .workers import LEASE_S_MAX, NEEDS_ALL_LANGUAGES, TTL_S, Worker, for_each

pytestmark = [pytest.mark.long, NEEDS_ALL_LANGUAGES]
killed_or_frozen = pytest.mark.parametrize("fault", [signal.SIGKILL, signal.SIGSTOP], ids=["killed", "frozen"])


@pytest.fixture(scope="module")
def other_urls(cluster):
    with another_router(cluster) as (_, url):
        yield f"{url},{cluster.http_url}"


@pytest.fixture
def routers(cluster, other_urls):
    """The process of the first of three routers, and the list of their URLs."""
    with another_router(cluster) as (first, url):
        yield first, f"{url},{other_urls}"


@contextlib.contextmanager
def holding(clients, cluster, urls):
    """Yield a worker for each client's name, once all of them hold their locks through streams."""
    with contextlib.ExitStack() as stack:
        workers = {client.name: stack.enter_context(Worker(client, cluster, urls)) for client in clients}
        for_each(clients, lambda client: workers[client.name].await_grant())
        for_each(clients, lambda client: workers[client.name].keeps_lock(1.5))
        yield workers


@killed_or_frozen
def test_holder_keeps_and_releases_its_lock_after_its_router_has_failed(clients, cluster, routers, fault):
    def scenario(client):
        workers[client.name].keeps_lock(LEASE_S_MAX)
        workers[client.name].releases()

    first, urls = routers
    with holding(clients, cluster, urls) as workers:
        first.signal(fault)
        for_each(clients, scenario)


@killed_or_frozen
def test_release_that_meets_the_failed_router_frees_the_lock_through_another(clients, cluster, routers, fault):
    def scenario(client):
        workers[client.name].releases()
        assert time.monotonic() - failed_at < 2 * TTL_S / 3, "the lock may have expired instead"

    first, urls = routers
    with holding(clients, cluster, urls) as workers:
        first.signal(fault)
        failed_at = time.monotonic()
        for_each(clients, scenario)


@killed_or_frozen
def test_new_client_gets_a_lock_although_the_first_router_has_failed(clients, cluster, routers, fault):
    def scenario(client):
        with Worker(client, cluster, urls) as worker:
            worker.await_grant()
            worker.keeps_lock(1)
            worker.releases()

    first, urls = routers
    first.signal(fault)
    for_each(clients, scenario)


def test_holder_keeps_its_lock_if_its_router_goes_silent_before_the_first_stream(clients, cluster):
    def scenario(client):
        with HoldProxy(cluster.http_url) as first, Worker(client, cluster, f"{first.url},{cluster.http_url}") as worker:
            worker.await_grant()
            first.drop_everything()
            worker.keeps_lock(LEASE_S_MAX)
            worker.releases()

    for_each(clients, scenario)


class BrokenProxy(HoldProxy):
    def should_cut(self, connection, data, *, is_request):
        return True


def test_client_stays_with_the_first_router_that_works(clients, cluster):
    def scenario(client):
        with (
            BrokenProxy(cluster.http_url) as first,
            HoldProxy(cluster.http_url) as second,
            HoldProxy(cluster.http_url) as third,
            Worker(client, cluster, f"{first.url},{second.url},{third.url}") as worker,
        ):
            worker.await_grant()
            attempts = len(first.connections)
            assert attempts, "the client has skipped the first router"
            worker.keeps_lock(TTL_S)  # A stream that reaches its limit is no failure.
            worker.releases()
            assert len(first.connections) == attempts, "the client went back to the first router"
            assert not third.connections, "the client went on to the third router"

    for_each(clients, scenario)


@pytest.mark.parametrize("form", [" \"{broken}/\" , '{url}/',\r\n", '"{broken}, {url}"'])
def test_list_with_quotes_whitespace_and_a_final_comma_is_understood(clients, cluster, form):
    def scenario(client):
        with Worker(client, cluster, form.format(broken=broken.url, url=cluster.http_url)) as worker:
            worker.await_grant()
            worker.releases()

    with BrokenProxy(cluster.http_url) as broken:
        for_each(clients, scenario)


@killed_or_frozen
def test_lock_of_a_failed_holder_with_a_list_is_free_within_twice_the_ttl(clients, cluster, routers, fault):
    def scenario(client):
        with Worker(client, cluster, routers[1]) as worker:
            worker.await_grant()
            worker.keeps_lock(0.75 * TTL_S)  # Just after a resume, a lock has the most time left.
            worker.signal_all(fault)
            wait_until(lambda: not worker.is_held(), "the lock to be free", LEASE_S_MAX, interval_s=0.2)

    # By default, Ruby allows a step of ten minutes, during which its router cannot tell that it is frozen.
    exempt = ("ruby",) if fault == signal.SIGSTOP else ()
    for_each([client for client in clients if client.name not in exempt], scenario)
