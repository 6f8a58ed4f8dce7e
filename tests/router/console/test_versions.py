"""The list of connections shows the version of each SDK and agent."""

from __future__ import annotations

import os
from contextlib import ExitStack
from unittest.mock import AsyncMock, Mock

import msgspec
import pytest

import holdfast.admin
import holdfast.sync
from holdfast._transport.dialer import Dialer
from holdfast_common.protocol.tenants import OPERATOR
from holdfast_router.console.connections import ClusterConnections, ConnectionQuery, ConnectionView
from tests.support.agent import AgentProcess

from .browser import needs_browser


async def test_sdk_agent_and_administration_client_report_their_version(served, visitor, tmp_path):
    url, key = served.cluster.url, served.admin("tenant.create", id="versions")["api_key"]
    visitor.sign_in(key)
    agent = AgentProcess(tmp_path / "agent.sock", env={**os.environ, **served.cluster.environment})
    agent.start()
    try:
        async with holdfast.connect(agent.url, key, process=False), holdfast.admin.connect(url, key):
            with holdfast.sync.connect(agent.url, key, process=False):
                found = visitor.get("/console/connections").json()["connections"]
    finally:
        agent.stop()
    assert {one["client"] for one in found} == {"holdfast-python", "holdfast-agent", "admin"}
    assert {one["version"] for one in found} == {holdfast.__version__}


@needs_browser
@pytest.mark.long
def test_page_shows_versions_as_text_and_finds_old_sdks(served, browser, monkeypatch):
    shown = {
        Dialer.software: holdfast.__version__,
        "holdfast-python/0.10.0": "0.10.0",
        "holdfast-python/<b>" + "9" * 500: "<b>" + "9" * 29,
        "other/1.0": "\N{EN DASH}",
    }
    key = served.admin("tenant.create", id="versions-page")["api_key"]
    browser.sign_in(key)
    with ExitStack() as clients:
        for software in shown:
            monkeypatch.setattr(Dialer, "software", software)
            clients.enter_context(holdfast.sync.connect(served.cluster.url, key))
        browser.open("connections")
        assert {row["Version"] for row in browser.some_rows("Connections")} == set(shown.values())
        browser.one("code", "holdfast agent status")
        assert "Routers of 0.8" not in browser.one("main").text
        assert browser.violations() == []
        browser.open("connections?text=0.10.0")
        browser.until(lambda: [row["Version"] for row in browser.rows("Connections")] == ["0.10.0"])


@needs_browser
@pytest.mark.long
def test_page_mentions_old_routers_if_one_has_responded(served, browser, visitor):
    visitor.sign_in(served.shop)
    browser.sign_in(served.shop)
    with browser.answering(
        "/console/connections", visitor.get("/console/connections").json() | {"has_old_router": True}
    ):
        browser.open("connections")
        browser.one(".hint", "Routers of 0.8 or earlier report no versions")


@pytest.mark.parametrize(("fields", "is_old"), [({}, True), ({"version": ""}, False)])
async def test_router_that_omits_versions_counts_as_old(fields, is_old):
    row = dict.fromkeys(("address", "tenant", "key", "key_name", "protocol", "client", "router"), "x")
    row |= {"age_ms": 1, "received": 1, "in_flight": 0, "paused": False, **fields}
    result = Mock(connections=[msgspec.convert(row, ConnectionView)], total=1, looked_at=1)
    routers = Mock(peers=Mock(gather=AsyncMock(return_value=Mock(responses={"other": result}))))
    found = await ClusterConnections(routers, list, Mock(), dict).search(ConnectionQuery(), None, Mock(tenant=OPERATOR))
    assert (found.has_old_router, found.connections[0].version) == (is_old, "")
