"""Tests for which traces the console shows to which API key."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest

from holdfast.servers.telemetry.tracing import Span
from holdfast_router.console.traces import ID_CHARS_MAX, TRACES_SHOWN_MAX, TraceQuery, select
from holdfast_router.traces.recent import Trace

from .conftest import Served, Visitor


def test_traces_are_filtered_by_tenant_and_key_prefix(served: Served, visitor: Visitor) -> None:
    def found(**query: str) -> list[str]:
        answer = visitor.get("/console/traces", params=query)
        return [trace["trace_id"] for trace in answer.json()["traces"]]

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


def trace_of(error: str = "") -> Trace:
    root = Span(1, 2, 3, "router acquire", 10, 20, {"holdfast.tenant": "shop", "holdfast.lock.name": "mine/a"})
    if error:
        root.error, root.attributes["error.type"] = error, "forbidden"
    return Trace(1, "sdk", root, [root])


def test_batch_error_does_not_reveal_lock_names_outside_prefix() -> None:
    traces, failed = [trace_of(), trace_of("not for 'secret'")], TraceQuery(only="failed")
    (whole,), _ = select(traces, failed, "")
    (limited,), _ = select(traces, failed, "mine/")
    assert (whole.spans[0].error, limited.spans[0].error) == ("not for 'secret'", "forbidden")
    assert b"secret" not in msgspec.json.encode(limited)


def test_caller_span_ids_cannot_create_a_cycle() -> None:
    trace = trace_of()
    trace.spans[:0] = [Span(1, 3, 2, "first", 0, 20), Span(1, 3, 3, "second", 5, 20)]
    (view,), _ = select([trace], TraceQuery(), "")
    assert [span.parent for span in view.spans] == [None, 0, 1]


@pytest.mark.parametrize("more", [False, True])
def test_trace_list_is_limited(more: bool) -> None:
    views, said = select([trace_of()] * (TRACES_SHOWN_MAX + more), TraceQuery(), "")
    assert (len(views), said) == (TRACES_SHOWN_MAX, more)


def test_traces_are_selected_by_duration_and_time_before_the_limit_applies() -> None:
    def found(**query: Any) -> list[float]:
        return [view.took_ms for view in select(traces, TraceQuery(**query), "")[0]]

    traces = [trace_of() for _ in range(200)]
    for ms, trace in enumerate(traces, 1):
        trace.root.start_ns, trace.root.end_ns = ms * 10**9, ms * (10**9 + 10**6)
    assert found(min_ms=3, max_ms=5) == found(since_ms=3000, until_ms=6000) == [5, 4, 3]
    assert (found(order="longest")[0], found(order="shortest")[0], found(order="oldest")[0]) == (200, 1, 1)
    assert found(max_ms=0) == found(until_ms=0) == []
