"""The applications in docs/examples, started with the commands of their page."""

from __future__ import annotations

import os
import re
import runpy
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path

import httpx
import pytest

import holdfast.sync
from holdfast.cluster import LocalCluster
from holdfast.fencing import files
from tests.support.polling import wait_until
from tests.support.ports import free_ports
from tests.support.postgresql_server import PostgreSQLServer, Session, needs_postgresql
from tests.support.redis_server import RedisServer, needs_redis

pytestmark = pytest.mark.long

EXAMPLES = Path(__file__).parents[4] / "docs" / "examples"
FUTURE_TOKEN = 2**63 - 1
Start = Callable[..., Path]


@pytest.fixture
def cleanup() -> Iterator[ExitStack]:
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def start(settings: dict[str, str], tmp_path: Path, cleanup: ExitStack) -> Start:
    """Return a function that starts a documented command with further options, and returns the path of its log."""

    def stop(process: subprocess.Popen[bytes], log: Path) -> None:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()
        print(log.read_text())

    def start(command: str, *options: str, **variables: str) -> Path:
        assert command in (EXAMPLES / "README.md").read_text().splitlines()
        log = tmp_path / f"{command}.log"
        directories = dict.fromkeys(("HOME", "TMPDIR", "XDG_RUNTIME_DIR"), str(tmp_path))
        with log.open("wb") as output:
            process = subprocess.Popen(
                [sys.executable, "-m", *command.split(), *options], cwd=tmp_path, stdout=output, stderr=output,
                env={**settings, **variables, **directories, "PYTHONPATH": str(EXAMPLES)}, start_new_session=True,
            )  # fmt: skip
        cleanup.callback(stop, process, log)
        return log

    return start


def http_client(port: int) -> httpx.Client:
    """Return a client that opens a connection for each request, so that its requests reach all workers."""
    return httpx.Client(
        base_url=f"http://127.0.0.1:{port}", headers={"Connection": "close"}, timeout=60, trust_env=False
    )


def send_at_once(http: httpx.Client, method: str, paths: list[str]) -> list[httpx.Response]:
    """Send the requests concurrently. Repeat each while the server is starting or responds with 503."""

    def send(path: str) -> httpx.Response:
        responses: list[httpx.Response] = []

        def is_served() -> bool:
            with suppress(httpx.ConnectError):
                responses.append(http.request(method, path))
            return bool(responses) and responses[-1].status_code != 503

        wait_until(is_served, path, 60)
        return responses[-1]

    with ThreadPoolExecutor(8) as pool:
        return list(pool.map(send, paths))


def test_fastapi_service_sells_a_contended_seat_once(start: Start, tmp_path: Path) -> None:
    (port,) = free_ports(1)
    log = start("uvicorn fastapi_service:app --workers 2", f"--port={port}", "--timeout-worker-healthcheck=90")
    wait_until(lambda: log.read_text().count("startup complete") == 2, "both workers", 90)
    with http_client(port) as http:
        responses = send_at_once(http, "PUT", [f"/seats/7?customer={number}" for number in range(16)])
        assert sorted(response.status_code for response in responses) == [200] + [409] * 15
        winner = int((tmp_path / "seats/7").read_text())
        assert responses[winner].json() == {"seat": 7, "customer": str(winner)}

        files.write(tmp_path / "seats/8", "ada", FUTURE_TOKEN)
        late = http.put("/seats/8?customer=ada")
        assert (late.status_code, late.json()) == (503, {"detail": "TokenTooOld"})


@needs_redis
def test_celery_job_on_two_workers_runs_once_per_period(start: Start, tmp_path: Path, cleanup: ExitStack) -> None:
    broker = RedisServer(tmp_path)
    cleanup.callback(broker.kill)
    variables = {"CELERY_BROKER_URL": broker.url, "REPORT_PERIOD_S": "0.5"}
    options = ["--concurrency=2", "--loglevel=info", "--without-mingle"]
    logs = [start(f"celery -A celery_job worker -n {name}", *options, **variables) for name in ("first", "second")]
    start("celery -A celery_job beat", **variables)

    def periods() -> list[str]:
        return [period for log in logs for period in re.findall(r"sending the report for (\S+)\n", log.read_text())]

    wait_until(lambda: all(log.read_text().count("succeeded") >= 6 for log in logs), "calls on both workers", 90)
    wait_until(lambda: len(set(periods())) >= 4, "four periods")
    runs = periods()
    assert len(runs) == len(set(runs))


@pytest.mark.guarantee
@needs_postgresql
def test_django_view_loses_no_concurrent_update(
    start: Start, service: LocalCluster, settings: dict[str, str], cleanup: ExitStack
) -> None:
    database = PostgreSQLServer()
    cleanup.callback(database.stop)
    sql = Session(database.url)
    cleanup.callback(sql.close)
    subprocess.run([sys.executable, EXAMPLES / "django_view.py"], env=settings | database.environment, check=True)
    # Slow down each commit, so that the next holder has the lock before the commit ends.
    sql("CREATE FUNCTION pause() RETURNS trigger AS 'BEGIN PERFORM pg_sleep(0.03); RETURN NULL; END' LANGUAGE plpgsql")
    sql(
        "CREATE CONSTRAINT TRIGGER pause AFTER UPDATE ON bank_account INITIALLY DEFERRED "
        "FOR EACH ROW EXECUTE FUNCTION pause()"
    )
    (port,) = free_ports(1)
    start("gunicorn django_view --preload --workers 2 --threads 4", f"--bind=127.0.0.1:{port}", **database.environment)
    with http_client(port) as http, holdfast.sync.connect(service.url, service.api_key) as client:
        responses = send_at_once(http, "POST", ["/accounts/7/deposit/10"] * 30)
        assert sorted(response.json()["balance"] for response in responses) == list(range(10, 301, 10))

        assert http.post("/accounts/8/deposit/10").status_code == 404
        wait_until(lambda: not client.get("accounts/8").held, "the release after a rollback")

        sql(f"SELECT holdfast_fence('accounts/7', {FUTURE_TOKEN})")
        late = http.post("/accounts/7/deposit/10")
        assert (late.status_code, late.json()) == (503, {"error": "TokenTooOld"})
    assert sql("SELECT balance FROM bank_account") == "300"


@pytest.mark.guarantee
def test_partitions_follow_workers_that_join_leave_and_die(
    service: LocalCluster, settings: dict[str, str], tmp_path: Path, cleanup: ExitStack
) -> None:
    example = runpy.run_path(str(EXAMPLES / "partition_worker.py"))
    client = cleanup.enter_context(holdfast.sync.connect(service.url, service.api_key))
    log = tmp_path / "log"
    output = cleanup.enter_context(log.open("ab"))  # All workers append, so the lines are in the order of the work.
    workers: dict[str, subprocess.Popen[bytes]] = {}

    def join(name: str, ttl_s: int) -> None:
        assert f"python partition_worker.py {name}" in (EXAMPLES / "README.md").read_text().splitlines()
        variables = settings | {"WORKER_TTL_S": str(ttl_s), "PYTHONUNBUFFERED": ""}
        command = [sys.executable, "partition_worker.py", name]
        worker = subprocess.Popen(command, cwd=EXAMPLES, env=variables, stdout=output, stderr=output)
        workers[f"workers/{name}"] = cleanup.enter_context(worker)
        cleanup.callback(worker.kill)

    def settle() -> dict[str, str]:
        """Wait until each partition's owner holds it and has saved its progress, and return the owners."""
        owners = {partition: example["owner"](partition, set(workers)) for partition in example["PARTITIONS"]}
        assert set(owners.values()) == set(workers)

        def working_pids() -> dict[str, int | None]:
            return {
                info.name: holder.process.pid
                for info in client.list("partitions/")
                for holder in info.holders
                if holder.process and info.checkpoint and info.checkpoint.token == holder.token and not info.waiters
            }

        expected = {partition: workers[name].pid for partition, name in owners.items()}
        wait_until(lambda: working_pids() == expected, f"the shares of {list(workers)}", 30, interval_s=0.1)
        return owners

    join("first", 600)  # Its partitions move in time only if it releases them.
    settle()
    join("second", 5)
    before = settle()
    join("third", 600)
    assert {name for partition, name in settle().items() if name != before[partition]} == {"workers/third"}
    leaving = workers.pop("workers/first")
    leaving.terminate()
    assert leaving.wait(30) == 0
    settle()
    workers.pop("workers/second").kill()
    settle()
    workers["workers/third"].terminate()
    assert workers["workers/third"].wait(30) == 0

    latest: dict[str, tuple[int, int]] = {}
    for line in log.read_text().splitlines():
        step = re.fullmatch(r"(\S+) offset (\d+) token (\d+)", line)
        assert step, line
        partition, offset, token = step[1], int(step[2]), int(step[3])
        last_offset, last_token = latest.get(partition, (-1, 0))
        assert token >= last_token, "an earlier holder was still working"
        assert offset == last_offset + 1 or (offset == last_offset and token > last_token)
        latest[partition] = offset, token
    assert set(latest) == set(example["PARTITIONS"])
