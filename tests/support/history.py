"""Helpers for tests of the history."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

import httpx
import psutil

from holdfast.cluster import LocalCluster
from tests.support.polling import wait_until

WITH_HISTORY: Final[dict[str, Any]] = {"history_size": "64MiB", "history_interval": 0.5}
"""The arguments of a ``LocalCluster`` that keeps a history, with short rounds."""


def recorder_of(cluster: LocalCluster, node: int) -> psutil.Process | None:
    """Return the running recorder of a node."""
    for child in psutil.Process(cluster.nodes[node].pid).children():
        try:
            if child.status() != psutil.STATUS_ZOMBIE:
                return child
        except psutil.NoSuchProcess:
            continue
    return None


def stats_of(cluster: LocalCluster, key: str = "", **fields: Any) -> httpx.Response:
    """Send ``stats.list``, by default with the API key of the cluster's first tenant."""
    headers = {"Authorization": f"Bearer {key or cluster.api_key}"}
    return httpx.post(
        f"{cluster.http_url}/v1/admin", json={"type": "stats.list", **fields}, headers=headers, timeout=30
    )


def await_stats(cluster: LocalCluster, condition: Callable[[Any], Any], key: str = "", **fields: Any) -> Any:
    """Return the first result of ``stats.list`` that meets the condition."""

    def check() -> Any:
        response = stats_of(cluster, key, **fields)
        return response.is_success and condition(result := response.json()["result"]) and result

    return wait_until(check, "the history", 60, interval_s=0.25)


def await_grants(cluster: LocalCluster, count: int, key: str = "") -> Any:
    """Return the statistics once they have at least this number of grants."""
    return await_stats(cluster, lambda stats: stats["total"] and stats["total"]["grants"] >= count, key)


def records_of(cluster: LocalCluster, kind: str, key: str = "", **fields: Any) -> httpx.Response:
    """Send a request for losses, timeouts or traces, by default with the API key of the cluster's first tenant."""
    headers = {"Authorization": f"Bearer {key or cluster.api_key}"}
    return httpx.post(f"{cluster.http_url}/v1/admin", json={"type": kind, **fields}, headers=headers, timeout=30)


def await_records(cluster: LocalCluster, kind: str, count: int, key: str = "", **fields: Any) -> Any:
    """Return the records once there are at least this many."""

    def check() -> Any:
        response = records_of(cluster, kind, key, **fields)
        return response.is_success and len(records := response.json()["result"]["records"]) >= count and records

    return wait_until(check, kind, 60, interval_s=0.25)


def console_get(cluster: LocalCluster, route: str, key: str = "", **query: Any) -> httpx.Response:
    """Sign in to the console, and read one of its routes."""
    origin = cluster.http_url
    with httpx.Client(base_url=origin, headers={"Origin": origin}, timeout=30, verify=False) as visitor:
        visitor.post("/console/session", json={"api_key": key or cluster.api_key})
        return visitor.get(f"/console/{route}", params=query)


def await_traces(cluster: LocalCluster, count: int, key: str = "", **query: Any) -> Any:
    """Return the console's traces once there are at least this many."""

    def check() -> Any:
        response = console_get(cluster, "traces", key, **query)
        return response.is_success and len(traces := response.json()["traces"]) >= count and traces

    return wait_until(check, "the traces", 60, interval_s=0.25)
