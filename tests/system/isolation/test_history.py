"""A tenant's history is visible only to its own API keys and the operator, also after a deletion or a restore."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import grpc
import httpx
import pytest

import holdfast.admin
from holdfast.cluster import LocalCluster, Shape
from holdfast.errors import NotFound
from holdfast.v1 import admin_pb2 as pb
from tests.router.grpc.calling import Api
from tests.support.history import (
    WITH_HISTORY,
    await_grants,
    await_records,
    await_stats,
    await_traces,
    console_get,
    records_of,
    stats_of,
)
from tests.support.polling import wait_until
from tests.support.restoring import RestoredCluster
from tests.system.integration import running

pytestmark = pytest.mark.long


def post(cluster: LocalCluster, path: str, key: str, /, **body: Any) -> Any:
    headers = {"Authorization": f"Bearer {key}"}
    return httpx.post(f"{cluster.http_url}/v1/{path}", json=body, headers=headers, timeout=30).json()


def operate(cluster: LocalCluster, kind: str, **fields: Any) -> Any:
    return post(cluster, "admin", cluster.operator_key, type=kind, **fields)["result"]


def busy_tenant(cluster: LocalCluster, tenant: str) -> str:
    """Create a tenant that has been granted two locks and has found each busy, and return its API key."""
    key: str = operate(cluster, "tenant.create", id=tenant)["api_key"]
    for name in ("one/a", "two/a") * 2:
        post(cluster, "acquire", key, name=name, ttl_ms=600_000)
    await_stats(cluster, lambda stats: len(stats["contended"]) == 2 and stats["total"]["grants"] == 2, key)
    return key


def lose_and_time_out(cluster: LocalCluster, key: str, *names: str) -> None:
    """Leave a timeout, its trace and a loss for each name."""
    for name in names:
        post(cluster, "acquire", key, name=name, ttl_ms=600_000, metadata=f"holder of {name}")
        post(cluster, "acquire", key, name=name, wait_ms=50)
        post(cluster, "admin", key, type="lock.break", name=name, now=True)
    for kind in ("lock.lost", "lock.timeouts"):
        await_records(cluster, kind, len(names), key)
    await_traces(cluster, len(names), key, only="waited")


def visible_names(cluster: LocalCluster, key: str, **fields: Any) -> list[set[str]]:
    """Return the lock names in the losses, the timeouts and the traces of waits, from the API and the console."""
    pages = [records_of(cluster, kind, key, **fields).json()["result"] for kind in ("lock.lost", "lock.timeouts")]
    pages += [console_get(cluster, route, key, **fields).json() for route in ("losses", "timeouts")]
    traces = console_get(cluster, "traces", key, only="waited", **fields).json()["traces"]
    assert records_of(cluster, "trace.list", key, only="waited", **fields).json()["result"]["traces"] == traces
    return [*({each["name"] for each in page["records"]} for page in pages), {each["lock"] for each in traces}]


def assert_no_activity(cluster: LocalCluster, key: str) -> None:
    stats = await_stats(cluster, lambda stats: stats["total"], key)
    assert (stats["total"]["grants"], stats["total"]["operations"], stats["contended"]) == (0, 0, [])
    assert visible_names(cluster, key) == [set()] * 5


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster(shape=Shape(1, 2, 1), **WITH_HISTORY) as cluster:
        yield cluster


@pytest.mark.guarantee
async def test_tenant_and_operator_see_the_statistics_but_other_tenants_do_not(cluster: LocalCluster) -> None:
    key = busy_tenant(cluster, "shop")
    await_stats(cluster, lambda stats: stats["total"]["peak"]["held"] == 2, cluster.operator_key, tenant="shop")
    assert_no_activity(cluster, cluster.api_key)
    assert stats_of(cluster, tenant="shop").status_code == stats_of(cluster, tenant="nobody").status_code == 404
    async with holdfast.admin.connect(cluster.url, cluster.api_key) as other:
        with pytest.raises(NotFound):
            await other.stats("shop")
    async with grpc.aio.insecure_channel(cluster.grpc_address) as channel:
        own = await Api(channel, key).admin("ListStats", pb.ListStatsRequest())
        assert (own.total.grants, sum(point.grants for point in own.points), len(own.contended)) == (2, 2, 2)
        with pytest.raises(grpc.aio.AioRpcError) as refused:
            await Api(channel, cluster.api_key).admin("ListStats", pb.ListStatsRequest(tenant="shop"))
        assert refused.value.code() == grpc.StatusCode.NOT_FOUND


def test_key_with_a_prefix_sees_only_the_contended_names_under_it(cluster: LocalCluster) -> None:
    busy_tenant(cluster, "teams")
    key = operate(cluster, "key.create", tenant="teams", role="read", prefix="one/")["api_key"]
    stats = await_stats(cluster, bool, key)
    assert (stats["points"], stats["total"], [each["name"] for each in stats["contended"]]) == ([], None, ["one/a"])
    assert [stats_of(cluster, key, prefix=prefix).status_code for prefix in ("two/", "o")] == [403, 403]


@pytest.mark.guarantee
def test_records_and_traces_reveal_nothing_outside_the_tenant_or_the_prefix(cluster: LocalCluster) -> None:
    key = operate(cluster, "tenant.create", id="records")["api_key"]
    lose_and_time_out(cluster, key, "one/a", "two/a")
    both = [{"one/a", "two/a"}] * 5
    assert visible_names(cluster, key) == visible_names(cluster, cluster.operator_key, tenant="records") == both
    assert visible_names(cluster, cluster.api_key) == [set()] * 5
    for route in ("losses", "timeouts", "traces"):
        assert console_get(cluster, route, tenant="records").status_code == 404
    for kind in ("lock.lost", "trace.list"):
        assert records_of(cluster, kind, tenant="records").status_code == 404

    limited = operate(cluster, "key.create", tenant="records", role="read", prefix="one/")["api_key"]
    assert visible_names(cluster, limited) == [{"one/a"}] * 5
    assert records_of(cluster, "lock.lost", limited).json()["result"]["dropped"] is None
    for fields in ({"prefix": "two/"}, {"prefix": "o"}, {"name": "two/a"}):
        assert records_of(cluster, "lock.timeouts", limited, **fields).status_code == 403
    hidden = await_records(cluster, "lock.timeouts", 1, key, name="two/a")[0]["trace_id"]
    for other, query in [(limited, {"id": hidden}), (limited, {"prefix": "two/"}), (cluster.api_key, {"id": hidden})]:
        assert console_get(cluster, "traces", other, **query).json()["traces"] == []
        assert records_of(cluster, "trace.list", other, **query).json()["result"]["traces"] == []


@pytest.mark.guarantee
def test_jobs_and_runs_reveal_nothing_outside_the_tenant_or_the_prefix(cluster: LocalCluster) -> None:
    def names(key: str, **fields: Any) -> list[set[str]]:
        jobs, runs = (records_of(cluster, kind, key, **fields).json()["result"] for kind in ("job.list", "job.runs"))
        shown = console_get(cluster, "runs", key, **fields).json()
        return [{each["name"] for each in rows} for rows in (jobs["jobs"], runs["runs"], shown["runs"])]

    key = operate(cluster, "tenant.create", id="jobs")["api_key"]
    for name in ("one/a", "two/a"):
        post(cluster, "done", key, receipt=post(cluster, "once", key, name=name, every_ms=3_600_000)["receipt"])
    both = [{"one/a", "two/a"}] * 3
    wait_until(lambda: names(key) == both, "the runs", 60, interval_s=0.5)
    assert (names(cluster.operator_key, tenant="jobs"), names(cluster.api_key)) == (both, [set()] * 3)
    assert records_of(cluster, "job.runs", name="one/a").json()["result"]["runs"] == []
    limited = operate(cluster, "key.create", tenant="jobs", role="read", prefix="one/")["api_key"]
    assert names(limited) == [{"one/a"}] * 3
    assert records_of(cluster, "job.runs", limited).json()["result"]["dropped"] is None
    assert records_of(cluster, "job.runs", limited, name="two/a").status_code == 403
    assert console_get(cluster, "runs", tenant="jobs").status_code == 404
    for kind in ("job.list", "job.runs"):
        assert [records_of(cluster, kind, limited, prefix=prefix).status_code for prefix in ("two/", "o")] == [403, 403]
        assert records_of(cluster, kind, tenant="jobs").status_code == 404
        assert records_of(cluster, kind, cluster.operator_key).status_code == 400


@pytest.mark.guarantee
async def test_key_with_a_prefix_does_not_see_the_holder_of_a_tree_lock_above_it(cluster: LocalCluster) -> None:
    key, leaf = operate(cluster, "tenant.create", id="trees")["api_key"], "{t}/one/leaf"
    limited = operate(cluster, "key.create", tenant="trees", role="read", prefix="{t}/one/")["api_key"]
    async with holdfast.connect(cluster.url, key) as client, client.lock("{t}/one", tree=True, metadata="above"):
        with pytest.raises(holdfast.LockTimeout):
            await client.lock(leaf, tree=True, wait=1).acquire()
    assert "above" in await_records(cluster, "lock.timeouts", 1, key, name=leaf)[0]["holder"]
    (record,) = await_records(cluster, "lock.timeouts", 1, limited, name=leaf)
    (trace,) = await_traces(cluster, 1, limited, lock=leaf, min_ms=900, only="waited")
    assert (record["holder"], record["token"], "holdfast.lock.holder" in str(trace)) == ("", 0, False)


@pytest.mark.parametrize("fields", [{"since_ms": 5, "until_ms": 5}, {"since_ms": 2**52}, {"prefix": "x" * 513}])
def test_invalid_range_or_prefix_is_rejected(cluster: LocalCluster, fields: dict[str, Any]) -> None:
    response = stats_of(cluster, **fields)
    assert (response.status_code, " must be " in response.text) == (400, True)


@pytest.mark.guarantee
def test_new_tenant_with_the_id_of_a_deleted_one_has_no_history(cluster: LocalCluster) -> None:
    lose_and_time_out(cluster, busy_tenant(cluster, "again"), "gone")
    operate(cluster, "tenant.suspend", tenant="again")
    operate(cluster, "tenant.delete", tenant="again")
    assert stats_of(cluster, cluster.operator_key, tenant="again").status_code == 404
    assert not any("gone" in names for names in visible_names(cluster, cluster.operator_key))
    assert_no_activity(cluster, operate(cluster, "tenant.create", id="again")["api_key"])


@pytest.mark.guarantee
def test_restore_keeps_the_history_of_its_tenants_and_hides_that_of_a_reused_number(tmp_path: Path) -> None:
    old, new, backup = tmp_path / "old", tmp_path / "new", str(tmp_path / "backup")
    with LocalCluster(old, shape=Shape(1, 1, 1), **WITH_HISTORY) as cluster:
        kept = busy_tenant(cluster, "kept")
        assert running.holdfast("backup", backup, environment=os.environ | cluster.environment).returncode == 0
        lose_and_time_out(cluster, busy_tenant(cluster, "later"), "secret")
        number = operate(cluster, "tenant.show", tenant="later")["number"]
    keys = {"operator_key": cluster.operator_key, "api_key": cluster.api_key}
    with RestoredCluster(
        backup, new, closed_for="1s", history=old.glob("node-1/history*"), **keys, **WITH_HISTORY
    ) as cluster:
        made = operate(cluster, "tenant.create", id="later")
        assert made["tenant"]["number"] == number
        assert_no_activity(cluster, made["api_key"])
        assert await_grants(cluster, 2, kept)["total"]["grants"] == 2
