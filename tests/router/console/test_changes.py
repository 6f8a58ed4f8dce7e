"""A change hits only what its dialog names, and the dialog reports what really happened."""

from __future__ import annotations

import time
from contextlib import contextmanager

import pytest
from selenium.webdriver import ActionChains, Keys

import holdfast.sync

from .browser import needs_browser

pytestmark = [needs_browser, pytest.mark.long]

_INTERCEPT = """
    const [type, losesResponse] = arguments;
    const real = (window.realFetch = fetch);
    window.proceed = null;
    window.fetch = async (url, how) => {
        if (!how.body?.includes(type)) return real(url, how);
        if (losesResponse) return real(url, how).then(() => Promise.reject(new TypeError("Failed to fetch")));
        await new Promise((resolve) => (window.proceed = resolve));
        return real(url, how);
    }"""


@contextmanager
def losing_responses(browser, kind):
    browser.execute_script(_INTERCEPT, kind, True)
    try:
        yield
    finally:
        browser.execute_script("window.fetch = realFetch")


@contextmanager
def delayed(browser, kind):
    """Confirm the open dialog, and hold its request back until the block ends."""
    browser.execute_script(_INTERCEPT, kind, False)
    try:
        confirm(browser)
        browser.until(lambda: browser.execute_script("return proceed !== null"))
        yield
    finally:
        browser.execute_script("window.fetch = realFetch; proceed?.()")


def confirm(browser):
    browser.one("dialog fieldset:enabled .primary").click()


def click(browser, label):
    browser.until(lambda: browser.one(f'[aria-label="{label}"]').click() or True)


def field(browser, name):
    return browser.one(f"dialog [name={name}]")


def type_keys(browser, *keys):
    ActionChains(browser).send_keys(*keys).perform()


def holders(served, name):
    return {one["token"]: one["leaving"] for one in served.admin("lock.show", tenant="shop", name=name)["holders"]}


def keys(served, tenant):
    return served.admin("tenant.show", tenant=tenant)["keys"]


def open_break(served, browser, name, readers):
    grants = [served.acquire(name, mode="shared", metadata=f"reader {at}") for at in range(readers)]
    browser.sign_in(served.shop)
    browser.open(f"lock?name={name}")
    browser.press("Break lock")
    browser.one("dialog label", f"All {readers} of these holders").click()
    field(browser, "reason").send_keys("hung")
    return grants


def replace_with_writer(served, name):
    served.admin("lock.break", tenant="shop", name=name, now=True)
    return served.acquire(name)["token"]


def test_break_is_refused_if_its_holders_have_gone(served, browser):
    grants = open_break(served, browser, "changed", 2)
    for at, (text, grant) in enumerate(zip(sorted(browser.texts(".targets label")[:-1]), grants, strict=True)):
        assert f"reader {at} (token {grant['token']}" in text
    assert browser.violations() == []
    writer = replace_with_writer(served, "changed")
    confirm(browser)
    browser.one("dialog [role=alert]", "the holder has gone")
    assert holders(served, "changed") == {writer: ""}


def test_break_spares_a_holder_that_arrives_after_its_check(served, browser):
    open_break(served, browser, "raced", 2)
    with delayed(browser, "lock.break"):
        writer = replace_with_writer(served, "raced")
    browser.one("dialog [role=alert]", "Refused")
    assert holders(served, "raced") == {writer: ""}


@pytest.mark.parametrize("kind", [{"mode": "shared"}, {"mode": "permits", "capacity": 3}], ids=["shared", "semaphore"])
def test_one_holder_is_broken_while_others_come_and_go(served, browser, kind):
    name = f"busy-{kind['mode']}"

    def acquire(owner):
        return served.acquire(name, metadata=owner, **kind)

    def replace(grant):
        served.post("/v1/release", served.shop, lock_id=grant["lock_id"])
        return acquire("successor")

    stuck, healthy, passing = map(acquire, ("<b>stuck</b>", "healthy", "passing"))
    browser.sign_in(served.shop)
    browser.open(f"lock?name={name}")
    browser.press("Break lock")
    browser.one("dialog")
    type_keys(browser, "it hangs", Keys.ENTER)
    browser.one("dialog [name=tokens]:invalid:focus")
    browser.one("dialog label", "passing").click()
    passing = replace(passing)
    confirm(browser)
    browser.one("dialog [role=alert]", "the holder has gone, so nothing was broken")
    assert holders(served, name) == {grant["token"]: "" for grant in (stuck, healthy, passing)}

    browser.one("dialog label", "<b>stuck</b>").click()
    with delayed(browser, "lock.break"):
        passing = replace(passing)
    browser.one("#news.result", f"token {stuck['token']}, and the others keep it. A revoked hold ends when")
    others = {healthy["token"]: "", passing["token"]: ""}
    assert holders(served, name) == others | {stuck["token"]: "forced"}

    browser.one("main .note", "A revoked hold ends when")
    browser.press("Break lock")
    browser.one("dialog label", "<b>stuck</b>").click()
    field(browser, "now").click()
    field(browser, "reason").send_keys("gone")
    with losing_responses(browser, "lock.break"):
        confirm(browser)
        browser.one("dialog [role=alert]", "Outcome unknown")
    others[acquire("successor")["token"]] = ""
    confirm(browser)
    browser.until(lambda: not browser.texts("dialog"))
    assert holders(served, name) == others


def test_break_of_many_holders_says_when_the_lock_passes_on_and_can_be_hastened(served, browser):
    grants = open_break(served, browser, "crowded", 30)
    with delayed(browser, "lock.break"):
        late = served.acquire("crowded", mode="shared")["token"]
    browser.one("#news.result", "passes on when its holders stop, or else in")
    assert holders(served, "crowded") == {grant["token"]: "forced" for grant in grants} | {late: ""}
    served.admin("lock.break", tenant="shop", name="crowded", token=late)
    browser.one("main .note", "The lock passes on")
    browser.press("Break lock")
    browser.one("dialog label", "All 31 of these holders").click()
    field(browser, "now").click()
    field(browser, "reason").send_keys("gone", Keys.ENTER)
    browser.one("main .empty", "This lock is not held")
    assert holders(served, "crowded") == {}


def test_ended_session_is_marked_and_can_be_freed_without_waiting(served, browser):
    session = served.post("/v1/sessions", served.shop, ttl_ms=600_000, metadata="hung")
    served.post("/v1/acquire", served.shop, name="of-hung", session=session["session"])
    browser.sign_in(served.shop)
    browser.open(f"sessions?id={session['id']}")
    click(browser, f"End session {session['id']}")
    field(browser, "reason").send_keys("  ", Keys.ENTER)
    browser.one("dialog [name=reason]:invalid").send_keys("hung", Keys.ENTER)
    browser.one("#news.result", "Its locks pass on")
    browser.one("tbody th", "Ended")
    assert len(holders(served, "of-hung")) == 1
    click(browser, f"End session {session['id']}")
    field(browser, "now").click()
    field(browser, "reason").send_keys("gone", Keys.ENTER)
    browser.until(lambda: holders(served, "of-hung") == {})


def test_job_that_has_run_again_is_not_forgotten(served, browser):
    key = served.admin("tenant.create", id="revived")["api_key"]
    with holdfast.sync.connect(served.cluster.url, key) as client:
        client.once("report", every=1).acquire().done()
        browser.sign_in(key)
        browser.open("jobs")
        click(browser, "Forget job report")
        field(browser, "reason").send_keys("retired")
        # This window starts now, so it is later than that of the first run, and the job does not become overdue again.
        client.once("report", every=3600, offset=int(time.time()) % 3600).acquire().done()
        confirm(browser)
        browser.one("dialog [role=alert]", "The job has run")
        assert len(client.get("report").marks) == 1


def test_tab_does_not_act_as_the_key_of_another_tab(served, browser):
    other = served.admin("tenant.create", id="other-tab")["api_key"]
    browser.sign_in(served.cluster.operator_key)
    browser.open("keys?tenant=other-tab")
    browser.press("Create key")
    field(browser, "name").send_keys("misplaced")
    sign_in = """return fetch("/console/session", {
        method: "POST", headers: {"Content-Type": "application/json"}, body: JSON.stringify({api_key: arguments[0]}),
    }).then((response) => response.status)"""
    with delayed(browser, "key.create"):
        assert browser.execute_script(sign_in, other) == 200
    browser.one("dialog [role=alert]", "Another tab has signed in")
    confirm(browser)
    browser.one("dialog [role=alert]", "Not sent. Another tab has signed in")
    browser.one(".sign-in [role=alert]", "another tab has signed in")
    assert len(keys(served, "other-tab")) == 1


def test_dialog_names_its_tenant_and_closes_with_its_page(served, browser):
    browser.sign_in(served.cluster.operator_key)
    browser.open("keys?tenant=default")
    browser.open("keys?tenant=shop")
    browser.press("Create key")
    browser.one("dialog h2", "shop")
    browser.back()
    browser.until(lambda: not browser.texts("dialog"))


def test_offline_change_is_not_sent_and_a_slow_one_cannot_be_cancelled(served, browser):
    served.admin("tenant.create", id="unpaid")
    browser.sign_in(served.cluster.operator_key)
    browser.open("tenants")
    click(browser, "Suspend unpaid")
    browser.set_network_conditions(offline=True, latency=0, throughput=-1)
    try:
        field(browser, "reason").send_keys("no money", Keys.ENTER)
        assert browser.one("dialog [role=alert]").text == "Not sent. The router did not respond."
    finally:
        browser.delete_network_conditions()
    assert served.admin("tenant.show", tenant="unpaid")["state"] == "active"
    assert field(browser, "reason").get_property("value") == "no money"
    with delayed(browser, "tenant.suspend"):
        type_keys(browser, Keys.ESCAPE, Keys.ESCAPE, Keys.ESCAPE)
        assert not browser.one("dialog[open][aria-busy=true] button", "Cancel").is_enabled()
    browser.one("#news", "Tenant unpaid was suspended")
    assert served.admin("tenant.show", tenant="unpaid")["state"] == "suspended"
    served.admin("tenant.delete", tenant="unpaid")


def test_rotation_with_a_lost_response_is_unknown_and_its_repetition_shows_the_secret(served, browser, visitor):
    browser.sign_in(served.admin("tenant.create", id="lossy")["api_key"])
    old = served.admin("key.create", tenant="lossy", name="leaked")["api_key"]
    browser.open("keys")
    click(browser, "Rotate key leaked")
    browser.one("dialog option", "at once").click()
    with losing_responses(browser, "key.rotate"):
        confirm(browser)
        browser.one("dialog [role=alert]", "Outcome unknown")
    assert visitor.sign_in(old).status_code == 401
    confirm(browser)
    assert visitor.sign_in(browser.one("dialog input[readonly]").get_property("value")).status_code == 200
    assert [key["name"] for key in keys(served, "lossy")] == ["first", "leaked"]


def test_rotation_offers_only_possible_lifetimes_and_reports_the_real_ends(served, browser):
    served.admin("tenant.create", id="ending")
    own = served.admin("key.create", tenant="ending", name="own", role="admin", expires_in_ms=8 * 86_400_000)
    served.admin("key.create", tenant="ending", name="brief", expires_in_ms=1000)
    browser.sign_in(own["api_key"])
    browser.open("keys")
    click(browser, "Rotate key first")
    default, *others = browser.texts("dialog [name=lifetime] option")
    assert (default.startswith("with your own key"), others) == (True, ["after 1 day", "after 7 days"])
    browser.one("dialog option", "at once").click()
    confirm(browser)
    browser.one("#news", f"The new key expires at {default.partition(' at ')[2]}")
    browser.press("Close")
    assert keys(served, "ending")[0]["expires_ms"] == own["key"]["expires_ms"]

    browser.until(lambda: browser.hurry() or "expired" in browser.texts("main td"))
    click(browser, "Rotate key brief")
    browser.one("dialog option", "after 1 hour").click()
    confirm(browser)
    browser.one("#news", "The old key has ended")
    browser.press("Close")

    click(browser, "Rotate key own")
    browser.one("dialog option", "at once").click()
    with losing_responses(browser, "key.rotate"):
        confirm(browser)
        browser.one("dialog [role=alert]", "sign in with another admin key")
    browser.press("Cancel")
    browser.sign_in(served.cluster.operator_key)
    browser.open("keys?tenant=ending")
    browser.until(lambda: browser.hurry() or "own" in [row["Name"] for row in browser.rows("Revoked keys")])


def test_key_limited_to_tenants_can_use_every_page_that_it_is_offered(served, browser):
    made = served.admin("key.create", tenant="operator", name="sign-up", role="tenants")
    browser.sign_in(made["api_key"])
    browser.press("Create tenant")
    field(browser, "id").send_keys("signed-up", Keys.ENTER)
    browser.one("dialog input[readonly]")
    browser.press("Close")
    assert browser.texts("header nav a") == ["Tenants", "Usage", "API keys"]
    for page, selector, text in (
        ("usage", "main td, main th", "signed-up"), ("keys", "tbody th", "sign-up"),
        ("overview?tenant=signed-up", "main button", "Edit quotas"), ("usage?tenant=signed-up", "main h2", "Totals"),
        ("keys?tenant=signed-up", "main button", "Rotate"),
    ):  # fmt: skip
        browser.open(page)
        browser.one(selector, text)
        assert browser.texts("main .problem") == []
    assert browser.texts("nav.pages a") == ["Quotas", "Usage", "API keys"]
    served.admin("key.revoke", key=made["api_key"])


def test_form_survives_an_error_and_its_secret_stays_until_close(served, browser):
    served.admin("tenant.create", id="departments")
    lead = served.admin("key.create", tenant="departments", name="lead", role="admin", prefix="a/")
    browser.sign_in(lead["api_key"])
    browser.open("keys")
    assert browser.texts("main td button") == ["Rotate …", "Revoke …"]
    browser.press("Create key")
    field(browser, "name").send_keys("worker")
    field(browser, "prefix").send_keys(Keys.HOME, "b", Keys.ENTER)
    browser.one("dialog [role=alert]", "Refused")
    field(browser, "prefix").send_keys(Keys.HOME, Keys.DELETE, Keys.END, " ", Keys.ENTER)
    browser.one("dialog [name=prefix]:invalid").send_keys(Keys.BACKSPACE, Keys.ENTER, Keys.ENTER)
    browser.one("dialog input[readonly]")
    type_keys(browser, Keys.ENTER, Keys.ESCAPE, Keys.ESCAPE, Keys.ESCAPE)
    browser.open("quotas")
    secret = browser.one("dialog[open] input[readonly]").get_property("value")
    assert [(key["name"], key["prefix"], key["id"] in secret) for key in keys(served, "departments")[2:]] == [
        ("worker", "a/", True)
    ]
    browser.press("Close")
    assert secret not in browser.page_source


def test_quotas_survive_a_new_key_another_plan_and_a_concurrent_change(served, browser):
    served.admin("tenant.create", id="custom", quotas={"held": 77})
    browser.sign_in(served.cluster.operator_key)
    browser.open("quotas?tenant=custom")
    browser.press("Edit quotas")
    field(browser, "plan").send_keys(Keys.ARROW_UP)
    assert field(browser, "plan").get_property("value") == "free"
    field(browser, "sessions").send_keys(Keys.CONTROL, "a", Keys.NULL, "55")
    served.admin("tenant.set", tenant="custom", quotas={"waiters": 44})
    confirm(browser)
    browser.one("dialog [role=alert]", "Waiting acquires is now 44")
    served.admin("key.create", tenant="custom")
    confirm(browser)
    browser.one("#news.result", "The quotas were saved")
    free = served.admin("tenant.create", id="custom-free", plan="free")["tenant"]["quotas"]
    assert served.admin("tenant.show", tenant="custom")["quotas"] == free | {"held": 77, "waiters": 44, "sessions": 55}


def test_quotas_saved_again_after_a_lost_response_conflict_only_with_another_change(served, browser):
    served.admin("tenant.create", id="resaved", quotas={"held": 77})
    browser.sign_in(served.cluster.operator_key)
    browser.open("quotas?tenant=resaved")
    browser.press("Edit quotas")
    field(browser, "held").send_keys(Keys.CONTROL, "a", Keys.NULL, Keys.DELETE)
    for rate in (10, 20):
        field(browser, "rate").send_keys(Keys.CONTROL, "a", Keys.NULL, str(rate))
        with losing_responses(browser, "tenant.set"):
            confirm(browser)
            browser.until(lambda rate=rate: served.admin("tenant.show", tenant="resaved")["quotas"]["rate"] == rate)
            browser.one("dialog fieldset:enabled [role=alert]", "Outcome unknown")
    served.admin("tenant.set", tenant="resaved", quotas={"waiters": 44})
    confirm(browser)
    browser.one("dialog [role=alert]", "changed meanwhile: Waiting acquires is now 44. ")
    confirm(browser)
    browser.one("#news.result", "The quotas were saved")
    saved = served.admin("tenant.show", tenant="resaved")["quotas"]
    assert [saved[name] for name in ("rate", "burst", "held", "waiters")] == [20, 40, 100_000, 44]


def test_dialogs_warn_before_an_administrator_is_locked_out(served, browser):
    browser.sign_in(served.admin("tenant.create", id="alone")["api_key"])
    browser.open("keys")
    for verb, warning in (("Rotate", "You are signed in with this key"), ("Revoke", "last admin key")):
        click(browser, f"{verb} key first")
        browser.one("dialog .problem", warning)
        browser.press("Cancel")


def test_checkpoint_is_shown_as_text_and_deleted_only_if_it_is_unchanged(served, browser):
    def save(data):
        grant = served.acquire("importer")
        served.post("/v1/checkpoint", served.shop, lock_id=grant["lock_id"], sequence=1, data=data)
        served.post("/v1/release", served.shop, lock_id=grant["lock_id"])
        return str(grant["token"])

    token = save("<b>1700</b>\u202e")
    browser.sign_in(served.shop)
    browser.open("locks?prefix=importer")
    assert [row["Used as"] for row in browser.rows("Locks in use")] == ["checkpoint"]
    browser.open("lock?name=importer")
    shown = {"Data": "<b>1700</b><U+202E>", "Saved by token": token, "Restored from a backup": "no"}
    assert browser.rows("Checkpoint") == [shown]
    browser.press("Delete checkpoint")
    field(browser, "reason").send_keys("unused")
    save("1800")
    confirm(browser)
    browser.one("dialog .problem", "has changed")
    browser.press("Cancel")
    browser.one("main tbody th", "1800")
    browser.press("Delete checkpoint")
    field(browser, "reason").send_keys("unused", Keys.ENTER)
    browser.one("main td", "checkpoint: yes")
    assert served.admin("lock.show", tenant="shop", name="importer")["checkpoint"] is None
