"""Tests for which traces the console shows to which API key."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from holdfast_common.protocol.records import Attributes, StoredSpan, StoredTrace
from holdfast_router.console.traces import ID_CHARS_MAX, TRACES_SHOWN_MAX, FoundTrace, TraceQuery, select

from .conftest import Served, Visitor


def test_traces_are_filtered_by_tenant_and_key_prefix(served: Served, visitor: Visitor) -> None:
    def found(**query: str) -> list[str]:
        answer = visitor.get("/console/traces", params=query)
        return [trace["trace_id"] for trace in answer.json()["traces"] if trace["front"] == "http"]

    key, same = served.admin("tenant.create", id="traced")["api_key"], {"X-Request-Id": "same"}
    mine = served.traced("/v1/acquire", key, same, name="mine/a")
    secret = served.traced("/v1/acquire", key, same, name="secret")
    mixed = served.traced("/v1/batch", key, operations=[{"op": "get", "name": name} for name in ("mine/a", "secret")])
    nameless = served.traced("/v1/sessions", key)
    waited = served.traced("/v1/acquire", key, name="secret", wait_ms=50)
    others = served.traced("/v1/acquire", served.shop, same, name="mine/a")
    assert visitor.get("/console/traces").status_code == 401

    visitor.sign_in(key)
    assert "holdfast.raft.index" not in visitor.get("/console/traces").text
    assert found() == [waited, nameless, mixed, secret, mine]
    assert (found(id="same"), found(id=mine), found(id=others)) == ([secret, mine], [mine], [])
    assert (found(lock="secret"), found(only="waited")) == ([waited, mixed, secret], [waited])
    assert (found(prefix="mine/"), found(lock="mine/")) == ([mixed, mine], [])
    assert visitor.get("/console/traces?tenant=shop").status_code == 404
    assert found(id="x" * ID_CHARS_MAX) == []
    for query in ({"id": "x" * (ID_CHARS_MAX + 1)}, {"only": "slow"}, {"min_ms": "-1"}, {"since_ms": "9" * 30}):
        assert visitor.get("/console/traces", params=query).status_code == 400

    visitor.sign_in(served.admin("key.create", tenant="traced", role="read", prefix="mine/")["api_key"])
    assert found() == found(id="same") == [mine]
    assert found(id=secret) == found(id=mixed) == found(lock="secret") == []

    visitor.sign_in(served.cluster.operator_key)
    assert "holdfast.raft.index" in visitor.get("/console/traces").text
    assert (found(id="same"), found(id="same", tenant="shop")) == ([others, secret, mine], [others])


def trace_of(error: str = "", start_ns: int = 10, end_ns: int = 20, **fields: Any) -> FoundTrace:
    attributes: Attributes = {"holdfast.lock.name": "mine/a", **({"error.type": "forbidden"} if error else {})}
    root = StoredSpan(2, 3, "router acquire", start_ns, end_ns, attributes, error=error)
    return FoundTrace("shop", "1" * 32, replace(StoredTrace(root, [], [], contended=False), **fields))


@pytest.mark.parametrize(("outcome", "is_listed"), [("OK", False), ("200", False), ("ERR", True), ("503", True)])
def test_repeated_attempt_counts_as_a_rejection_only_if_the_request_failed(outcome: str, is_listed: bool) -> None:
    attempt = trace_of("unregistered").stored.root
    request = StoredSpan(3, 0, "SET", 5, 30, {"holdfast.outcome": outcome})
    found, _ = select([trace_of(root=request, after=[attempt])], TraceQuery(only="failed"), "")
    assert bool(found) == is_listed


def test_batch_error_does_not_reveal_lock_names_outside_prefix() -> None:
    traces, failed = [trace_of(), trace_of("not for 'secret'")], TraceQuery(only="failed")
    (whole,), _ = select(traces, failed, "")
    (limited,), _ = select(traces, failed, "mine/")
    assert (whole.spans[0].error, limited.spans[0].error) == ("not for 'secret'", "forbidden")
    assert b"secret" not in msgspec.json.encode(limited)


def test_caller_span_ids_cannot_create_a_cycle() -> None:
    trace = trace_of(before=[StoredSpan(3, 2, "first", 0, 20, {}), StoredSpan(3, 3, "second", 5, 20, {})])
    (view,), _ = select([trace], TraceQuery(), "")
    assert [span.parent for span in view.spans] == [None, 0, 1]


def test_slow_batch_joins_the_leaders_trace_of_the_wait() -> None:
    ms = 10**6
    wait = trace_of("", 200 * ms, 1200 * ms, after=[StoredSpan(4, 2, "lock queue", 200 * ms, 1200 * ms, {})])
    batch = trace_of(
        root=StoredSpan(5, 0, "batch", 0, 300 * ms, {"holdfast.outcome": "queued"}), router_identity="router"
    )
    (view,), _ = select([batch, wait], TraceQuery(), "")
    assert [(span.name, span.parent, span.start_ms, span.took_ms) for span in view.spans] == [
        ("router acquire", None, 0, 1200), ("batch", 0, 0, 300), ("lock queue", 0, 200, 1000),
    ]  # fmt: skip


@pytest.mark.parametrize("more", [False, True])
def test_trace_list_is_limited(more: bool) -> None:
    views, said = select([trace_of()] * (TRACES_SHOWN_MAX + more), TraceQuery(), "")
    assert (len(views), said) == (TRACES_SHOWN_MAX, more)


def test_traces_are_selected_by_duration_and_time_before_the_limit_applies() -> None:
    def found(**query: Any) -> list[float]:
        return [view.took_ms for view in select(traces, TraceQuery(**query), "")[0]]

    traces = [trace_of("", ms * 10**9, ms * (10**9 + 10**6)) for ms in range(1, 201)]
    assert found(min_ms=3, max_ms=5) == found(since_ms=3000, until_ms=6000) == [5, 4, 3]
    assert (found(order="longest")[0], found(order="shortest")[0], found(order="oldest")[0]) == (200, 1, 1)
    assert found(max_ms=0) == found(until_ms=0) == []
