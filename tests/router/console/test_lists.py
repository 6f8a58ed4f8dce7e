"""Browser tests for the sorted lists, the processes that they show, and direction controls in names."""

import re
from urllib.parse import urlencode

import pytest

import holdfast.sync

from .browser import PHONE, needs_browser

pytestmark = [needs_browser, pytest.mark.long]

BILLING = holdfast.ProcessInfo("web-1", 4711, "billing")
SHOWN = "billing (pid 4711 on web-1)"


@pytest.fixture
def client(served, browser, request):
    key = served.admin("tenant.create", id=f"lists-{request.node.name[5:10]}")["api_key"]
    browser.sign_in(key)
    with holdfast.sync.connect(served.cluster.url, key, process=BILLING) as client:
        yield client


def test_locks_are_paged_by_name_and_sorted_by_age(client, browser):
    def expect(names):
        browser.until(lambda: [row["Name"] for row in browser.rows("Locks in use")] == names)

    names = [f"files/{number:03}" for number in range(250)]
    with client.lock("oldest"):
        client.offer(*names)
        with client.lock("newest"):
            browser.open("locks")
            expect(names[:100])
            browser.press("Next")
            expect(names[100:200])
            browser.press("Next")
            expect([*names[200:], "newest", "oldest"])
            browser.press("Previous")
            expect(names[100:200])
            browser.press("Held for")
            expect(["oldest", "newest"])
            assert browser.rows("Locks in use")[0]["Process, key and address"].startswith(SHOWN)
            assert browser.violations() == []


def test_phone_shows_the_end_of_a_contended_name(served, browser):
    name = "customers/europe/" * 12 + "7"
    served.acquire(name)
    browser.sign_in(served.shop)
    with served.waiting(name, 1):
        browser.until(lambda: served.admin("lock.show", tenant="shop", name=name)["waiters"])
        browser.look(PHONE)
        browser.open("contention?prefix=customers")
        shown = browser.one("tbody th bdi", name)
        assert browser.execute_script("return arguments[0].scrollHeight <= arguments[0].clientHeight", shown)
        assert browser.execute_script("return document.documentElement.scrollWidth") <= PHONE[0]


def test_direction_controls_are_shown_as_code_points(client, browser):
    name = "a\u202egpj.exe"
    with client.lock(name, metadata="past\u2067"):
        pass
    with client.session(metadata="session\u202d") as session, session.lock(name, metadata="x\u2069\u202e"):
        for page, text in (
            ("locks", "a<U+202E>gpj.exe"),
            (f"lock?{urlencode({'name': name})}", "past<U+2067>"),
            ("sessions", "session<U+202D>"),
            (f"sessions?id={session.id}", "session<U+202D>"),
        ):
            browser.open(page)
            browser.one("main", text)
            shown = browser.title + browser.texts("body")[0]
            assert SHOWN in shown
            assert not re.search("[\u202a-\u202e\u2066-\u2069]", shown)
