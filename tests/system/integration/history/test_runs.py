"""A tenant sees what became of its jobs' runs, through the API, the command and the console."""

from __future__ import annotations

import asyncio
import json
import os
import socket
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import grpc
import httpx
import pytest

import holdfast
import holdfast.admin
from holdfast.cluster import LocalCluster, Shape
from holdfast.v1 import admin_pb2 as pb
from holdfast.v1 import recipes_pb2
from holdfast.v1.recipes_pb2_grpc import RecipeServiceStub
from tests.router.grpc.calling import Api
from tests.support.history import WITH_HISTORY, console_get, records_of
from tests.support.polling import wait_until
from tests.system.integration import running
from tests.system.integration.examples import assert_shape, commands, outputs

pytestmark = pytest.mark.long

DAY_S = 86_400
WINDOW_S = int(time.time()) - 8 * 3600
LATE: dict[str, Any] = {"every": DAY_S, "timezone": "UTC", "offset": WINDOW_S % DAY_S}
"""The arguments of a daily job whose window began eight hours ago."""


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster(shape=Shape(1, 2, 1), **WITH_HISTORY) as made:
        yield made


def post(cluster: LocalCluster, path: str, /, **body: Any) -> httpx.Response:
    headers = {"Authorization": f"Bearer {cluster.api_key}"}
    return httpx.post(f"{cluster.http_url}/v1/{path}", json=body, headers=headers, timeout=30)


def start_over_http(cluster: LocalCluster, name: str, **fields: Any) -> httpx.Response:
    windows = {"every_ms": 1000 * DAY_S, "timezone": "UTC", "offset_ms": 1000 * LATE["offset"]}
    return post(cluster, "once", name=name, **windows, **fields)


def await_runs(cluster: LocalCluster, count: int, **fields: Any) -> Any:
    def check() -> Any:
        response = records_of(cluster, "job.runs", **fields)
        return response.is_success and len(runs := response.json()["result"]["runs"]) >= count and runs

    return wait_until(check, "the runs", 60, interval_s=0.25)


def command(cluster: LocalCluster, *arguments: str) -> Any:
    return running.holdfast(*arguments, environment=os.environ | cluster.environment)


async def test_runs_through_every_interface_are_listed_with_their_windows(cluster: LocalCluster) -> None:
    before_ms = 1000 * time.time()
    start_over_http(cluster, "all/crashed", ttl_ms=1000, retry=True).raise_for_status()
    async with holdfast.connect(cluster.url, cluster.api_key) as client:
        job = client.once("all/sdk", **LATE, retry=True, metadata="\x1b[2J")
        with suppress(KeyError):
            async with job:
                raise KeyError
        async with job:
            await asyncio.sleep(0.2)
        with pytest.raises(holdfast.NotDue):
            await job.acquire()
    post(cluster, "done", receipt=start_over_http(cluster, "all/http").json()["receipt"]).raise_for_status()
    assert start_over_http(cluster, "all/http").is_client_error
    options = ("--once-per", "1d", "--timezone", "UTC", "--offset", f"{LATE['offset']}s")
    assert command(cluster, "lock", "all/command", *options, "--", "false").returncode == 1
    async with grpc.aio.insecure_channel(cluster.grpc_address) as channel:
        stub, metadata = RecipeServiceStub(channel), [("authorization", f"Bearer {cluster.api_key}")]
        request = recipes_pb2.OnceRequest(name="all/grpc", schedule="@yearly", timezone="UTC")
        started = await stub.Once(request, metadata=metadata)
        await stub.Done(recipes_pb2.DoneRequest(receipt=started.receipt), metadata=metadata)

        runs = await_runs(cluster, 6, prefix="all/")
        page = await Api(channel, cluster.api_key).admin("ListRuns", pb.ListRunsRequest(name="all/sdk", failed=True))
        assert ([each.window_ms for each in page.runs], page.recording) == ([1000 * WINDOW_S], True)
        listed = await Api(channel, cluster.api_key).admin("ListJobs", pb.ListJobsRequest(prefix="all/", page_size=1))
        assert ([each.outcome for each in listed.jobs], listed.next_page_token) == (["failed"], "all/command")
    host, address, window_ms = socket.gethostname(), "127.0.0.1", 1000 * WINDOW_S
    assert sorted((run["name"], run["outcome"], run["window_ms"], run["host"]) for run in runs) == [
        ("all/command", "failed", window_ms, host),
        ("all/crashed", "lost", window_ms, address),
        ("all/grpc", "succeeded", started.window.ToMilliseconds(), address),
        ("all/http", "succeeded", window_ms, address),
        ("all/sdk", "failed", window_ms, host),
        ("all/sdk", "succeeded", window_ms, host),
    ]
    assert all(before_ms - 2000 < run["started_ms"] < 1000 * time.time() for run in runs)
    assert console_get(cluster, "runs", prefix="all/").json()["runs"] == runs

    async with holdfast.admin.connect(cluster.url, cluster.api_key) as admin:
        first = await admin.runs(name="all/sdk", limit=1)
        second = await admin.runs(name="all/sdk", cursor=first.cursor)
        assert [run.outcome for run in first.runs + second.runs] == ["succeeded", "failed"]
        assert (first.runs[0].took_ms >= 150, first.dropped, second.cursor) == (True, 0, "")
        jobs = await admin.jobs(prefix="all/", limit=3)
        rest = await admin.jobs(prefix="all/", cursor=jobs.cursor)
        assert [job.name for job in jobs.jobs + rest.jobs] == sorted({run["name"] for run in runs})
        assert (rest.jobs[-1].outcome, rest.jobs[-1].window_ms, rest.cursor) == ("succeeded", window_ms, "")

    shown = command(cluster, "jobs", "all/sdk").stdout.splitlines()
    assert shown[1].split()[:3] == ["all/sdk", "idle", "succeeded"]
    assert [(host in line, line.split()[-3]) for line in shown[-2:]] == [(True, "succeeded"), (True, "failed")]
    listing = command(cluster, "jobs", "--prefix", "all/", "--limit", "2")
    assert [line.split()[2] for line in listing.stdout.splitlines()[1:]] == ["failed", "lost"]
    assert "--cursor=all/crashed" in listing.stderr


async def test_running_job_shows_its_host_as_text(cluster: LocalCluster) -> None:
    async with (
        holdfast.connect(cluster.url, cluster.api_key, process=holdfast.ProcessInfo("[red]web-1")) as client,
        client.once("running/[b]", **LATE, ttl=60),
    ):
        shown = await asyncio.to_thread(command, cluster, "jobs", "running/[b]")
    assert shown.stdout.splitlines()[1].split()[:4] == ["running/[b]", "running", "on", "[red]web-1"]
    assert "No runs are recorded" in shown.stdout


async def test_troubleshooting_page_shows_the_output_of_the_command(cluster: LocalCluster) -> None:
    async with holdfast.connect(cluster.url, cluster.api_key, process=holdfast.ProcessInfo("web-1")) as client:
        with suppress(KeyError):
            async with client.once("report", **LATE):
                await asyncio.sleep(1.1)
                raise KeyError
    await_runs(cluster, 1, name="report")
    page = "docs/guide/troubleshooting.md", "A job did not run"
    (script,), (shown,) = commands(*page), outputs(*page)
    assert_shape(shown, command(cluster, *script.split()[1:]).stdout)


@pytest.mark.parametrize("kind", ["job.list", "job.runs"])
@pytest.mark.parametrize("fields", [{"cursor": "x" * 2000}, {"prefix": "x" * 2000}, {"limit": 0}, {"limit": 1001}])
def test_invalid_request_is_rejected(cluster: LocalCluster, kind: str, fields: dict[str, Any]) -> None:
    assert records_of(cluster, kind, limit=1000).is_success
    assert records_of(cluster, kind, **fields).status_code == 400


def test_skipped_call_over_http_is_billed_one_read(cluster: LocalCluster) -> None:
    def usage() -> tuple[int, int]:
        (totals,) = records_of(cluster, "usage.list").json()["result"]["tenants"]
        return totals["reads"], totals["writes"]

    post(cluster, "done", receipt=start_over_http(cluster, "billed").json()["receipt"]).raise_for_status()
    reads, writes = usage()
    assert start_over_http(cluster, "billed").is_client_error
    assert usage() == (reads + 1, writes)


async def test_failed_run_is_found_with_one_command_after_10_000_holds_and_a_restart(tmp_path: Path) -> None:
    async def hold(name: str) -> None:
        for _ in range(50):
            async with client.lock(name):
                pass

    with LocalCluster(tmp_path, shape=Shape(1, 1, 1), **WITH_HISTORY) as cluster:
        async with holdfast.connect(cluster.url, cluster.api_key) as client:
            job = client.once("nightly", **LATE, retry=True)
            with suppress(KeyError):
                async with job:
                    token = job.token
                    raise KeyError
            async with job:
                pass
            await asyncio.gather(*(hold(f"other/{number}") for number in range(200)))
        assert records_of(cluster, "lock.history", name="nightly").json()["result"]["past"] == []
    with LocalCluster(tmp_path, **WITH_HISTORY) as cluster:
        await_runs(cluster, 2)
        shown = json.loads(command(cluster, "jobs", "nightly", "--json").stdout)
        (failed,) = json.loads(command(cluster, "jobs", "--failed", "--json").stdout)["runs"]
    assert (shown["job"]["outcome"], shown["runs"][1]) == ("succeeded", failed)
    assert (failed["outcome"], failed["token"], failed["window_ms"]) == ("failed", token, 1000 * WINDOW_S)
