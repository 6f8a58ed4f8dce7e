"""The shared cluster, tenants and HTTP clients for the console tests."""

from __future__ import annotations

import json
import secrets
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import httpx
import pytest

from holdfast.cluster import LocalCluster, Shape
from tests.support.history import WITH_HISTORY, await_traces

if TYPE_CHECKING:
    from .browser import Browser

ODD_NAMES = ["<b>bold</b>", "a/b?c#d&e=f", "x" * 256, "שלום/עולם", "🔒 deploy 🚀", "100%2F"]


@dataclass
class Served:
    cluster: LocalCluster
    http: httpx.Client
    shop: str
    """An admin API key of the tenant ``shop``."""

    @property
    def origin(self) -> str:
        return self.cluster.http_url

    def post(self, path: str, key: str, /, **asked: Any) -> dict[str, Any]:
        answer = self.http.post(self.origin + path, json=asked, headers={"Authorization": f"Bearer {key}"})
        assert answer.is_success, answer.text
        told: dict[str, Any] = answer.json()
        return told

    def traced(self, path: str, key: str, headers: dict[str, str] | None = None, /, **asked: Any) -> str:
        """Send a sampled request, and return its trace id once the history has the trace."""
        trace_id = secrets.token_hex(16)
        sampled = {"Authorization": f"Bearer {key}", "traceparent": f"00-{trace_id}-{'1' * 16}-01"}
        self.http.post(self.origin + path, json=asked, headers=sampled | (headers or {}))
        await_traces(self.cluster, 1, self.cluster.operator_key, id=trace_id)
        return trace_id

    def admin(self, kind: str, /, **asked: Any) -> dict[str, Any]:
        """Send an administration request with the operator key."""
        result: dict[str, Any] = self.post("/v1/admin", self.cluster.operator_key, type=kind, **asked)["result"]
        return result

    @contextmanager
    def waiting(self, name: str, count: int) -> Iterator[None]:
        """Keep ``count`` acquires of the tenant ``shop`` waiting for a lock inside the block."""
        host, _, port = self.origin.partition("://")[2].partition(":")
        body = json.dumps({"name": name, "wait_ms": 60_000})
        head = f"POST /v1/acquire HTTP/1.1\r\nHost: {host}\r\nAuthorization: Bearer {self.shop}\r\n"
        asked = f"{head}Content-Type: application/json\r\nContent-Length: {len(body)}\r\n\r\n{body}".encode()
        with ExitStack() as stack:
            for _ in range(count):
                stack.enter_context(socket.create_connection((host, int(port)))).sendall(asked)
            yield

    def acquire(self, name: str, **asked: Any) -> dict[str, Any]:
        return self.post("/v1/acquire", self.shop, name=name, ttl_ms=600_000, **asked)


@pytest.fixture(scope="package")
def served() -> Iterator[Served]:
    with LocalCluster(shape=Shape(2, 2, 1), **WITH_HISTORY) as cluster, httpx.Client(timeout=20) as http:
        served = Served(cluster, http, "")
        served.shop = served.admin("tenant.create", id="shop")["api_key"]
        yield served


@contextmanager
def another_router(cluster: LocalCluster, *arguments: str) -> Iterator[tuple[subprocess.Popen[bytes], dict[str, str]]]:
    """Run a further router for a cluster. Yield its process and the line in which it reports its addresses."""
    ports = ("--listen", "127.0.0.1:0", "--http", "127.0.0.1:0", "--grpc", "")
    command = [sys.executable, "-m", "holdfast_router", "--formation", str(cluster.formation), *ports, *arguments]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as process:
        try:
            assert process.stdout is not None
            yield process, json.loads(process.stdout.readline())
        finally:
            process.kill()


def avoid_end_of_window(every_s: int, tolerance_s: int = 0, margin_s: int = 5) -> None:
    """Wait for a job's next window if it is near. A run at the end of a window does not store the window's start."""
    left_s = -(time.time() + tolerance_s) % every_s
    if left_s < margin_s:
        time.sleep(left_s)


class Visitor(httpx.Client):
    """An HTTP client that sends requests as a console page does."""

    def __init__(self, served: Served) -> None:
        super().__init__(base_url=served.origin, headers={"Origin": served.origin}, timeout=20)

    def sign_in(self, key: str) -> httpx.Response:
        return self.post("/console/session", json={"api_key": key})

    def admin(self, kind: str, /, **asked: Any) -> httpx.Response:
        return self.post("/console/admin", json={"type": kind, **asked})

    def with_items(self, path: str, field: str, count: int = 1) -> dict[str, Any]:
        """Return the response for a path if its list has ``count`` items. A busy history may also refuse the query."""
        found: dict[str, Any] = self.get(path).json()
        return found if len(found.get(field, ())) >= count else {}


@pytest.fixture
def visitor(served: Served) -> Iterator[Visitor]:
    with Visitor(served) as visitor:
        yield visitor


@pytest.fixture(scope="package")
def shared_browser(served: Served) -> Iterator[Browser]:
    from .browser import browsing  # noqa: PLC0415 - only browser tests need Selenium

    with browsing(served.origin) as browser:
        yield browser


@pytest.fixture
def browser(shared_browser: Browser) -> Iterator[Browser]:
    shared_browser.look()
    yield shared_browser
    assert shared_browser.errors() == []
