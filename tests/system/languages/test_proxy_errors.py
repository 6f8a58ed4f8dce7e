"""A proxy's own response never keeps a client from the next router, and ends a wait only if no URL leads to one."""

from __future__ import annotations

import contextlib
import json
import re

import pytest

from tests.support.polling import wait_until

from .proxy import HoldProxy
from .scenario import PATIENCE_S
from .workers import NEEDS_ALL_LANGUAGES, Worker, error_of, for_each

pytestmark = [pytest.mark.long, NEEDS_ALL_LANGUAGES]


def response(status, content_type, body, retry_after=""):
    head = f"HTTP/1.1 {status} Error\r\nContent-Type: {content_type}\r\nContent-Length: {len(body)}\r\n"
    if retry_after:
        head += f"Retry-After: {retry_after}\r\n"
    return f"{head}Connection: close\r\n\r\n{body}".encode()


FULL_NGINX = response(500, "text/html", "<html>\n<h1>500 Internal Server Error</h1>\n</html>\n")
CLOUDFLARE = response(521, "text/plain", "error code: 521")
GATEWAYS = [
    response(500, "application/json", '{"message":"Internal server error"}'),
    response(500, "application/json", '{"code":500,"message":"upstream failed"}'),
]
NOT_FOUND = response(404, "text/plain", "default backend")
BAD_REQUEST = response(400, "text/html", "<html>The plain HTTP request was sent to HTTPS port</html>")
MAINTENANCE = response(503, "text/html", "<html>Back soon</html>", "3600")
DELAYS = [
    response(502, "text/html", "<html>Bad Gateway</html>", "60"),
    response(429, "text/html", "<html>Too Many Requests</html>", "3600"),
    response(503, "text/html", "<html>Back soon</html>", "Fri, 01 Jan 2100 00:00:00 GMT"),
    response(503, "text/html", "<html>Back soon</html>", "Sat, 01 Jan 2000 00:00:00 GMT"),
    response(503, "text/html", "<html>Back soon</html>", "soon"),
]
WRONG_ROUTES = [
    NOT_FOUND,
    BAD_REQUEST,
    response(404, "application/json", '{"code":404,"message":"no route"}'),
    response(404, "application/problem+json", '{"type":"about:blank","title":"Not Found","status":404}'),
]
INTERNAL_PROBLEM = {
    "type": "urn:holdfast:error:internal",
    "code": "internal",
    "title": "This request failed unexpectedly",
    "status": 500,
    "detail": "see the router's log; the request may or may not have had an effect",
    "definite": False,
}
INTERNAL = response(500, "application/problem+json", json.dumps(INTERNAL_PROBLEM, separators=(",", ":")))


class FailingProxy(HoldProxy):
    """Answers the next requests for a path with the responses in ``errors``, instead of forwarding them."""

    def __init__(self, url):
        self.errors = {}
        self.keys = []
        """The idempotency keys of the requests for a lock."""
        super().__init__(url)

    def should_cut(self, connection, data, *, is_request):
        if is_request and (request := re.match(rb"POST (\S+)", data)):
            path = request[1].decode()
            if path == "/v1/hold":
                self.keys += re.findall(rb"(?i)idempotency-key: *(\S+)", data)
            if self.errors.get(path):
                connection.passes_requests = connection.passes_responses = False
                connection.client.sendall(self.errors[path].pop(0))
                return False
        return super().should_cut(connection, data, is_request=is_request)


def test_errors_of_a_proxy_do_not_end_a_wait_or_change_its_idempotency_key(clients, cluster):
    def scenario(client):
        with FailingProxy(cluster.http_url) as proxy:
            proxy.errors["/v1/hold"] = [FULL_NGINX, CLOUDFLARE, MAINTENANCE, *GATEWAYS]
            with Worker(client, cluster, proxy.url) as worker:
                worker.await_grant()
                assert len(proxy.keys) >= 6, f"only {len(proxy.keys)} requests had a key"
                assert len(set(proxy.keys)) == 1, f"the key has changed: {proxy.keys}"
                worker.releases()

    for_each(clients, scenario)


@pytest.mark.parametrize(
    ("to_resumes", "to_releases"),
    [([FULL_NGINX, CLOUDFLARE], [FULL_NGINX, CLOUDFLARE]), ([NOT_FOUND, BAD_REQUEST, MAINTENANCE], [MAINTENANCE])],
    ids=["failures", "wrong routes and delays"],
)
def test_errors_of_a_proxy_do_not_end_a_hold_or_a_release(clients, cluster, to_resumes, to_releases):
    def scenario(client):
        with FailingProxy(cluster.http_url) as proxy, Worker(client, cluster, proxy.url) as worker:
            worker.await_grant()
            worker.keeps_lock(1)
            proxy.await_stream()
            proxy.errors = {"/v1/hold/resume": [*to_resumes], "/v1/release": [*to_releases]}
            proxy.reset()
            wait_until(lambda: proxy.resumed or worker.has_said_more(), "the hold to be resumed", PATIENCE_S)
            worker.keeps_lock(1)
            worker.releases()
            assert not any(proxy.errors.values()), f"some errors were never requested: {proxy.errors}"

    for_each(clients, scenario)


def test_internal_error_of_the_router_ends_a_wait(clients, cluster):
    def scenario(client):
        with FailingProxy(cluster.http_url) as proxy:
            proxy.errors["/v1/hold"] = [INTERNAL]
            with Worker(client, cluster, proxy.url) as worker:
                assert worker.process.wait(PATIENCE_S) != 0

    for_each(clients, scenario)


@contextlib.contextmanager
def proxies_without_routers(cluster, responses):
    """Yield a list of URLs, each of which answers every request for a lock with one of the responses."""
    with contextlib.ExitStack() as stack:
        proxies = [stack.enter_context(FailingProxy(cluster.http_url)) for _ in responses]
        for proxy, each in zip(proxies, responses, strict=True):
            proxy.errors["/v1/hold"] = 1000 * [each]
        yield ",".join(proxy.url for proxy in proxies)


@pytest.mark.parametrize("responses", [DELAYS, WRONG_ROUTES], ids=["delays", "wrong routes"])
def test_responses_of_proxies_do_not_keep_a_client_from_the_next_router(languages, cluster, responses):
    def scenario(client):
        with Worker(client, cluster, f"{urls},{cluster.http_url}") as worker:
            worker.await_grant()
            worker.releases()

    with proxies_without_routers(cluster, responses) as urls:
        for_each(languages, scenario)


def test_acquire_fails_at_once_if_every_url_has_a_wrong_route(languages, cluster):
    def scenario(client):
        error = error_of(client, cluster, urls)
        assert {"404", "400"} <= set(re.findall(r"\d+", error)), error

    with proxies_without_routers(cluster, [NOT_FOUND, BAD_REQUEST]) as urls:
        for_each(languages, scenario)


def test_wait_goes_on_if_one_url_has_a_wrong_route_and_the_other_is_down(languages, cluster):
    def scenario(client):
        with FailingProxy(cluster.http_url) as proxy:
            proxy.errors["/v1/hold"] = [FULL_NGINX, FULL_NGINX]
            with Worker(client, cluster, f"{wrong_url},{proxy.url}") as worker:
                worker.await_grant()
                worker.releases()

    with proxies_without_routers(cluster, [NOT_FOUND]) as wrong_url:
        for_each(languages, scenario)
