"""The list of connections shows the version of each SDK and agent."""

from __future__ import annotations

import os
from contextlib import ExitStack

import pytest

import holdfast.admin
import holdfast.sync
from holdfast._transport.dialer import Dialer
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
        assert browser.violations() == []
        browser.open("connections?text=0.10.0")
        browser.until(lambda: [row["Version"] for row in browser.rows("Connections")] == ["0.10.0"])
