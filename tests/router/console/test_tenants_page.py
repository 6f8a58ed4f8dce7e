"""The Tenants page shows each tenant's operations, refusals and lost locks in a time range."""

from __future__ import annotations

import time

import pytest

from tests.support.polling import wait_until

from .browser import Browser, needs_browser
from .conftest import Served, Visitor
from .test_cluster_pages import check_accessible

DASH = "\N{EN DASH}"
HOUR_MS = 3_600_000


@pytest.fixture(scope="module")
def troubled(served: Served) -> str:
    """The id of a tenant that was refused and has lost a lock. Every object in JavaScript has this property."""
    key = served.admin("tenant.create", id="constructor", display="<b>Night</b>", quotas={"held": 2})["api_key"]
    served.post("/v1/acquire", key, name="lost", ttl_ms=1000)
    wait_until(lambda: not served.admin("lock.show", tenant="constructor", name="lost")["holder_count"], "the loss")
    for name in "abcd":
        asked = {"name": name, "ttl_ms": 600_000}
        served.http.post(f"{served.origin}/v1/acquire", json=asked, headers={"Authorization": f"Bearer {key}"})
    return "constructor"


def test_only_the_operator_reads_the_totals(served: Served, visitor: Visitor) -> None:
    assert visitor.get("/console/totals").status_code == 401
    visitor.sign_in(served.shop)
    assert visitor.get("/console/totals").status_code == 403
    visitor.sign_in(served.cluster.operator_key)
    assert visitor.get("/console/totals?since_ms=9&until_ms=8").status_code == 400


def test_search_pages_through_the_matches_only(served: Served) -> None:
    for name in ("paged-a", "paged-b", "paged-c"):
        served.admin("tenant.create", id=name, display="Other" if name == "paged-b" else "Große Straße")
    first = served.admin("tenant.list", text="STRASSE", limit=1)
    second = served.admin("tenant.list", text="STRASSE", limit=1, cursor=first["cursor"])
    assert [one["id"] for one in first["tenants"] + second["tenants"]] == ["paged-a", "paged-c"]
    assert second["cursor"] == ""
    assert served.post("/v1/admin", served.shop, type="tenant.list", text="paged")["result"]["tenants"] == []


@needs_browser
@pytest.mark.long
def test_page_shows_and_sorts_the_counts_of_its_range(served: Served, browser: Browser, troubled: str) -> None:
    def counts() -> list[str]:
        row = next(row for row in browser.some_rows("Tenants") if row["Tenant"] == troubled)
        return [row[title] for title in ("Name", "Operations", "Refusals", "Lost locks")]

    def recorded() -> list[str]:
        total = served.admin("stats.list", tenant=troubled)["total"] or {"refusals": {}}
        refused = total["refusals"].get("held")
        return ["<b>Night</b>", str(total.get("operations")), f"{refused} too many locks held", "1"]

    browser.sign_in(served.cluster.operator_key)
    for page in ("tenants", "tenants?range=7d"):
        browser.open(page)
        browser.until(lambda: counts() == recorded())
    assert len(browser.texts("figure")) == 1
    check_accessible(browser)
    for title in ("Operations", "Refusals", "Lost locks"):
        browser.press(title, "thead")
        browser.one("[aria-sort=descending]", title)
        figures = [int(row[title].split()[0].replace(",", "")) for row in browser.rows("Tenants")]
        assert figures == sorted(figures, reverse=True)
    assert browser.one("tbody a", troubled).get_attribute("href").endswith("&range=7d")
    browser.press("Earlier")
    browser.one(".hint", "no data for this period")
    assert counts()[1:] == [DASH] * 3


@needs_browser
@pytest.mark.long
def test_page_sums_all_pages_and_says_what_it_has_not_read(served: Served, browser: Browser) -> None:
    first_ms = (int(time.time() * 1000) // HOUR_MS - 3) * HOUR_MS
    second_ms, counts = first_ms + HOUR_MS, [10, {"rate": 2}, 1]
    first, second = (
        {"step_ms": HOUR_MS, "steps": {str(at): counts}, "tenants": {"shop": counts}, "gaps": [], "next_ms": next_ms}
        for at, next_ms in ((first_ms, second_ms), (second_ms, 0))
    )

    def shown() -> list[str]:
        row = next(row for row in browser.some_rows("Tenants") if row["Tenant"] == "shop")
        return [row["Operations"], row["Refusals"], row["Lost locks"]]

    browser.sign_in(served.cluster.operator_key)
    browser.open("keys")
    with browser.answering("/console/totals", first):
        throttle = """
            const [path, fixed] = [arguments[0], fetch];
            window.second = null;
            window.fetch = async (url, how) =>
              url.startsWith(path) ? Response.json(second ?? {}, { status: second ? 200 : 429 }) : fixed(url, how)"""
        browser.execute_script(throttle, f"/console/totals?since_ms={second_ms}&")
        browser.open("tenants?range=24h")
        browser.one(".note", "Still reading")
        assert shown() == ["10", "2 rate limit exceeded", "1"]
        browser.execute_script("window.second = arguments[0]", second)
        browser.until(lambda: shown() == ["20", "4 rate limit exceeded", "2"])
        assert "Still reading" not in browser.one("main").text
