"""Tests the owners and ids that pass between the command line and the console."""

from __future__ import annotations

import os

import pytest

from tests.system.integration.running import holdfast

from .browser import DESKTOP, PHONE, needs_browser


@pytest.fixture(scope="module")
def key(served):
    return served.admin("tenant.create", id="pipelines")["api_key"]


@pytest.fixture
def run(served, key):
    environment = {**os.environ, "HOLDFAST_URL": served.cluster.url, "HOLDFAST_API_KEY": key}
    return lambda *words: holdfast(*words, environment=environment)


@needs_browser
def test_owner_is_shown_whole_and_as_text(browser, key, run, tmp_path):
    owner = "https://ci.example/platform/deployments/-/pipelines/123456789/jobs/987654321?step=<b>deploy</b>"
    assert run("acquire", "staging", "--ttl", "5m", "--owner", owner).returncode == 0
    browser.sign_in(key)
    browser.open("locks")
    browser.one("main td", owner)
    browser.one("main a", "staging").click()
    assert browser.some_rows("Holders")[0]["Owner"] == owner
    assert browser.texts("main tr b, main a[href*='ci.example']") == []
    is_whole = "return [...document.querySelectorAll('tr .own')].every((one) => one.scrollHeight <= one.clientHeight)"
    for size, theme in ((PHONE, "dark"), (DESKTOP, "light")):
        browser.look(size, theme)
        assert browser.execute_script(is_whole)
        assert browser.execute_script("return document.documentElement.scrollWidth") <= size[0]
        browser.save_screenshot(tmp_path / f"owner-{theme}.png")


def test_short_id_finds_a_trace_of_the_own_tenant(served, key, run):
    own, foreign = (served.traced("/v1/acquire", each, name="short-id") for each in (key, served.cluster.api_key))
    assert own in run("traces", "--id", own[:8]).stdout
    for other in (own[:7], foreign[:8]):
        assert "No trace matches" in run("traces", "--id", other).stdout
