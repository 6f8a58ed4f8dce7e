"""A tenant's metrics and usage cover all routers and interfaces, count every failure, and show no other tenant."""

import asyncio
import contextlib
import re
from uuid import uuid4

import httpx
import pytest

import holdfast
import holdfast.admin
import holdfast.sync
from holdfast.errors import Forbidden, LockTimeout, Unavailable
from holdfast_common.protocol.recipes import JobPage, QueuePage
from holdfast_router import tenant_metrics
from tests.router.routers import OTHER, PREFIXED, Node
from tests.support.polling import until
from tests.system.integration.running import HOLDFAST, environment_in

pytestmark = pytest.mark.suite("test-integration")


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    node = Node(tmp_path_factory.mktemp("tenant-metrics") / "cluster")
    yield node
    node.process.stop()


class Shop:
    """A new tenant behind two routers."""

    def __init__(self, routers, operator, made, http):
        self.routers, self.operator, self.http = routers, operator, http
        self.id, self.key = made.tenant.id, made.api_key

    def connect(self, at=0, key=""):
        return holdfast.connect(f"holdfast://{self.routers[at].address}", key or self.key, timeout=20)

    async def request(self, path, at=0, key="", **body):
        url, headers = f"http://{self.routers[at].http.address}/{path}", {"Authorization": f"Bearer {key or self.key}"}
        return await self.http.request("POST" if body else "GET", url, headers=headers, json=body or None)

    async def scrape(self, at=0):
        """Return the value of each series, by its name and labels without the prefix and the tenant."""
        text = (await self.request("metrics", at)).raise_for_status().text
        lines = [line.rsplit(" ", 1) for line in text.splitlines() if not line.startswith("#")]
        assert all(f'tenant="{self.id}"' in series for series, _ in lines)
        return {re.sub(r'^holdfast_|,?tenant="\w+"|"', "", name).replace("{}", ""): float(at) for name, at in lines}

    async def usage(self):
        return await anext(self.operator.usage(self.id))


@pytest.fixture
async def shop(node):
    async with contextlib.AsyncExitStack() as stack:
        routers = [await node.router() for _ in range(2)]
        for router in routers:
            stack.push_async_callback(router.close)
            await router.listen("127.0.0.1", 0, None)
            await router.listen_http("127.0.0.1", 0, None)
        await until(lambda: all(each.peers.others() for each in routers))
        url = f"holdfast://{routers[0].address}"
        operator = await stack.enter_async_context(holdfast.admin.connect(url, node.operator_key))
        made = await operator.create_tenant(uuid4().hex, plan="unlimited")
        await until(lambda: made.tenant.number in routers[1].directory.tenants)
        yield Shop(routers, operator, made, await stack.enter_async_context(httpx.AsyncClient(timeout=30)))


def total(page, name):
    return sum(value for series, value in page.items() if series.startswith(name))


async def test_each_router_returns_the_same_counters_for_the_whole_cluster_and_no_other_tenant(shop):
    async with shop.connect(0, OTHER) as other, other.lock("a"):
        for at in (0, 1, 1):
            await shop.request("v1/acquire", at, name=uuid4().hex)
        first, second = await shop.scrape(0), await shop.scrape(1)
    assert first.keys() == second.keys()
    for page in (first, second):
        assert page["admission_operations_total{outcome=admitted}"] == page["tenant_grants_total"] == 3
        assert page["tenant_used{quota=held}"] == 3
        assert total(page, "tenant_request_seconds_count") >= 3
        assert total(page, "tenant_metrics_partial") == 0


async def test_request_series_of_new_routers_start_at_zero_for_prometheus(shop):
    async def requests(router):
        headers = {"Authorization": f"Bearer {shop.key}", "X-Prometheus-Scrape-Timeout-Seconds": "10"}
        page = (await shop.http.get(f"http://{router.http.address}/metrics", headers=headers)).text
        return sum(map(float, re.findall(r"request_seconds_count{.+} (.+)", page)))

    await shop.request("v1/acquire", 1, name="a")
    assert [await requests(router) for router in shop.routers] == [0, 0]
    shop.routers[1]._tenant_metrics._started_s -= 31
    assert all([await requests(router) >= 1 for router in shop.routers])


async def test_waits_that_time_out_or_are_cancelled_are_counted_as_waits(shop):
    async with shop.connect() as holder, shop.connect(1) as client, holder.lock("a"):
        with pytest.raises(LockTimeout):
            await client.lock("a", wait=0.1).acquire()
        await shop.request("v1/acquire", 1, name="a", wait_ms=100)
        waiting = asyncio.ensure_future(client.lock("a", wait=60).acquire())
        async with asyncio.timeout(20):
            while not (await shop.usage()).quotas["waiters"].used:
                pass
            waiting.cancel()
            while not (usage := await shop.usage()).failed["cancelled"]:
                pass
        page = await shop.scrape()
    assert (usage.timeouts, usage.wait.count) == (page["tenant_timeouts_total"], page["tenant_wait_seconds_count"])
    assert (usage.timeouts, usage.wait.count, page["tenant_acquires_failed_total{reason=cancelled}"]) == (2, 4, 1)
    assert usage.wait.p99_ms >= 100
    assert page["tenant_wait_seconds_sum"] >= 0.2


@pytest.mark.long
async def test_every_operation_of_a_throttled_batch_is_counted(shop):
    await shop.operator.set_tenant(shop.id, rate=1, burst=1)
    await until(lambda: any(each.rate == 1 for each in shop.routers[1].directory.quotas.values()))
    operations = [{"op": "get", "name": "a"}] * 50
    throttled = sum([(await shop.request("v1/batch", 1, operations=operations)).status_code == 429 for _ in range(3)])
    assert (await shop.scrape())["tenant_refusals_total{reason=rate}"] == 50 * throttled > 0


@pytest.mark.long
async def test_outage_suspension_and_full_interface_are_counted(shop, monkeypatch):
    router = shop.routers[1]
    with monkeypatch.context() as patched:
        patched.setattr(router.operations._bulkheads, "admit_and_run", lambda *_: raises(Unavailable("no leader")))
        assert (await shop.request("v1/get", 1, name="a")).status_code == 503
    with monkeypatch.context() as patched:
        patched.setattr(router.http._application._call_limit._general, "enter", lambda *_: False)
        assert (await shop.request("v1/get", 1, name="a")).json()["code"] == "overloaded"
    await shop.operator.suspend_tenant(shop.id)
    assert (await shop.request("v1/get", name="a")).status_code == 403
    counted = {cause: count for cause, count in (await shop.usage()).refusals.items() if count}
    assert counted == {"unavailable": 1, "overloaded": 1, "forbidden": 1}


async def raises(error):
    raise error


@pytest.mark.long
async def test_sums_are_omitted_and_marked_partial_while_a_group_does_not_respond(shop, monkeypatch):
    internal = shop.routers[0]._auditor._internal
    ask_each = internal.request_each

    def without_group_1(group, *more, **named):
        return raises(Unavailable("no leader")) if group == 1 else ask_each(group, *more, **named)

    monkeypatch.setattr(internal, "request_each", without_group_1)
    page = await shop.scrape()
    assert page["tenant_metrics_partial{missing=groups}"] == total(page, "tenant_metrics_partial") == 1
    assert "tenant_grants_total" not in page
    assert "tenant_used{quota=held}" not in page
    assert "admission_operations_total{outcome=admitted}" in page


def endless_pages(answers, kind):
    return JobPage([], [], cursor="more") if kind is JobPage else QueuePage([], 0, 0)


@pytest.mark.long
async def test_only_jobs_are_marked_partial_if_there_are_too_many_to_count(shop, monkeypatch):
    monkeypatch.setattr("holdfast_router.admin.recipes.detail_of", endless_pages)
    page = await shop.scrape()
    assert page["tenant_metrics_partial{missing=jobs}"] == total(page, "tenant_metrics_partial") == 1
    assert "tenant_jobs_running" not in page


@pytest.mark.long
async def test_counters_do_not_fall_when_a_router_misses_a_scrape(shop, monkeypatch):
    await shop.request("v1/acquire", 1, name="a")
    before = await shop.scrape()
    monkeypatch.setattr(shop.routers[1].peers, "_handlers", {})
    after = await shop.scrape()
    assert after["tenant_metrics_partial{missing=routers}"] == 1
    assert [name for name in after if "_total" in name or "_count" in name if after[name] < before[name]] == []
    assert all(shop.routers[1].peers.own_record.identity in name for name in before.keys() - after.keys())


@pytest.mark.long
async def test_scrapes_need_a_key_for_all_names_and_are_limited(shop, monkeypatch):
    assert "without a name prefix" in (await shop.request("metrics", key=PREFIXED)).json()["detail"]
    with monkeypatch.context() as patched:
        patched.setattr(tenant_metrics, "SCRAPES_PER_TENANT_MAX", 0)
        assert (await shop.request("metrics")).json()["code"] == "overloaded"
    await shop.operator.set_tenant(shop.id, rate=1, burst=1)
    async with asyncio.timeout(30):
        while (await shop.request("metrics")).status_code != 429:
            pass


@pytest.mark.long
async def test_read_key_sees_the_operations_of_no_other_key(shop):
    made = await shop.operator.create_key(shop.id, role="read")
    await shop.request("v1/acquire", name="a")
    text = (await shop.request("metrics", key=made.api_key)).text
    assert set(re.findall(r'key="(\w+)"', text)) == {made.key.id}


@pytest.mark.long
@pytest.mark.parametrize("through_agent", [False, True])
async def test_operations_that_a_client_or_agent_forbids_itself_are_counted(shop, through_agent, tmp_path):
    made = await shop.operator.create_key(shop.id, prefix="jobs/")
    url, socket = f"holdfast://{shop.routers[0].address}", tmp_path / "agent.sock"
    async with contextlib.AsyncExitStack() as stack, asyncio.timeout(60):
        if through_agent:
            agent = await asyncio.create_subprocess_exec(
                HOLDFAST, "agent", "--listen", str(socket), env={**environment_in(tmp_path), "HOLDFAST_URL": url}
            )
            stack.push_async_callback(agent.wait)
            stack.callback(agent.terminate)
            await until(socket.exists, 60)
            url = f"holdfast+unix://{socket}"
        client = await stack.enter_async_context(holdfast.connect(url, made.api_key, timeout=20))
        for _ in range(3):
            with pytest.raises(Forbidden):
                await client.lock("other").acquire()
        async with client.lock("jobs/a"):
            with pytest.raises(LockTimeout):
                await asyncio.ensure_future(client.lock("jobs/a", wait=0.1).acquire())
        while (usage := await shop.usage()).refusals["forbidden"] < 3:
            await asyncio.sleep(0.1)
    assert (usage.refusals["forbidden"], usage.timeouts) == (3, 1)


@pytest.mark.long
@pytest.mark.parametrize("closes", [False, True])
async def test_forbidden_operations_of_a_blocking_client_are_counted_when_it_closes_or_idles(shop, closes):
    made = await shop.operator.create_key(shop.id, prefix="jobs/")
    url = f"holdfast://{shop.routers[0].address}"
    client = await asyncio.to_thread(holdfast.sync.connect, url, made.api_key, timeout=20)
    try:
        for _ in range(5):
            with pytest.raises(Forbidden):
                await asyncio.to_thread(client.lock("other").acquire)
        if closes:
            await asyncio.to_thread(client.close)
        async with asyncio.timeout(30):
            while (await shop.usage()).refusals["forbidden"] != 5:
                await asyncio.sleep(0.1)
    finally:
        await asyncio.to_thread(client.close)
