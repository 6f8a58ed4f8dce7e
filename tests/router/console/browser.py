"""Browser automation for the console tests: Debian's Chromium, Selenium, and axe-core for accessibility checks."""

from __future__ import annotations

import os
import shutil
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final, TypeVar

import msgspec
from selenium.common.exceptions import TimeoutException, WebDriverException
from selenium.webdriver import Chrome, ChromeOptions, ChromeService
from selenium.webdriver.remote.webelement import WebElement
from selenium.webdriver.support.wait import WebDriverWait

from tests.support.optional import needs

AXE: Final = Path(sys.prefix) / "node_modules/axe-core/axe.min.js"
WAIT_S: Final = 30.0
POLL_S: Final = 0.1
_KEY: Final = "input[type=password]"
_SHOWN: Final = "return [location.href, document.visibilityState, document.body.innerText]"
# Wait inside the page for up to a second, because each poll from the test has to pass through three processes.
_FIND: Final = """
    const [selector, text] = arguments;
    const find = () => [...document.querySelectorAll(selector)].find((one) => one.textContent.includes(text));
    return find() ?? new Promise((resolve) => {
        const end = () => { changes.disconnect(); resolve(find()); };
        const changes = new MutationObserver(() => find() && end());
        changes.observe(document, { subtree: true, childList: true, characterData: true, attributes: true });
        setTimeout(end, 1000);
    })"""
_SIGN_OUT: Final = """
    history.replaceState(null, "", "/console");
    document.querySelector("dialog")?.remove();
    document.querySelector("header button")?.click();
    return document.querySelector("header button, .sign-in") !== null"""
DESKTOP: Final = (1280, 800)
PHONE: Final = (360, 740)

needs_browser = needs(
    "chromium", "chromedriver", lambda: "" if AXE.exists() else "axe-core is not installed: make browser"
)

T = TypeVar("T")


class Browser(Chrome):
    def __init__(self, origin: str, *more_options: str) -> None:
        options = ChromeOptions()
        options.binary_location = str(shutil.which("chromium"))
        for name in (
            *("headless=new", "disable-gpu", "disable-quic", "no-first-run", "disable-background-networking"),
            *("disable-component-update", "disable-sync", "disable-dev-shm-usage", "disable-lcd-text"),
            # Even when headless, Chromium would redraw its tabs and address bar at every step.
            *("kiosk", "disable-features=WebUIOmniboxPopup,WebUIOmniboxAimPopup,PreloadTopChromeWebUI,InitialWebUI"),
            *more_options,
        ):
            options.add_argument(f"--{name}")
        if os.geteuid() == 0:
            options.add_argument("--no-sandbox")  # Chromium does not start as root without this.
        options.set_capability("goog:loggingPrefs", {"browser": "ALL"})
        super().__init__(options, ChromeService(str(shutil.which("chromedriver"))))
        self.origin = origin
        self._messages: list[str] = []

    def get(self, url: str) -> None:
        super().get(url)
        if self._was_interrupted():
            self.refresh()

    def refresh(self) -> None:
        """Reload the page, and repeat that while a change of the machine's addresses interrupts the load.

        Chromium cancels its pending requests at such a change, and tests in other processes create network interfaces.
        """
        self.until(lambda: Chrome.refresh(self) or not self._was_interrupted())

    def _was_interrupted(self) -> bool:
        return any("ERR_NETWORK_CHANGED" in message for message in self._read_log())

    def _read_log(self) -> list[str]:
        """Return the browser's new log messages, and keep them for :meth:`errors`."""
        new = [entry["message"] for entry in self.get_log("browser")]
        self._messages += new
        return new

    def look(self, size: tuple[int, int] = DESKTOP, theme: str = "light") -> None:
        """Emulate a screen size and a system colour scheme."""
        width, height = size
        screen = {"width": width, "height": height, "deviceScaleFactor": 1, "mobile": size == PHONE}
        self.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", screen)
        features = [
            {"name": "prefers-color-scheme", "value": theme},
            {"name": "prefers-reduced-motion", "value": "reduce"},
        ]
        self.execute_cdp_cmd("Emulation.setEmulatedMedia", {"features": features})

    def sign_in(self, key: str) -> None:
        """Sign in, without reloading the page if possible. A reload, which also recompiles axe-core, is slower than
        most tests."""
        if not self.current_url.startswith(f"{self.origin}/") or not self.execute_script(_SIGN_OUT):
            self.execute_cdp_cmd("Network.clearBrowserCookies", {})
            self.get(f"{self.origin}/console")
        form = self.one(_KEY)
        self.execute_script("arguments[0].value = arguments[1]; arguments[0].form.requestSubmit()", form, key)
        self.one("nav")

    def open(self, page: str) -> None:
        """Navigate to a page and wait until it is displayed. ``page`` is the part of the URL after ``#/``."""
        self.execute_script("location.hash = arguments[0]", f"#/{page}")
        self.one(f'[data-page="#/{page}"] [data-key^="page-"]')

    def until(self, condition: Callable[[], T]) -> T:
        """Wait until ``condition`` returns a true value, and return that value.

        Errors from replaced elements are ignored. On a timeout, the failure message shows the current page.
        """
        waiting = WebDriverWait(self, WAIT_S, POLL_S, ignored_exceptions=[WebDriverException])
        try:
            return waiting.until(lambda _: condition())
        except TimeoutException:
            shown = self.execute_script(_SHOWN)
            raise AssertionError(f"the condition was not met within {WAIT_S:g} s: {shown}, {self.errors()}") from None

    def one(self, selector: str, text: str = "") -> WebElement:
        """Wait for the first element that matches ``selector`` and contains ``text``, and return it."""
        element: WebElement = self.until(lambda: self.execute_script(_FIND, selector, text))
        return element

    def press(self, text: str, within: str = "") -> None:
        """Click a button or link, and retry if the page is being redrawn."""
        self.until(lambda: self.one(f"{within} button, {within} a" if within else "button, a", text).click() or True)

    def texts(self, selector: str) -> list[str]:
        read = "return [...document.querySelectorAll(arguments[0])].map((one) => one.textContent)"
        found: list[str] = self.execute_script(read, selector)
        return found

    def rows(self, table: str) -> list[dict[str, str]]:
        """Return the rows of the table with this label, as dictionaries keyed by column title."""
        read = """
            const [head, ...rows] = document.querySelector(`table[aria-label="${arguments[0]}"]`)?.rows ?? [];
            const named = (cell, at) => [head.cells[at].textContent, cell.textContent];
            return rows.map((row) => Object.fromEntries([...row.cells].map(named)))"""
        found: list[dict[str, str]] = self.execute_script(read, table)
        return found

    def some_rows(self, table: str) -> list[dict[str, str]]:
        """Wait until a table has rows, and return them."""
        return self.until(lambda: self.rows(table))

    def facts(self) -> dict[str, str]:
        return dict(zip(self.texts("main dt"), self.texts("main dd"), strict=True))

    def hurry(self) -> None:
        """Make the page refresh its data now instead of waiting for its timer."""
        self.execute_script("document.dispatchEvent(new Event('visibilitychange'))")

    @contextmanager
    def answering(self, path: str, body: object) -> Iterator[None]:
        """Inside the block, make the page receive ``body`` instead of the router's response for ``path``."""
        replace = """
            const [path, body] = arguments;
            window.realFetch = fetch;
            window.fetch = async (url, how) => (url.startsWith(path) ? new Response(body) : realFetch(url, how))"""
        self.execute_script(replace, path, msgspec.json.encode(body).decode())
        try:
            yield
        finally:
            self.execute_script("window.fetch = realFetch")

    def violations(self) -> list[str]:
        """Return the accessibility violations that axe-core finds on the current page."""
        if not self.execute_script("return 'axe' in window"):
            self.execute_script(AXE.read_text())
        run = "const done = arguments[0]; axe.run({resultTypes: ['violations']}).then((all) => done(all.violations))"
        found: list[dict[str, Any]] = self.execute_async_script(run)
        return [f"{one['help']}: {[node['html'] for node in one['nodes'][:3]]}" for one in found]

    def errors(self) -> list[str]:
        """Return the script and Content Security Policy errors since the last call. Failed requests are ignored."""
        self._read_log()
        messages, self._messages = self._messages, []
        return [message for message in messages if "Failed to load resource" not in message]


@contextmanager
def browsing(origin: str, *more_options: str) -> Iterator[Browser]:
    browser = Browser(origin, *more_options)
    try:
        browser.set_script_timeout(WAIT_S)
        yield browser
    finally:
        browser.quit()
