"""The guide's web examples under each server of the guide's table."""

from __future__ import annotations

import contextlib
import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import httpx
import pytest

from holdfast.cluster import LocalCluster, Shape
from tests.support.optional import needs
from tests.support.polling import wait_until
from tests.support.ports import free_addresses

GUIDE = (Path(__file__).parents[4] / "docs" / "guide" / "sdk.md").read_text()
REQUESTS = 40
UWSGI = f"uwsgi_python{sys.version_info.major}{sys.version_info.minor}"
"""Debian's uWSGI for this version of Python, from the package uwsgi-plugin-python3."""

GUNICORN = "{python} -m gunicorn --no-control-socket --timeout 90 --workers 2 --bind {address} shop:app"
WORKERS = {"sync": "-k sync", "gthread": "-k gthread --threads 4", "gevent": "-k gevent"}
SERVERS = [
    *(
        pytest.param("flask", f"{GUNICORN} {options} {preload}", id=f"gunicorn {worker} {preload}".strip())
        for worker, options in WORKERS.items()
        for preload in ("", "--preload")
    ),
    pytest.param(
        "flask",
        UWSGI + " --master --processes 2 --threads 4 --virtualenv {prefix} --http-socket {address} --module shop:app",
        id="uWSGI",
        marks=needs(UWSGI),
    ),
    pytest.param(
        "fastapi",
        "{python} -m uvicorn --timeout-worker-healthcheck 90 --workers 2 --port {port} shop:app",
        id="uvicorn",
    ),
]

AT_IMPORT = """
import asyncio, os, time
import holdfast.sync

with {}.lock("migrations"):
    pass
"""
MIGRATING_CLIENT = {"flask": "client", "fastapi": "holdfast.sync.connect() as first, first"}
PAUSE = {"flask": "time.sleep(0.005)", "fastapi": "await asyncio.sleep(0.005)"}


def application(framework: str) -> str:
    """Return the guide's example, with a lock at import, and a route that fails if two requests overlap."""
    (example,) = re.findall(rf"```python\n(import {framework}\n.*?)```", GUIDE, re.DOTALL)
    work = rf'\1os.mkdir("inside"); {PAUSE[framework]}; os.rmdir("inside")\n\1return '
    example, routes = re.subn(r"( +)return ", work, example)
    assert routes == 1
    return example + AT_IMPORT.format(MIGRATING_CLIENT[framework])


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster(shape=Shape(1, 1, 1)) as cluster:
        yield cluster


@pytest.mark.long
@pytest.mark.parametrize(("framework", "command"), SERVERS)
def test_concurrent_requests_on_one_name_take_turns(
    cluster: LocalCluster, tmp_path: Path, framework: str, command: str
) -> None:
    (tmp_path / "shop.py").write_text(application(framework))
    (address,) = free_addresses(1)
    values = {"python": sys.executable, "prefix": sys.prefix, "address": address, "port": address.partition(":")[2]}
    environment = {**os.environ, **cluster.environment, "HOLDFAST_URL": cluster.url.replace("127.0.0.1", "localhost")}
    arguments = [word.format(**values) for word in command.split()]

    def responds() -> bool:
        with contextlib.suppress(httpx.ConnectError):
            return browser.get("/missing").status_code == 404
        return False

    with (
        subprocess.Popen(arguments, cwd=tmp_path, env=environment, start_new_session=True) as server,
        httpx.Client(base_url=f"http://{address}", timeout=90, headers={"Connection": "close"}) as browser,
    ):
        try:
            wait_until(responds, "the server to start", 60)
            with ThreadPoolExecutor(8) as pool:
                responses = list(pool.map(browser.post, ["/pay/7"] * REQUESTS))
        finally:
            os.killpg(server.pid, signal.SIGKILL)
    assert [response.status_code for response in responses] == [200] * REQUESTS
    assert len({response.json()["token"] for response in responses}) == REQUESTS
