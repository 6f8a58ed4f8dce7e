"""Suspends a holder with SIGSTOP until its lease expires, using a real cluster and real stores."""

from __future__ import annotations

import json
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Any
from wsgiref.simple_server import make_server

import pytest
import uvicorn

from holdfast.fencing import files
from holdfast.fencing.web import FencedASGI, FencedWSGI
from holdfast.testing import fresh_tenant, local_cluster
from tests.sdk.fencing.pauses import RUNS
from tests.sdk.fencing.postgresql_libraries import LIBRARIES
from tests.sdk.fencing.s3_server import minio_server, needs_minio
from tests.sdk.fencing.web_apps import flask_app, path_of, starlette_app
from tests.support.postgresql_server import PostgreSQLServer, Session, needs_postgresql
from tests.support.redis_server import RedisServer, needs_redis

pytestmark = [pytest.mark.long, pytest.mark.timeout(600), needs_postgresql, needs_redis, needs_minio]


@contextmanager
def wsgi_server(app: Any) -> Iterator[str]:
    with make_server("127.0.0.1", 0, app) as server:
        threading.Thread(target=server.serve_forever).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()


@contextmanager
def asgi_server(app: Any) -> Iterator[str]:
    server = uvicorn.Server(uvicorn.Config(app, log_config=None, ws="none", loop="asyncio"))
    with socket.create_server(("127.0.0.1", 0)) as listener:
        thread = threading.Thread(target=server.run, args=([listener],))
        thread.start()
        try:
            yield f"http://127.0.0.1:{listener.getsockname()[1]}"
        finally:
            server.should_exit = True
            thread.join(20)


@pytest.fixture
def places(fenced: bool, runs: int, postgresql_server: PostgreSQLServer, tmp_path: Path) -> Iterator[dict[str, str]]:
    """The location of the total in each store."""
    places = {name: str(tmp_path / name) for name in ("files", "files, asyncio")}
    for number, library in enumerate(LIBRARIES):
        database = f"stopped_{fenced:d}_{runs}_{number}"
        places[library] = postgresql_server.url.replace("/postgres", f"/{database}")
        with closing(Session(postgresql_server.url)) as session:
            session(f"CREATE DATABASE {database}")
        with closing(Session(places[library])) as session:
            session("CREATE TABLE totals AS SELECT 0::bigint AS value")
    wsgi = FencedWSGI(flask_app(), files.guards_in(tmp_path / "wsgi"), path_of) if fenced else flask_app()
    asgi = FencedASGI(starlette_app(), files.guards_in(tmp_path / "asgi"), path_of) if fenced else starlette_app()
    with ExitStack() as stack:
        redis = RedisServer(tmp_path)
        stack.callback(redis.kill)
        yield places | {
            "Redis": f"redis://{redis.address}/0",
            "Redis, asyncio": f"redis://{redis.address}/1",
            "S3": stack.enter_context(minio_server()),
            "WSGI": stack.enter_context(wsgi_server(wsgi)),
            "ASGI": stack.enter_context(asgi_server(asgi)),
        }


@contextmanager
def holder(places: dict[str, str], fenced: bool) -> Iterator[subprocess.Popen[str]]:
    command = [sys.executable, "-m", "tests.sdk.fencing.holder", json.dumps([places, fenced])]
    root = Path(__file__).parents[3]
    with subprocess.Popen(command, cwd=root, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout.readline() == "ready\n"
            yield process
        finally:
            process.kill()


def do(process: subprocess.Popen[str], *step: object) -> Any:
    print(json.dumps(step), file=process.stdin, flush=True)
    return json.loads(process.stdout.readline())


@pytest.mark.parametrize("runs", [10, pytest.param(RUNS, marks=pytest.mark.soak)])
@pytest.mark.parametrize("fenced", [True, False], ids=["fenced", "not fenced"])
def test_suspended_holder_corrupts_only_unfenced_data(fenced: bool, runs: int, places: dict[str, str]) -> None:
    wrong = dict.fromkeys(places, 0)
    with (
        local_cluster() as cluster,
        fresh_tenant(cluster),
        holder(places, fenced) as stopped,
        holder(places, fenced) as successor,
    ):
        for run in range(runs):
            token = do(stopped, "acquire", 0.2)
            expected = do(stopped, "read")
            stopped.send_signal(signal.SIGSTOP)
            assert do(successor, "acquire", 60) > token
            do(successor, "read")
            stopped.send_signal(signal.SIGCONT)
            writers = [(stopped, 1), (successor, 1000)]
            for writer, amount in writers if run % 2 else reversed(writers):
                accepted = do(writer, "add", amount)
                assert set(accepted) == (set() if fenced and writer is stopped else set(places))
                for name in accepted:
                    expected[name] += amount
            for name, total in do(successor, "read").items():
                wrong[name] += total != expected[name]
            do(successor, "release")
    assert wrong == dict.fromkeys(places, 0 if fenced else runs)
