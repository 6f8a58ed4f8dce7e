"""The middlewares under real servers, with clients that pause and connections that are cut."""

from __future__ import annotations

import itertools
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import httpx
import pytest

from tests.sdk.fencing.cutting_proxy import CuttingProxy, every_cut

pytestmark = [pytest.mark.long, pytest.mark.timeout(120)]

_GUNICORN = "gunicorn --bind fd://{} tests.sdk.fencing.django_service:wsgi"
SERVERS = {
    "threads": f"{_GUNICORN} --threads 4",
    "gevent": f"{_GUNICORN} --worker-class gevent",
    "uvicorn": "uvicorn --fd {} --lifespan off tests.sdk.fencing.django_service:asgi",
}


class Service:
    def __init__(self, port: int, folder: Path) -> None:
        self.port = port
        self.folder = folder
        self.tokens = itertools.count(1)
        self.client = httpx.Client(trust_env=False, timeout=60, headers={"Connection": "close"})

    def request(self, token: int, content: bytes | None = None, query: str = "", port: int = 0) -> httpx.Response:
        url = f"http://127.0.0.1:{port or self.port}/document{query}"
        method = "GET" if content is None else "PUT"
        return self.client.request(method, url, content=content, headers={"Holdfast-Token": str(token)})

    def send(self, data: bytes) -> socket.socket:
        connection = socket.create_connection(("127.0.0.1", self.port), timeout=60)
        connection.sendall(data)
        return connection


def put(token: int, query: str = "", headers: str = "") -> bytes:
    head = f"PUT /document{query} HTTP/1.1\r\nHost: x\r\nHoldfast-Token: {token}\r\n{headers}Content-Length: 8\r\n\r\n"
    return head.encode() + b"halfrest"


def status_of(connection: socket.socket) -> int:
    return int(connection.recv(12, socket.MSG_WAITALL)[9:])


@pytest.fixture(scope="module", params=SERVERS)
def service(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Service]:
    folder = tmp_path_factory.mktemp("service")
    environment = {**os.environ, "PYTHONPATH": str(Path(__file__).parents[3]), "HOME": str(folder)}
    with socket.create_server(("127.0.0.1", 0)) as listener:
        command = [sys.executable, "-m", *SERVERS[request.param].format(listener.fileno()).split()]
        options = {"cwd": folder, "env": environment, "pass_fds": [listener.fileno()], "start_new_session": True}
        service = Service(listener.getsockname()[1], folder)
        with subprocess.Popen(command, **options) as server, service.client:
            try:
                assert service.request(next(service.tokens), b"old").status_code == 200
                yield service
            finally:
                os.killpg(server.pid, signal.SIGKILL)


def test_holder_paused_in_its_upload_does_not_block_its_successor(service: Service) -> None:
    with service.send(put(next(service.tokens))[:-4]) as old:
        assert service.request(new := next(service.tokens), b"new").status_code == 200
        old.sendall(b"rest")
        assert status_of(old) == 409
    assert service.request(new).content == b"new"


def test_holder_that_does_not_read_does_not_block_its_successor(service: Service) -> None:
    with service.send(put(next(service.tokens), "?size=30000000")) as old:
        assert status_of(old) == 200
        assert service.request(next(service.tokens), b"new").content == b"new"


def test_waiting_request_does_not_block_the_worker(service: Service) -> None:
    with service.send(put(next(service.tokens), "?slow")) as old:
        while not (service.folder / "entered").exists():
            time.sleep(0.01)
        with service.send(put(next(service.tokens))) as new:
            assert service.client.get(f"http://127.0.0.1:{service.port}/other").status_code == 404
            (service.folder / "continue").touch()
            assert (status_of(old), status_of(new)) == (200, 200)


def test_error_page_reaches_the_client(service: Service) -> None:
    response = service.request(next(service.tokens), b"new", "?fail")
    assert (response.status_code, "Server Error (500)" in response.text) == (500, True)


def test_client_that_expects_100_continue_receives_it(service: Service) -> None:
    with service.send(put(next(service.tokens), headers="Expect: 100-continue\r\n")[:-8]) as connection:
        assert connection.recv(25, socket.MSG_WAITALL) == b"HTTP/1.1 100 Continue\r\n\r\n"
        connection.sendall(b"halfrest")
        assert b"HTTP/1.1 200" in connection.recv(40, socket.MSG_WAITALL)


def test_connection_cut_at_any_byte_leaves_old_or_new_content(service: Service) -> None:
    for missing in range(len(put(1))):
        token = next(service.tokens)
        assert service.request(token, b"old").status_code == 200
        service.send(put(token)[: -missing or None]).close()
        assert service.request(next(service.tokens)).content in ((b"old",) if missing else (b"old", b"halfrest"))


def test_lost_request_or_response_leaves_old_or_new_content(service: Service) -> None:
    with CuttingProxy(f"127.0.0.1:{service.port}") as proxy:
        for cut in every_cut():
            service.request(token := next(service.tokens), b"old")
            with proxy.cutting(cut), suppress(httpx.TransportError):
                service.request(token, b"new", port=proxy.port)
            was_dropped = cut.happened and cut.when == "before"
            assert service.request(next(service.tokens)).content == (b"old" if was_dropped else b"new"), cut
