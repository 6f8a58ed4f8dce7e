"""The jobs and queues that the console and the tenant's metrics show, for every way to run a job."""

from __future__ import annotations

import re
import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest

import holdfast
import holdfast.sync
from holdfast_router.console.service import RECIPES_PER_PAGE
from holdfast_router.recipe_metrics import NAMED_MAX
from tests.support.polling import wait_until
from tests.system.integration.running import HOLDFAST, environment_in

from .conftest import Served, Visitor, avoid_end_of_window

POLL_S = 0.1
"""The pause between two reads of a page. The console accepts 20 requests per second from a tenant."""


@pytest.fixture
def key(served: Served, visitor: Visitor) -> str:
    """Return the admin key of a new tenant, with which the visitor is signed in."""
    key: str = served.admin("tenant.create", id=uuid4().hex, plan="unlimited")["api_key"]
    wait_until(lambda: visitor.sign_in(key).is_success, "the sign-in")
    return key


@pytest.fixture
def client(served: Served, key: str) -> Iterator[holdfast.sync.Client]:
    with holdfast.sync.connect(served.cluster.url, key) as client:
        yield client


def page(visitor: Visitor, kind: str, **query: Any) -> Any:
    return visitor.get("/console/recipes", params={"kind": kind, **query}).raise_for_status().json()


def outcomes(visitor: Visitor) -> dict[str, str]:
    return {job["name"]: "running" if job["running"] else job["outcome"] for job in page(visitor, "jobs")["found"]}


def metrics(served: Served, key: str) -> dict[str, float]:
    """Return the value of each series, by its name and the values of its labels other than the tenant."""
    text = served.http.get(f"{served.origin}/metrics", headers={"Authorization": f"Bearer {key}"}).text
    lines = (line.rsplit(" ", 1) for line in text.splitlines() if not line.startswith("#"))
    return {
        " ".join([name.partition("{")[0], *re.findall(r'(?<!tenant)="(.*?)"', name)]): float(value)
        for name, value in lines
    }


@pytest.mark.parametrize("retry", [False, True])
def test_sdk_runs_show_their_outcomes(visitor: Visitor, client: holdfast.sync.Client, retry: bool) -> None:
    def once(name: str) -> holdfast.sync.Once:
        return client.once(name, every=86_400, timezone="UTC", retry=retry)

    with once("block"):
        assert outcomes(visitor) == {"block": "running"}
    with suppress(ZeroDivisionError), once("raises"):
        raise ZeroDivisionError
    once("done").acquire().done()
    once("released").acquire().release()
    with suppress(holdfast.LockLost), once("broken"):
        visitor.admin("lock.break", name="broken", now=True).raise_for_status()
    assert outcomes(visitor) == {
        "block": "succeeded",
        "raises": "failed",
        "done": "succeeded",
        "released": "failed" if retry else "ended",
        "broken": "lost",
    }


@pytest.mark.parametrize("retry", [False, True])
def test_http_runs_show_their_outcomes(served: Served, visitor: Visitor, key: str, retry: bool) -> None:
    done, released, _ = (
        served.post("/v1/once", key, name=name, every_ms=86_400_000, timezone="UTC", retry=retry)
        for name in ("done", "released", "on")
    )
    served.post("/v1/done", key, receipt=done["receipt"])
    served.post("/v1/release", key, lock_id=released["lock_id"])
    assert outcomes(visitor) == {"done": "succeeded", "released": "failed", "on": "running"}


def shown_times(served: Served, visitor: Visitor, key: str) -> list[tuple[float | None, ...]]:
    """Return the window, the start and the overdue time of the only job, from the console and from the metrics."""
    (job,), found = page(visitor, "jobs")["found"], metrics(served, key)
    series = (f"holdfast_job_{name}_timestamp_seconds job" for name in ("window", "last_start", "overdue"))
    return [(job["window_s"], job["started_s"], job["overdue_s"]), tuple(map(found.get, series))]


@pytest.mark.parametrize(
    ("arguments", "overdue_after_s"),
    [
        ({"every": 3600}, 3600 + 300),
        ({"every": 60, "tolerance": 30}, 2 * 90),
        ({"every": 3600, "retry": True}, 3600 + 300),
    ],
)
def test_job_shows_its_window_and_when_it_becomes_overdue(
    served: Served, visitor: Visitor, client: holdfast.sync.Client, key: str, arguments: Any, overdue_after_s: int
) -> None:
    avoid_end_of_window(arguments["every"], arguments.get("tolerance", 0))
    called_s = time.time()
    with client.once("job", **arguments) as run:
        granted_s = time.time()
    for window_s, started_s, overdue_s in shown_times(served, visitor, key):
        assert called_s - 2 <= started_s <= granted_s + 2
        assert (window_s, overdue_s - started_s) == (run.window, overdue_after_s)


def test_late_run_is_not_shown_as_the_start_of_a_window(
    served: Served, visitor: Visitor, client: holdfast.sync.Client, key: str
) -> None:
    offset = (int(time.time()) - 13 * 3600) % 86_400 or 1
    with client.once("job", every=86_400, timezone="UTC", offset=offset, tolerance=30) as run:
        pass
    for window_s, started_s, overdue_s in shown_times(served, visitor, key):
        assert window_s in (None, run.window)
        assert started_s - run.window == pytest.approx(13 * 3600, abs=30)
        assert overdue_s - started_s == 86_400 + 30 + 300 + 3 * 3600


def test_punctual_run_with_a_time_zone_shows_its_window(
    served: Served, visitor: Visitor, client: holdfast.sync.Client, key: str
) -> None:
    start_s = int(time.time()) + 20
    with client.once("job", every=86_400, timezone="UTC", offset=start_s % 86_400, tolerance=30):
        pass
    assert [window_s for window_s, _, _ in shown_times(served, visitor, key)] == [start_s, start_s]


@pytest.mark.parametrize("retry", [False, True])
@pytest.mark.parametrize("late_s", [-20, 13 * 3600])
def test_scheduled_job_becomes_overdue_five_minutes_after_its_next_time(
    served: Served, visitor: Visitor, client: holdfast.sync.Client, key: str, late_s: int, retry: bool
) -> None:
    scheduled_s = int(time.time()) - late_s
    weekly = f"{datetime.fromtimestamp(scheduled_s, UTC):%S %M %H * * %a}"
    with client.once("job", schedule=weekly, timezone="UTC", retry=retry):
        pass
    assert page(visitor, "jobs")["found"][0]["run_window_ms"] == 1000 * scheduled_s
    for window_s, started_s, overdue_s in shown_times(served, visitor, key):
        assert window_s == (scheduled_s if late_s < 0 else None)
        assert started_s == pytest.approx(scheduled_s + late_s, abs=5)
        assert overdue_s == pytest.approx(scheduled_s + 7 * 86_400 + 300, abs=3)


@pytest.mark.parametrize("retry", [False, True])
def test_run_that_exceeds_its_max_duration_has_failed(
    visitor: Visitor, client: holdfast.sync.Client, retry: bool
) -> None:
    with suppress(holdfast.LockLost), client.once("returns", every=3600, retry=retry, max_duration=0.2) as run:
        assert run.lost.wait(30)
    with suppress(holdfast.LockLost), client.once("hangs", every=3600, retry=retry, max_duration=0.2):
        expected = {"returns": "failed", "hangs": "failed"}
        wait_until(lambda: outcomes(visitor) == expected, "both runs to fail", interval_s=POLL_S)


@pytest.mark.parametrize("is_scheduled", [False, True])
def test_skipped_call_with_another_period_moves_the_overdue_time_once(
    served: Served, visitor: Visitor, client: holdfast.sync.Client, key: str, is_scheduled: bool
) -> None:
    def skip() -> Any:
        with pytest.raises(holdfast.NotDue):
            client.once("job", **arguments).acquire()
        return page(visitor, "jobs")["found"][0]

    def writes() -> int:
        return served.post("/v1/admin", key, type="usage.list")["result"]["tenants"][0]["writes"]

    arguments: Any = {"schedule": "@hourly", "timezone": "UTC"} if is_scheduled else {"every": 3600}
    avoid_end_of_window(3600, margin_s=45)  # The run must not be in the hour's last window of 30 s.
    with client.once("job", every=30) as run:
        pass
    job = skip()
    next_s = run.window - run.window % 3600 + 3600 if is_scheduled else job["started_s"] + 3600
    assert (job["outcome"], job["run_window_ms"]) == ("succeeded", 1000 * run.window)
    assert -2 <= job["overdue_s"] - next_s - min(next_s - run.window, 300) <= 32
    before = writes()
    assert (skip()["overdue_s"], writes()) == (pytest.approx(job["overdue_s"], abs=1), before)


@pytest.mark.long
def test_commands_show_their_outcomes(served: Served, visitor: Visitor, key: str, tmp_path: Path) -> None:
    environment = environment_in(tmp_path) | {"HOLDFAST_URL": served.cluster.url, "HOLDFAST_API_KEY": key}
    for code in (0, 3):
        command = [HOLDFAST, "lock", f"exit-{code}", "--once-per", "1h", "--", sys.executable, "-c", f"exit({code})"]
        assert subprocess.run(command, env=environment, check=False).returncode == code
    assert outcomes(visitor) == {"exit-0": "succeeded", "exit-3": "failed"}


@pytest.mark.guarantee
def test_host_that_waits_and_then_skips_keeps_the_outcome(visitor: Visitor, client: holdfast.sync.Client) -> None:
    def try_late() -> None:
        with pytest.raises(holdfast.NotDue):
            client.once("job", every=86_400, timezone="UTC", retry=True, wait=30).acquire()

    with ThreadPoolExecutor(1) as pool:
        with client.once("job", every=86_400, timezone="UTC", retry=True):
            late = pool.submit(try_late)
            wait_until(lambda: client.get("job").waiters, "a waiter")
        late.result()
    wait_until(lambda: outcomes(visitor) == {"job": "succeeded"}, "the release", interval_s=POLL_S)


@pytest.mark.long
def test_stopped_job_becomes_overdue_also_in_the_metrics(
    served: Served, visitor: Visitor, client: holdfast.sync.Client, key: str
) -> None:
    for name, every in (("stops", 1), *((f"fine/{number}", 86_400) for number in range(NAMED_MAX))):
        with client.once(name, every=every, timezone="UTC"):
            pass
    wait_until(
        lambda: [job["name"] for job in page(visitor, "jobs", troubled=True)["found"]] == ["stops"],
        "an overdue job",
        interval_s=POLL_S,
    )
    found = metrics(served, key)
    assert found["holdfast_job_overdue stops"] == found["holdfast_job_last_outcome stops succeeded"] == 1
    started_s, overdue_s = (found[f"holdfast_job_{name}_timestamp_seconds stops"] for name in ("last_start", "overdue"))
    assert started_s + 2 == overdue_s <= time.time() + 1
    assert (found["holdfast_tenant_jobs_overdue"], found["holdfast_tenant_jobs succeeded"]) == (1, NAMED_MAX + 1)
    assert sum(name.startswith("holdfast_job_overdue ") for name in found) == NAMED_MAX


def test_queues_are_counted_over_all_groups_and_paged(
    served: Served, visitor: Visitor, client: holdfast.sync.Client, key: str
) -> None:
    names = sorted(f"users/{number}/" for number in range(RECIPES_PER_PAGE))
    client.offer(*(f"mail/{number}" for number in range(30)), *(f"{name}export" for name in names))
    with client.claim_any(prefix="mail/"), client.lock("plain"):
        first, found = page(visitor, "queues"), metrics(served, key)
        wait_until(
            lambda: visitor.get("/console/activity").json()["used"] == [2, 0, 0], "two held locks", interval_s=POLL_S
        )
        assert visitor.get("/console/activity").json()["held_quota"] == 231
    second = page(visitor, "queues", cursor=first["cursor"])
    assert [queue["name"] for queue in first["found"] + second["found"]] == ["mail/", *names]
    assert (first["found"][0]["available"], first["found"][0]["claimed"], second["cursor"]) == (29, 1, "")
    assert (found["holdfast_queue_offers mail/ available"], found["holdfast_tenant_offers available"]) == (29, 229)


@pytest.mark.long
def test_jobs_are_paged_and_limited_to_the_prefix_of_the_key(visitor: Visitor, client: holdfast.sync.Client) -> None:
    names = sorted(f"team/{number}" for number in range(RECIPES_PER_PAGE + 1))
    for name in ("other", *names):
        client.once(name, every=86_400, timezone="UTC").acquire().done()
    visitor.sign_in(visitor.admin("key.create", role="read", prefix="team/").json()["result"]["api_key"])
    first = page(visitor, "jobs", prefix="team/")
    second = page(visitor, "jobs", prefix="team/", cursor=first["cursor"])
    assert [job["name"] for job in first["found"] + second["found"]] == names
    assert (first["counts"]["succeeded"], second["cursor"]) == (len(names), "")
