"""The probes of jobs and queues."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import AsyncIterator, Iterator
from functools import partial
from typing import Any

import grpc

import holdfast
import holdfast.admin
from holdfast.v1 import recipes_pb2, recipes_pb2_grpc
from loadtests.harness.leaders import log_entries

from .stage import THIS_PROCESS, TIMEOUT_S, Row, Stage, expect

ZONE = "Europe/Berlin"
SCHEDULE = "0 6 * * mon-fri"
HOUR_S = 3600
ITEMS = 15
ITEM_PAUSE_S = 0.2


async def run_job(client: holdfast.Client, name: str, **options: Any) -> None:
    async with client.once(name, **options) as run:
        expect(bool(run), 1, "runs of a new job")


async def jobs(stage: Stage) -> AsyncIterator[Row]:
    """Jobs with a cron schedule over the SDK's protocol, HTTP and gRPC."""
    client, http = await stage.connect(), await stage.http()
    channel = await stage.stack.enter_async_context(grpc.aio.insecure_channel(stage.environment["HOLDFAST_GRPC"]))
    stub = recipes_pb2_grpc.RecipeServiceStub(channel)  # type: ignore[no-untyped-call]  # generated without types
    call: dict[str, Any] = {"metadata": [("authorization", f"Bearer {stage.cluster.api_key}")], "timeout": TIMEOUT_S}

    async def over_sdk(job: dict[str, Any]) -> None:
        await run_job(client, stage.new_name(), **(job or {"every": HOUR_S}))

    async def over_http(job: dict[str, Any]) -> None:
        run = await http.post("/v1/once", json={"name": stage.new_name(), **(job or {"every_ms": 1000 * HOUR_S})})
        await http.post("/v1/done", json={"receipt": run.json()["receipt"]})

    async def over_grpc(job: dict[str, Any]) -> None:
        request = recipes_pb2.OnceRequest(name=stage.new_name(), **(job or {"every": {"seconds": HOUR_S}}))
        await stub.Done(recipes_pb2.DoneRequest(receipt=(await stub.Once(request, **call)).receipt), **call)

    # A router that serves many tenants finds few schedules in its cache, and a new process finds none.
    unseen = (f"{minute} {hour} * * mon-fri" for hour in range(24) for minute in range(60))
    dense = itertools.repeat(f"* {','.join(map(str, range(60)))} * * * *")
    cases: list[tuple[str, str, Iterator[str]]] = [
        ("cron", "a schedule", itertools.repeat(SCHEDULE)),
        ("cron_dense", "a schedule of 86,400 times a day", dense),
        ("cron_unseen", "a new schedule each time", unseen),
    ]
    for interface, run, clients in (("SDK", over_sdk, THIS_PROCESS), ("HTTP", over_http, ()), ("gRPC", over_grpc, ())):
        for name, what, schedules in cases:
            works = (lambda: run({"schedule": next(schedules), "timezone": ZONE})), partial(run, {})  # noqa: B023
            costs = await stage.compare(*works, 20, clients)
            yield Row(f"{name}_{interface.lower()}", f"{interface}: a job with {what}", "with a period", *costs)


async def job_views(stage: Stage) -> AsyncIterator[Row]:
    """The lists of jobs in the console and the admin API, and a tenant's metrics."""
    many, few = stage.sizes(100)
    tenants, admins = [], []
    for count in (many, few):
        key = await stage.new_tenant(stage.new_name("jobs-"))
        client = await stage.connect(key)
        for _ in range(count // few):
            names = [stage.new_name() for _ in range(few)]
            await asyncio.gather(*(run_job(client, name, schedule=SCHEDULE, timezone=ZONE) for name in names))
        tenants.append(await stage.http(key))
        admins.append(await stage.stack.enter_async_context(holdfast.admin.connect(stage.cluster.url, key)))
    for name, what, path in (
        ("jobs_page", "the console's first page", "/console/recipes?kind=jobs"),
        ("jobs_troubled", "the console's jobs in trouble", "/console/recipes?kind=jobs&troubled=true"),
        ("jobs_metrics", "a tenant's metrics", "/metrics"),
    ):
        large, small = (partial(tenant.get, path) for tenant in tenants)
        yield Row(name, f"{what} with {many:,} jobs", f"with {few}", *await stage.compare(large, small, 2))

    async def all_pages(admin: holdfast.admin.Admin, count: int) -> None:
        pages = [await admin.jobs()]
        while pages[-1].cursor:
            pages.append(await admin.jobs(cursor=pages[-1].cursor))
        expect(sum(len(page.jobs) for page in pages), count, "listed jobs")

    costs = await stage.compare(admins[0].jobs, admins[1].jobs, 2, THIS_PROCESS)
    yield Row("jobs_list", f"the first page of Admin.jobs with {many:,} jobs", f"with {few}", *costs)
    costs = await stage.compare(partial(all_pages, admins[0], many), admins[1].jobs, 1, THIS_PROCESS)
    yield Row("jobs_all", f"all pages of Admin.jobs with {many:,} jobs", f"with {few}", *costs)


async def queue(stage: Stage) -> AsyncIterator[Row]:
    """A queue whose worker keeps up."""
    producer, consumer = await stage.connect(), await stage.connect()
    items = 1 if stage.quick else ITEMS

    async def per_item(prefix: str) -> tuple[float, float]:
        done = asyncio.Semaphore(0)

        async def work() -> None:
            while True:
                async with consumer.claim_any(prefix=prefix) as item:
                    await item.done()
                done.release()

        async def offer() -> None:
            await producer.offer(stage.new_name(prefix))
            await asyncio.wait_for(done.acquire(), TIMEOUT_S)
            await asyncio.sleep(stage.seconds(ITEM_PAUSE_S))  # The worker waits again.

        worker = asyncio.create_task(work())
        try:
            await offer()
            before = await asyncio.to_thread(log_entries, stage.cluster)
            cost = await stage.cpu_ms(offer, items)
            return cost, (await asyncio.to_thread(log_entries, stage.cluster) - before) / items
        finally:
            worker.cancel()
            await asyncio.wait([worker])

    plain, tagged = await per_item("orders/"), await per_item("{orders}/")
    yield Row("queue_cpu", "an item of orders/", "of {orders}/", plain[0], tagged[0])
    yield Row("queue_entries", "an item of orders/", "of {orders}/", plain[1], tagged[1], "log entries")
