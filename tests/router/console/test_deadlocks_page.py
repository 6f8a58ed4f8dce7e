"""Browser tests for the Deadlocks page."""

from __future__ import annotations

import os
import threading
from concurrent.futures import ThreadPoolExecutor

import holdfast.sync

from .browser import DESKTOP, PHONE, needs_browser

pytestmark = needs_browser


def test_page_shows_a_cycle_while_it_lasts_and_afterwards(served, browser, tmp_path):
    key = served.admin("tenant.create", id="stuck")["api_key"]
    names, both_hold = ["accounts/ada", "accounts/<b>bob</b>"], threading.Barrier(2)
    browser.sign_in(key)
    browser.open("deadlocks")
    browser.one("p", "No deadlock was detected since this router started")

    def transfer(first, second):
        with client.lock(first):
            both_hold.wait(20)
            client.lock(second).acquire()

    def shows(text):
        browser.hurry()
        return any(text in each for each in browser.texts("main p"))

    with ThreadPoolExecutor(2, "transfer") as pool, holdfast.sync.connect(served.cluster.url, key) as client:
        for order in (names, names[::-1]):
            pool.submit(transfer, *order)
        browser.until(lambda: shows("Still waiting."))
        browser.open("overview")
        browser.press("1 deadlock", within=".findings")
        browser.one("main p", "Still waiting.")
        rows = browser.rows(browser.texts("main h2")[0])
        assert sorted([row["Holds"], row["Waits for"]] for row in rows) == sorted([names, names[::-1]])
        assert all(str(os.getpid()) in row["Process"] and "transfer" in row["Task or thread"] for row in rows)
        for size, theme in ((PHONE, "dark"), (DESKTOP, "light")):
            browser.look(size, theme)
            assert browser.violations() == []
            assert browser.execute_script("return document.documentElement.scrollWidth") <= size[0]
            browser.save_screenshot(tmp_path / f"deadlocks-{theme}.png")
    browser.until(lambda: shows("Ended."))
    browser.one("main a", names[0]).click()
    browser.one("h1", names[0])
