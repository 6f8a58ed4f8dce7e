"""Browser tests that a view can be found again, by its URL or by a search."""

import secrets

import pytest
from selenium.webdriver import ActionChains, Keys

import holdfast.sync

from .browser import needs_browser

pytestmark = [needs_browser, pytest.mark.long]


@pytest.fixture
def tenant(served):
    """The id and the admin key of a new tenant."""
    name = f"views-{secrets.token_hex(3)}"
    return name, served.admin("tenant.create", id=name, display=f"Display of {name[::-1]}")["api_key"]


def expect(browser, table, title, cells):
    browser.until(lambda: [row[title] for row in browser.rows(table)] == cells)


def search(browser, **fields):
    fill = """
        const form = document.querySelector("form[role=search]");
        for (const [name, value] of Object.entries(arguments[0])) form.elements[name].value = value;
        form.requestSubmit()"""
    browser.one("form[role=search]")
    browser.execute_script(fill, fields)


def test_page_of_locks_survives_reload_and_back(served, browser, tenant):
    names = [f"files/{number:03} &,+%" for number in range(250)]
    with holdfast.sync.connect(served.cluster.url, tenant[1]) as client:
        client.offer("a/1", *names)
    browser.sign_in(tenant[1])
    browser.open("locks?prefix=files")
    for start in (100, 200):
        browser.press("Next")
        expect(browser, "Locks in use", "Name", names[start : start + 100])
        assert browser.execute_script("return document.querySelector('tbody tr').getBoundingClientRect().top") > 0
    browser.refresh()
    expect(browser, "Locks in use", "Name", names[200:])
    browser.press(names[200])
    browser.one("h1", names[200])
    browser.back()
    browser.one(".lead", "Page 3")
    browser.press("Previous")
    expect(browser, "Locks in use", "Name", names[100:200])
    assert browser.switch_to.active_element.text == "Previous"
    assert browser.one("tbody bdi").get_attribute("title") == names[100]
    browser.back()
    expect(browser, "Locks in use", "Name", names[200:])
    search(browser, prefix="files/00")
    expect(browser, "Locks in use", "Name", names[:10])


def test_order_and_page_of_tenants_survive_a_change_of_range(served, browser):
    listed = served.admin("tenant.list")["tenants"]
    shop = next(one for one in listed if one["id"] == "shop")
    names = [f"t{number:03}" for number in range(130)]
    rows = [{"tenant": {**shop, "id": name}, "used": None, "rate_quota": 0, "recent": {}} for name in names]
    browser.sign_in(served.cluster.operator_key)
    with browser.answering("/console/tenants", {"tenants": rows, "cursor": "", "has_rates": False, "coverage": {}}):
        browser.open("tenants?range=1h")
        browser.press("Tenant", "thead")
        expect(browser, "Tenants", "Tenant", names[:29:-1])
        browser.press("Next")
        expect(browser, "Tenants", "Tenant", names[29::-1])
        for choice in ("Earlier", "Last 7 days"):
            before = browser.current_url
            browser.press(choice)
            browser.one(f'[data-page="#{browser.current_url.partition("#")[2]}"]')
            assert browser.current_url != before
            expect(browser, "Tenants", "Tenant", names[29::-1])
    browser.open("tenants?range=7d&text=shop")
    browser.press("shop", "tbody")
    browser.press("Account")
    for page in ("API keys", "Audit log", "Quotas"):
        browser.press(page, "main nav")
        browser.one("h1", page)
    assert browser.texts(".range [aria-current]") == ["Last 7 days"]


def test_tenant_is_found_opened_and_suspended_by_a_part_of_its_name(served, browser, tenant):
    def find(text):
        browser.open("tenants")
        ActionChains(browser).send_keys("/", text, Keys.ENTER).perform()
        browser.one('[data-page*="text="]')

    browser.sign_in(served.cluster.operator_key)
    find("<no such>")
    browser.one("main .empty", "No tenant matches")
    for text in (f" {tenant[0][3:].upper()} ", f"display of {tenant[0][:3:-1]}"):
        find(text)
        expect(browser, "Tenants", "Tenant", [tenant[0]])
    ActionChains(browser).send_keys(Keys.ENTER).perform()
    browser.one("nav .tenant", tenant[0])
    browser.press("Account")
    browser.press("Suspend")
    browser.one("dialog [name=reason]").send_keys("unpaid", Keys.ENTER)
    browser.one("main button", "Resume")
    assert served.admin("tenant.show", tenant=tenant[0])["state"] == "suspended"


def test_traces_keep_their_order_and_are_found_by_any_form_of_their_id(served, browser, tenant):
    served.traced("/v1/acquire", tenant[1], name="held", ttl_ms=90_000)
    waited = served.traced("/v1/acquire", tenant[1], name="held", wait_ms=1500)
    browser.sign_in(tenant[1])
    browser.open("traces")
    browser.press("Started")
    expect(browser, "Recent traces", "Outcome", ["200", "409, timed out"])
    browser.press("Last hour")
    browser.one(".range [aria-current]", "Last hour")
    search(browser, prefix="he")
    browser.one('[data-page*="prefix=he"]')
    browser.refresh()
    expect(browser, "Recent traces", "Outcome", ["200", "409, timed out"])
    served.traced("/v1/acquire", tenant[1], name="hello")
    search(browser)
    expect(browser, "Recent traces", "Lock", ["held", "held", "hello"])
    for text in (waited.upper(), waited[:8].upper(), f"traceparent: 00-{waited}-{'1' * 16}-01"):
        browser.open("traces")
        search(browser, id=text)
        browser.one("article", waited)


def test_audit_log_finds_a_key_by_name_and_by_rotated_id(served, browser, tenant):
    old = served.admin("key.create", tenant=tenant[0], name="integrations", role="admin")["key"]["id"]
    new = served.admin("key.rotate", key=old, overlap_ms=0)
    month_ms = 30 * 86_400_000
    served.post("/v1/admin", new["api_key"], type="key.create", name="monthly", role="read", expires_in_ms=month_ms)
    browser.sign_in(tenant[1])
    for query, actions, name in (
        ("target=integrations", ["key.rotate", "key.create"], "integrations"),
        (f"target={new['key']['id']}", ["key.rotate"], "integrations"),
        ("target=key+integrations", ["key.rotate", "key.create"], "integrations"),
        ("key=integrations", ["key.create"], "monthly"),
        ("key=key+integrations", ["key.create"], "monthly"),
        (f"key={new['key']['id']}", ["key.create"], "monthly"),
    ):
        browser.open(f"audit?{query}")
        expect(browser, "Audit log", "Action", actions)
        assert all(row["Target"].startswith(f"key {name} id ") for row in browser.rows("Audit log"))
    # The operator's key is hidden from the tenant, so a search must not confirm its name.
    hidden = served.admin("audit.list", target=old)["records"][0]["actor"]["key_name"]
    asked = {"type": "audit.list", "key": f"name:{hidden}", "target": old}
    assert served.post("/v1/admin", tenant[1], **asked)["result"]["records"] == []
    browser.open("keys")
    assert next(row for row in browser.rows("API keys") if row["Name"] == "monthly")["Expires"] == "in 30 d"


def test_operator_finds_connections_by_tenant(served, browser, tenant):
    with (
        holdfast.sync.connect(served.cluster.url, tenant[1]) as client,
        client.session(ttl=90) as session,
        session.lock("a"),
    ):
        browser.sign_in(served.cluster.operator_key)
        for text in (tenant[0].upper(), tenant[0][::-1]):
            browser.open(f"connections?text={text}")
            assert {row["Tenant"] for row in browser.rows("Connections")} == {tenant[0]}
        browser.open(f"sessions?tenant={tenant[0]}")
        expect(browser, "Sessions", "TTL", ["1.5 min"])


@pytest.mark.parametrize("page", ["locks", "traces", "connections", "keys", "audit", "lock", "losses"])
def test_unknown_order_and_length_are_ignored(served, browser, page):
    browser.sign_in(served.shop)
    browser.open(f"{page}?name=a&sort=-constructor&rows=x&losses=-1")
    assert browser.texts("main > .problem") == []


@pytest.mark.parametrize(("page", "filters"), [("locks", "prefix=b/"), ("jobs", "prefix=b/"), ("traces", "min_ms=-1")])
def test_rejected_filter_can_be_corrected(served, browser, tenant, page, filters):
    browser.sign_in(served.admin("key.create", tenant=tenant[0], role="read", prefix="a/")["api_key"])
    browser.open(f"{page}?{filters}")
    browser.one("main > .problem")
    search(browser, **({"min_ms": "1"} if page == "traces" else {"prefix": "a/1"}))
    browser.one("main .empty")
    assert browser.texts("main > .problem") == []
