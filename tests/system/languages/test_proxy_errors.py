"""A status of 500 or above is temporary, unless it comes with the router's own problem that rules out a retry."""

from __future__ import annotations

import json
import re

import pytest

from tests.support.polling import wait_until

from .proxy import HoldProxy
from .scenario import PATIENCE_S
from .workers import NEEDS_ALL_LANGUAGES, Worker, for_each

pytestmark = [pytest.mark.long, NEEDS_ALL_LANGUAGES]


def response(status, content_type, body):
    head = f"HTTP/1.1 {status} Error\r\nContent-Type: {content_type}\r\nContent-Length: {len(body)}\r\n"
    return f"{head}Connection: close\r\n\r\n{body}".encode()


FULL_NGINX = response(500, "text/html", "<html>\n<h1>500 Internal Server Error</h1>\n</html>\n")
CLOUDFLARE = response(521, "text/plain", "error code: 521")
GATEWAYS = [
    response(500, "application/json", '{"message":"Internal server error"}'),
    response(500, "application/json", '{"code":500,"message":"upstream failed"}'),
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
            proxy.errors["/v1/hold"] = [FULL_NGINX, CLOUDFLARE, *GATEWAYS]
            with Worker(client, cluster, proxy.url) as worker:
                worker.await_grant()
                assert len(proxy.keys) >= 5, f"only {len(proxy.keys)} requests had a key"
                assert len(set(proxy.keys)) == 1, f"the key has changed: {proxy.keys}"
                worker.releases()

    for_each(clients, scenario)


def test_errors_of_a_proxy_do_not_end_a_hold_or_a_release(clients, cluster):
    def scenario(client):
        with FailingProxy(cluster.http_url) as proxy, Worker(client, cluster, proxy.url) as worker:
            worker.await_grant()
            worker.keeps_lock(1)
            proxy.await_stream()
            proxy.errors = {path: [FULL_NGINX, CLOUDFLARE] for path in ("/v1/hold/resume", "/v1/release")}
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
