"""A customer learns why its calls fail or are slow, and the pages agree with what its programs have seen."""

from __future__ import annotations

import socket

import grpc
import pytest

import holdfast.sync
from holdfast.errors import Forbidden
from holdfast.v1 import admin_pb2, admin_pb2_grpc
from holdfast_common.protocol.text.addresses import split_address
from tests.support.history import await_stats

from .browser import needs_browser

pytestmark = [needs_browser, pytest.mark.long]


def refusals(served, tenant):
    (usage,) = served.admin("usage.list", tenant=tenant)["tenants"]
    return {cause: count for cause, count in usage["refusals"].items() if count}


def get(served, key):
    return served.http.post(f"{served.origin}/v1/get", json={"name": "a"}, headers={"Authorization": f"Bearer {key}"})


def test_every_interface_gives_the_reason_for_a_suspension_and_only_calls_count_as_refused(served, browser):
    key = served.admin("tenant.create", id="overdue")["api_key"]
    browser.sign_in(key)
    served.admin("tenant.suspend", tenant="overdue", reason="<b>100%</b>\r\nüberfällig\x1b\u202e")
    text = "tenant overdue is suspended (reason: <b>100%</b>  überfällig): contact the operator of this cluster"
    browser.one("main .problem", "überfällig")
    browser.refresh()
    browser.one(".sign-in [role=alert]", "is suspended (reason: <b>100%</b>")

    assert get(served, key).json()["detail"] == text
    with grpc.insecure_channel(served.cluster.grpc_address) as channel, pytest.raises(grpc.RpcError) as failure:
        stub = admin_pb2_grpc.AdminServiceStub(channel)
        stub.GetTenant(admin_pb2.GetTenantRequest(), metadata=[("authorization", f"Bearer {key}")], timeout=20)
    assert failure.value.details() == text
    with socket.create_connection(split_address(served.cluster.resp_address), 20) as redis:
        redis.sendall(f"AUTH {key}\r\n".encode())
        assert redis.makefile("rb").readline().decode().endswith(f" {text}\r\n")
    with pytest.raises(Forbidden) as error:
        holdfast.sync.connect(served.cluster.url, key).get("a")
    assert text in str(error.value)

    served.admin("tenant.resume", tenant="overdue")
    browser.until(lambda: refusals(served, "overdue") == {"forbidden": 4})
    browser.sign_in(key)
    browser.open("quotas")
    assert browser.some_rows("All refusals") == [{"Reason": "permission denied", "Operations": "4"}]


def test_quotas_shows_delayed_calls_but_not_as_refusals(served, browser):
    key = served.admin("tenant.create", id="slowed", quotas={"rate": 1, "burst": 1})["api_key"]
    with holdfast.sync.connect(served.cluster.url, key, timeout=60) as client:
        for number in range(3):
            client.get(f"name{number}")
    await_stats(served.cluster, lambda stats: stats["total"] and stats["total"]["operations"] >= 3, key)
    browser.sign_in(key)
    browser.open("quotas?range=5m")
    browser.one(".delays", "“rate” has delayed calls in the last 5 minutes")
    assert (browser.rows("Recent refusals"), refusals(served, "slowed")) == ([], {})
    assert browser.violations() == []


def test_quotas_shows_refused_calls_but_not_as_delays(served, browser):
    key = served.admin("tenant.create", id="hasty", quotas={"rate": 1, "burst": 1})["api_key"]
    refused = [get(served, key).status_code for _ in range(10)].count(429)
    await_stats(served.cluster, lambda stats: stats["total"] and stats["total"]["refusals"] == {"rate": refused}, key)
    browser.sign_in(served.cluster.operator_key)
    browser.open("quotas?tenant=hasty&range=5m")
    assert browser.some_rows("Recent refusals") == [{"Reason": "rate limit exceeded", "Operations": str(refused)}]
    assert browser.texts(".delays") == []


def test_quotas_explains_its_blank_columns_to_a_key_with_a_prefix(served, browser):
    browser.sign_in(served.admin("key.create", tenant="shop", prefix="jobs/")["api_key"])
    browser.open("quotas")
    browser.one(".note", "this key has a prefix")
    assert {row["Used now"] for row in browser.some_rows("Quotas")} == {""}
