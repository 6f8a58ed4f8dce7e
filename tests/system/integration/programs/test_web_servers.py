"""Servers that fork after the program has connected: gunicorn with ``--preload``, and Celery's prefork pool."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import httpx
import pytest

from holdfast.cluster import LocalCluster, Shape
from tests.support.polling import wait_until
from tests.support.ports import free_addresses
from tests.support.redis_server import RedisServer, needs_redis

REQUESTS = 300
WORKERS = 4

COUNTING = """
import pathlib
import holdfast.sync

client = holdfast.sync.connect()
lock = client.lock("counter")
file = pathlib.Path(__file__).with_name("count")

def count():
    with lock:
        file.write_text(str(int(file.read_text()) + 1))
    return "counted"
"""
FLASK = """
import flask
import counting

app = flask.Flask(__name__)
app.get("/")(counting.count)
"""
LAZY = """
import os
import holdfast.sync

client = holdfast.sync.connect(os.environ["HOLDFAST_URL"].replace("127.0.0.1", "localhost"), lazy=True, timeout=20)
if os.environ["IS_DIALING"]:
    client.on_connection(bool)

def app(environ, start_response):
    client.get("orders/7")
    start_response("200 OK", [])
    return [b"connected"]
"""
CELERY = """
import os
import celery
import counting

app = celery.Celery("work", broker=os.environ["BROKER"], backend=os.environ["BROKER"])
count = app.task(counting.count, name="count")
"""


@pytest.fixture
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster(shape=Shape(1, 1, 1)) as cluster:
        yield cluster


@pytest.fixture
def program(tmp_path: Path) -> Path:
    (tmp_path / "counting.py").write_text(COUNTING)
    (tmp_path / "web.py").write_text(FLASK)
    (tmp_path / "work.py").write_text(CELERY)
    (tmp_path / "count").write_text("0")
    return tmp_path


@contextmanager
def running(program: Path, cluster: LocalCluster, *command: str, **environment: str) -> Iterator[None]:
    process = subprocess.Popen(
        [sys.executable, "-m", *command], cwd=program, env={**os.environ, **cluster.environment, **environment},
        stdout=subprocess.DEVNULL, start_new_session=True,
    )  # fmt: skip
    try:
        yield
        assert process.poll() is None, "it ended by itself"
    finally:
        process.terminate()
        try:
            process.wait(20)
        finally:
            if process.poll() is None:
                os.killpg(process.pid, signal.SIGKILL)
                process.wait()


def counted(program: Path) -> int:
    return int((program / "count").read_text() or 0)  # empty while it is written


@pytest.mark.long
def test_gunicorn_workers_lose_no_update_across_router_restart(cluster: LocalCluster, program: Path) -> None:
    (address,) = free_addresses(1)

    def ask(number: int) -> str:
        if number == REQUESTS // 2:
            cluster.router.kill()
            cluster.restart_router()
        return client.get("/").text

    with (
        running(program, cluster, "gunicorn", "--preload", "--workers", str(WORKERS), "--bind", address, "web:app"),
        httpx.Client(base_url=f"http://{address}", timeout=30) as client,
    ):
        until = time.monotonic() + 30
        while time.monotonic() < until:
            try:
                client.get("/missing")
                break
            except httpx.TransportError:
                time.sleep(0.1)
        with ThreadPoolExecutor(2 * WORKERS) as pool:
            assert set(pool.map(ask, range(REQUESTS))) == {"counted"}
    assert counted(program) == REQUESTS


@pytest.fixture
def busy_loop() -> Iterator[None]:
    with subprocess.Popen([sys.executable, "-c", "while True: pass"]) as process:
        yield
        process.kill()


@pytest.mark.long
@pytest.mark.usefixtures("busy_loop")
@pytest.mark.parametrize("starts", [4, pytest.param(200, marks=[pytest.mark.soak, pytest.mark.timeout(1200)])])
def test_preloaded_gunicorn_workers_all_connect(cluster: LocalCluster, tmp_path: Path, starts: int) -> None:
    """Each start has a new master. Every second master begins to connect just before it forks."""
    (tmp_path / "lazy.py").write_text(LAZY)
    (address,) = free_addresses(1)
    command = ("gunicorn", "--preload", "--bind", address, "lazy:app")

    def responds() -> bool:
        try:
            assert client.get("/").text == "connected"
        except httpx.ConnectError:
            return False
        return True

    with httpx.Client(base_url=f"http://{address}", timeout=30) as client:
        for start in range(starts):
            with running(tmp_path, cluster, *command, IS_DIALING="yes" * (start % 2)):
                wait_until(responds, f"the worker of start {start}", 60)


@pytest.mark.long
@needs_redis
def test_celery_workers_lose_no_update_across_router_restart(cluster: LocalCluster, program: Path) -> None:
    broker = RedisServer(program)
    caller = f"""
import work

results = [work.count.delay() for _ in range({REQUESTS})]
print({{result.get(timeout=60) for result in results}})
"""
    environment = {**os.environ, **cluster.environment, "BROKER": broker.url}
    pool = ("celery", "-A", "work", "worker", "--pool", "prefork", "-c", str(WORKERS), "--loglevel", "ERROR")
    try:
        with running(program, cluster, *pool, BROKER=broker.url):
            calling = subprocess.Popen(
                [sys.executable, "-c", caller], cwd=program, env=environment, stdout=subprocess.PIPE, text=True
            )
            wait_until(lambda: counted(program) >= REQUESTS // 2, "half of the tasks", 60)
            cluster.router.kill()
            cluster.restart_router()
            assert calling.communicate(timeout=90)[0] == "{'counted'}\n"
    finally:
        broker.kill()
    assert counted(program) == REQUESTS
