"""Take the console's screenshots in docs/images from a local cluster under load.

Run it with ``python -m tests.router.console.screenshots``.
"""

from __future__ import annotations

import argparse
import asyncio
import base64
import math
import random
import time
from collections.abc import Callable
from contextlib import AsyncExitStack, suppress
from io import BytesIO
from pathlib import Path
from typing import Final

import httpx
from opentelemetry.sdk.trace import TracerProvider
from PIL import Image

import holdfast
import holdfast.admin
import holdfast.sync
from holdfast.cluster import LocalCluster, Shape
from holdfast.otel import Telemetry
from loadtests.harness.local_agent import local_agent

from .browser import DESKTOP, PHONE, Browser, browsing
from .conftest import another_router

DOCS: Final = Path(__file__).parents[3] / "docs" / "images"
DOCUMENTED: Final = ("overview", "trace")
HOT: Final = "stock/sku-4711"
CONTENDED: Final = ((HOT, 4, 1.2), ("invoices/next-number", 3, 0.1), ("reports/daily", 2, 4.0))
"""The contended locks, as (name, number of workers, hold time in seconds)."""
PROCESSES: Final = (holdfast.ProcessInfo("web-1", 812, "checkout"), holdfast.ProcessInfo("web-2", 907, "warehouse"))
LOOKS: Final = (("", DESKTOP, "light"), ("-dark", DESKTOP, "dark"), ("-phone", PHONE, "dark"))
HEIGHT_MAX: Final = 1700


async def work(
    client: holdfast.Client, name: str, worker: str, hold_s: float, pause_s: float, wait: float = 20
) -> None:
    """Acquire and release a lock in a loop, at a rate that rises and falls. ``{}`` in the name becomes a random
    number."""
    while True:
        with suppress(holdfast.HoldfastError):
            async with client.lock(name.format(random.randrange(10**5)), wait=wait, metadata=worker):
                await asyncio.sleep(hold_s * random.uniform(0.5, 1.5))
        await asyncio.sleep(pause_s * random.random() * (1.2 + math.sin(time.monotonic() / 20)))


async def run_troubled_jobs(client: holdfast.Client) -> None:
    """Run a job that then stops, one that fails, and one that loses its lock."""
    await (await client.once("jobs/heartbeat", every=5).acquire()).done()
    with suppress(ConnectionError):
        async with client.once("jobs/export", every=3600, retry=True):
            raise ConnectionError
    await client.once("jobs/reindex", every=86400, timezone="UTC").acquire()
    await client.force_release("jobs/reindex", now=True)


async def run(cluster: LocalCluster, seconds: float, everything: Path | None) -> None:
    async with AsyncExitStack() as stack:
        enter = stack.enter_async_context
        second, listening = stack.enter_context(another_router(cluster, "--trace-ratio", "0.05"))
        urls = cluster.url, f"holdfast://{listening['address']}"
        operator = await enter(holdfast.admin.connect(cluster.url, cluster.operator_key))
        shop = await operator.create_tenant("shop", display="Shop Ltd", rate=500, held=100, waiters=50, sessions=50)
        crawler = await operator.create_tenant("crawler", rate=5, burst=5)
        keys = [(await operator.create_key("shop", name=each.program)).api_key for each in PROCESSES]
        clients = [
            await enter(holdfast.connect(url, key, process=process))
            for url, key, process in zip(urls, keys, PROCESSES, strict=True)
        ]
        throttled = await enter(holdfast.connect(cluster.url, crawler.api_key))
        for number, client in enumerate(clients):
            session = await enter(client.session(metadata=f"scheduler-{number}"))
            await session.lock(f"partitions/{number}").acquire()
        await clients[0].offer(*(f"emails/{number}" for number in range(12)), "exports/2026-q3", "exports/2026-q4")
        await enter(clients[0].claim_any(prefix="emails/"))
        await enter(clients[0].once("jobs/rollup", every=3600))
        async with clients[0].once("jobs/billing", every=86400, timezone="UTC"):
            await enter(clients[0].election("scheduler").campaign("10.0.0.7:8080", handle_sigterm=False))
        await run_troubled_jobs(await enter(holdfast.connect(cluster.url, shop.api_key, process=PROCESSES[0])))
        await clients[0].lock("payroll/run", ttl=2, renew=False, metadata="payroll-7").acquire()
        workers = [work(clients[number % 2], "orders/{}", f"web-{number}", 0.3, 0.8) for number in range(40)]
        workers += [work(clients[1], "partitions/0", "impatient", 0, 1, wait=0.5)]
        workers += [work(throttled, "pages/{}", f"crawler-{number}", 0.1, 0.2) for number in range(8)]
        for name, count, hold_s in CONTENDED:
            workers += [work(clients[at % 2], name, f"worker-{at}", hold_s, hold_s) for at in range(count)]
        group = await enter(asyncio.TaskGroup())
        for worker in workers:
            stack.callback(group.create_task(worker).cancel)
        await asyncio.sleep(seconds)
        await asyncio.to_thread(visit, cluster, shop.api_key, keys[0], everything, second.kill)


def traced_acquire(agent_url: str, key: str) -> str:
    """Run a traced acquire and return its trace id. This uses ``holdfast.sync``, because an agent only forwards the
    requests of asyncio clients."""
    provider = TracerProvider()
    telemetry = Telemetry(tracer_provider=provider)
    with holdfast.sync.connect(agent_url, key, telemetry=telemetry, process=PROCESSES[0]) as client:
        with client.lock(HOT):
            pass  # The first acquire also registers the client.
        lock = client.lock(HOT)
        with provider.get_tracer("shop").start_as_current_span("checkout") as span:
            lock.acquire()
        lock.release()
    return f"{span.get_span_context().trace_id:032x}"


def visit(
    cluster: LocalCluster, admin_key: str, worker_key: str, everything: Path | None, kill_router: Callable[[], None]
) -> None:
    with browsing(cluster.http_url) as browser, local_agent(cluster) as (_, agent_url):

        def take(page: str, suffix: str = "") -> None:
            browser.open(page)
            name = page.partition("?")[0] + suffix
            for ending, size, theme in LOOKS:
                shot = name + ending
                if everything or shot in DOCUMENTED:
                    browser.look(size, theme)
                    save(browser, size[0], (everything or DOCS) / f"console-{shot}.webp")

        browser.sign_in(admin_key)
        trace_id = traced_acquire(agent_url, worker_key)
        broken = {"type": "lock.break", "name": HOT, "reason": "its host is gone", "now": True}
        headers = {"Authorization": f"Bearer {admin_key}"}
        httpx.post(f"{cluster.http_url}/v1/admin", json=broken, headers=headers).raise_for_status()
        browser.open(f"trace?id={trace_id}")
        browser.one("article")
        for page in (
            *("overview", f"lock?name={HOT}", "locks", "contention", "sessions", "traces", f"trace?id={trace_id}"),
            *("quotas", "usage", "keys", "audit", "jobs", "queues", "connections", "losses", "period", "deadlocks"),
        ):
            take(page)
        take("overview?range=1h", "-hour")
        browser.sign_in(cluster.operator_key)
        for page in ("tenants", "usage", "traces", "connections", "quotas?tenant=crawler"):
            take(page, "-operator")
        browser.press("Edit quotas")
        browser.one("dialog")
        take("quotas?tenant=crawler", "-dialog")
        browser.press("Cancel")
        browser.open("tenants")
        browser.press("Create tenant")
        browser.one("dialog")
        take("tenants", "-dialog")
        browser.press("Cancel")
        kill_router()
        for page in ("tenants", "overview?tenant=shop"):
            browser.open(page)
            browser.one(".partial")
            take(page, "-partial")
        cluster.kill(3)
        cluster.ready()
        browser.open("cluster")
        browser.one("[aria-label=Events] td", "Node 3 at")
        take("cluster")


def save(browser: Browser, width: int, file: Path) -> None:
    height = min(browser.execute_script("return document.body.offsetHeight"), HEIGHT_MAX)
    clip = {"x": 0, "y": 0, "width": width, "height": height, "scale": 1}
    shot = browser.execute_cdp_cmd("Page.captureScreenshot", {"clip": clip, "captureBeyondViewport": True})
    # Re-encoding makes the file a quarter of the size of the browser's output.
    Image.open(BytesIO(base64.b64decode(shot["data"]))).save(file, lossless=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "--seconds", type=float, default=300, help="Run the load for this many seconds before taking screenshots."
    )
    parser.add_argument(
        "--all", type=Path, metavar="DIR", help="Write all pages in both sizes and themes to DIR, not to the docs."
    )
    given = parser.parse_args()
    if given.all:
        given.all.mkdir(parents=True, exist_ok=True)
    with LocalCluster(shape=Shape(3, 3, 3), trace_ratio=0.05) as cluster:
        asyncio.run(run(cluster, given.seconds, given.all))


if __name__ == "__main__":
    main()
