"""The troubleshooting page quotes real errors, and its commands print what it shows."""

from __future__ import annotations

import asyncio
import os
import re
import subprocess
import time
from collections.abc import Iterator

import pytest

import holdfast
import holdfast.sync
from holdfast.cluster import LocalCluster, Shape
from holdfast.fencing import TokenTooOld
from tests.support.history import WITH_HISTORY
from tests.support.polling import wait_until
from tests.system.integration.examples import BIN, ROOT, assert_shape, commands, outputs

pytestmark = pytest.mark.long
PAGE = "docs/guide/troubleshooting.md"


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster(shape=Shape(1, 1, 1), **WITH_HISTORY) as cluster:
        yield cluster


def environment(cluster: LocalCluster) -> dict[str, str]:
    return {**os.environ, **cluster.environment, "PATH": f"{BIN}{os.pathsep}{os.environ['PATH']}"}


def run(cluster: LocalCluster, script: str, **variables: str) -> str:
    """Return a script's standard output and error, with placeholders for the names of this host and program."""
    command = ["sh", "-c", f"exec 2>&1\n{script}"]
    settings = environment(cluster) | variables
    output = subprocess.run(command, env=settings, capture_output=True, text=True, timeout=50, check=False).stdout
    return re.sub(r"(?<=  )(?!holdfast )\S+(?: \S+)*(?= \(pid )", "work.py", re.sub(r"\bon \S+\)", "on vm)", output))


def check(cluster: LocalCluster, heading: str, ready: str = "", **variables: str) -> None:
    """Compare a section's output with that of its command, once that matches the pattern ``ready``."""
    (script,), (shown,) = commands(PAGE, heading), outputs(PAGE, heading)
    if ready:
        wait_until(lambda: re.search(ready, run(cluster, script, **variables)), repr(ready), 30, interval_s=0.25)
    assert_shape(shown, run(cluster, script, **variables))


def assert_quoted(quote: str, error: object) -> None:
    assert quote in (ROOT / PAGE).read_text()
    assert quote in str(error)


def test_lost_locks_are_listed_with_their_reasons(cluster: LocalCluster) -> None:
    async def block_event_loop() -> None:
        async with holdfast.connect(cluster.url, cluster.api_key) as client, client.lock("jobs/7", ttl=2):
            time.sleep(2.5)  # noqa: ASYNC251 - the blocked loop is the subject
            await asyncio.sleep(30)

    with pytest.raises(holdfast.LockLost) as lost:
        asyncio.run(block_event_loop())
    assert_quoted("expired: the lease could not be renewed in time, because this process was paused", lost.value)
    assert_quoted("its event loop was blocked, or a call kept the GIL", lost.value)
    assert "an agent can renew locks" in str(lost.value)
    with holdfast.sync.connect(cluster.url, cluster.api_key) as client:
        client.lock("jobs/9", renew=False).acquire()
        run(cluster, "holdfast break jobs/9 --now --reason stuck")
    check(cluster, "A lock was lost", "stuck")


def test_timeout_leads_to_the_holder(cluster: LocalCluster) -> None:
    run(cluster, "holdfast acquire reports/1 --ttl 50s --owner nightly")
    error = run(cluster, "holdfast lock reports/1 --wait 1s -- true")
    assert_quoted("lock 'reports/1' was not acquired within 1 s: it is held by", error)
    check(cluster, "An acquire is slow, or raises LockTimeout")


def test_usage_names_the_quota_that_is_used_up(cluster: LocalCluster) -> None:
    key = run(cluster, "holdfast tenant create shop --quota held=1 2>/dev/null").strip()
    error = run(cluster, "holdfast acquire a --ttl 1h; holdfast acquire b --ttl 1h", HOLDFAST_API_KEY=key)
    assert_quoted("release locks that are not needed, or ask the operator to raise the quota", error)
    assert_quoted("the quota 'held' is used up", error)
    check(cluster, "429, Throttled or QuotaExceeded", r"held \d", HOLDFAST_API_KEY=key, HOLDFAST_OPERATOR_KEY="")


def test_nested_command_is_listed_as_a_deadlock(cluster: LocalCluster) -> None:
    command = ["holdfast", "lock", "db", "--", "holdfast", "lock", "db", "--wait", "1m", "--", "true"]
    with subprocess.Popen(command, env=environment(cluster), stderr=subprocess.DEVNULL) as script:
        try:
            check(cluster, "Programs wait for each other", "1 now")
        finally:
            script.terminate()


def test_connection_errors_name_their_cause(cluster: LocalCluster) -> None:
    check(cluster, "No connection", HOLDFAST_URL=cluster.http_url.replace("http:", "holdfast:"))
    assert_quoted("is not an API key", run(cluster, "holdfast get a", HOLDFAST_API_KEY="wrong"))
    unknown = f"{cluster.api_key[:-8]}AAAAAAAA"
    assert_quoted("this API key is unknown", run(cluster, "holdfast get a", HOLDFAST_API_KEY=unknown))


def test_status_names_the_node_that_is_not_back() -> None:
    with LocalCluster(shape=Shape(3, 1, 3)) as cluster:
        run(cluster, """kill -9 $(holdfast status | awk '$1 == "meta" && $2 == 2 {print $3}')""")
        check(cluster, "A restart is slow", "has been down")


def test_history_shows_why_a_worker_does_not_hold_its_lock(cluster: LocalCluster) -> None:
    lock_id = run(cluster, "holdfast acquire exports/7 --ttl 1s").strip()
    check(cluster, "NotHeld in a worker", "expired")
    assert_quoted("lock 'exports/7' is not held under token", run(cluster, f"holdfast renew {lock_id} --ttl 1m"))


def test_check_rejects_an_old_token(cluster: LocalCluster) -> None:
    assert_quoted("token 7 is too old for 'total', which has seen 9", TokenTooOld("total", 7, 9))
    token = run(cluster, "holdfast lock total -- printenv HOLDFAST_LOCK_TOKEN").strip()
    assert run(cluster, f"holdfast check total {token}") == ""
    check(cluster, "TokenTooOld", TOKEN=token)
