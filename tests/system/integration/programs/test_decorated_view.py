"""Eight threads of gunicorn call one view that a lock decorates, and many of the calls time out."""

from __future__ import annotations

import contextlib
import tempfile
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPConnection
from pathlib import Path

import pytest

from holdfast.cluster import LocalCluster
from tests.support.agent import AgentProcess
from tests.support.polling import wait_until
from tests.support.ports import free_addresses

from .test_web_servers import running

THREADS = 8
VIEW = """
import os
import threading
import time
import holdfast.sync

client = holdfast.sync.connect(timeout=20)
inside = threading.Lock()

@client.lock(os.environ["LOCK_NAME"], wait=float(os.environ["WAIT_S"]), ttl=600)
def view():
    if not inside.acquire(blocking=False):
        return "overlap"
    try:
        token = holdfast.current_token()
        time.sleep(0.002)
        return "ran" if holdfast.current_token() == token else "token changed"
    finally:
        inside.release()

def app(environ, start_response):
    try:
        outcome = view()
    except Exception as error:
        outcome = type(error).__name__
    start_response("200 OK", [])
    return [outcome.encode()]
"""


@pytest.fixture(params=["direct", "agent"])
def url(request: pytest.FixtureRequest, service: LocalCluster, settings: dict[str, str]) -> Iterator[str]:
    if request.param == "direct":
        yield service.url
        return
    with tempfile.TemporaryDirectory() as folder:  # The path of a socket must be short.
        agent = AgentProcess(Path(folder, "agent.sock"), env=settings)
        agent.start()
        yield agent.url
        agent.stop()


@pytest.mark.long
@pytest.mark.parametrize("wait_s", [0, 0.005])
@pytest.mark.parametrize("requests", [800, pytest.param(20_000, marks=[pytest.mark.soak, pytest.mark.timeout(900)])])
def test_decorated_view_neither_overlaps_nor_hangs(
    service: LocalCluster, url: str, tmp_path: Path, requests: int, wait_s: float
) -> None:
    def get(_: int = 0) -> str:
        with contextlib.closing(HTTPConnection(address, timeout=30)) as connection:
            connection.request("GET", "/")
            return connection.getresponse().read().decode()

    def view_runs() -> bool:
        try:
            return get() == "ran"
        except ConnectionRefusedError:
            return False

    (tmp_path / "web.py").write_text(VIEW)
    (address,) = free_addresses(1)
    command = ("gunicorn", "--no-control-socket", "--threads", str(THREADS), "--bind", address, "web:app")
    with running(tmp_path, service, *command, HOLDFAST_URL=url, LOCK_NAME=tmp_path.name, WAIT_S=str(wait_s)):
        wait_until(view_runs, "the worker", 60)
        with ThreadPoolExecutor(THREADS) as pool:
            outcomes = Counter(pool.map(get, range(requests)))
        assert set(outcomes) == {"ran", "LockTimeout"}, outcomes
        wait_until(view_runs, "the lock to be free")
