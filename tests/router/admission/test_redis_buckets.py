"""Tests shared rate limits against a real Redis, including a Redis that is slow, down, restarted or rejects calls."""

from __future__ import annotations

import asyncio
import logging
import socket
import ssl
import threading
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from pathlib import Path
from random import Random

import pytest
import trustme
from redis import Redis, RedisError
from redis.asyncio import ConnectionPool

from holdfast_common.protocol.tenants import Quotas
from holdfast_router.admission import RedisUrlUnusable, redis_buckets
from holdfast_router.admission.decision import LATER, Denied
from holdfast_router.admission.limiter import BOOKED_S_MAX, LocalLimiter
from holdfast_router.admission.rate_tokens import Row
from holdfast_router.admission.redis_buckets import RESPONSE_S_MAX, RedisBuckets
from holdfast_router.admission.redis_script import RedisScript
from tests.router.admission.bucket_model import Server
from tests.router.admission.clock import Clock
from tests.router.admission.quotas import quotas
from tests.support.polling import until
from tests.support.redis_server import RedisServer, needs_redis

pytestmark = [needs_redis, pytest.mark.usefixtures("steady_clock")]
LIMIT = quotas(1000, 2000)
SLOW = quotas(100, 2000)
"""A limit whose overdrafts last for seconds. Redis refills its buckets by the real clock."""
ROUTERS = 3
LATE_S = 0.15
"""The tolerance beyond :data:`RESPONSE_S_MAX` that allows for a busy test machine."""


@pytest.fixture
def server(tmp_path: Path) -> Iterator[RedisServer]:
    server = RedisServer(tmp_path)
    yield server
    server.kill()


@pytest.fixture(autouse=True)
def hasty(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(redis_buckets, "PROBE_EVERY_S", 0.1)


@pytest.fixture
def patient(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep routers from falling back to their local share when a busy machine delays Redis."""
    monkeypatch.setattr(redis_buckets, "RESPONSE_S_MAX", 10.0)


async def until_shared(buckets: RedisBuckets, shared: bool = True) -> None:
    async with asyncio.timeout(10):
        while buckets.shared != shared:
            await asyncio.sleep(0.01)


def buckets_of(server: RedisServer, url: str = "") -> RedisBuckets:
    return RedisBuckets(url or server.url, "cluster", LocalLimiter(time.monotonic, ROUTERS), time.monotonic)


@asynccontextmanager
async def routers_of(server: RedisServer, count: int = 1) -> AsyncIterator[list[RedisBuckets]]:
    routers = [buckets_of(server) for _ in range(count)]
    for router in routers:
        router.start()
    try:
        for router in routers:
            await until_shared(router)
        yield routers
    finally:
        for router in routers:
            await router.close()


async def ask(router: RedisBuckets, operations: int, tenant: int = 1, given: Quotas = LIMIT) -> Denied | None:
    decision = router.ask(tenant, given, operations)
    if decision is not LATER:
        return decision
    waiter: asyncio.Future[Denied | None] = asyncio.get_running_loop().create_future()
    router.wait(tenant, operations, waiter.set_result)
    return await waiter


async def refused(router: RedisBuckets, later_ms: int) -> Denied:
    """Send requests until one is rejected with a Retry-After of at least ``later_ms``, and return that rejection."""
    async with asyncio.timeout(10):
        while (denied := await ask(router, 1, given=SLOW)) is None or denied.retry_after_ms < later_ms:
            await asyncio.sleep(0.01)
    return denied


@pytest.mark.usefixtures("patient")
async def test_routers_share_one_bucket_per_tenant(server: RedisServer) -> None:
    async with routers_of(server, 2) as (one, two):
        assert await ask(one, SLOW.burst + 500, given=SLOW) is None
        denied = await refused(two, later_ms=2500)
        assert (denied.quota, denied.limit) == ("rate", SLOW.rate)
        assert denied.retry_after_ms <= 5010
        assert await ask(two, 1, tenant=2, given=SLOW) is None
        await asyncio.sleep(denied.retry_after_s)
        assert await ask(two, 1, given=SLOW) is None


@pytest.mark.usefixtures("patient")
async def test_redis_is_bypassed_while_a_partner_lacks_it_and_grants_no_second_burst(server: RedisServer) -> None:
    slow = quotas(1, 3000)
    async with routers_of(server) as (router,):
        assert await ask(router, 1, given=slow) is None
        router._local.bypass_redis(True)
        assert router.ask(1, slow, 2000) is None
        router._local.bypass_redis(False)
        with Redis.from_url(server.url) as client:
            await until(lambda: float(client.hget("holdfast:{cluster}:rate:1", "tokens") or "inf") < 100)


async def test_distant_redis_delays_no_batch(server: RedisServer, monkeypatch: pytest.MonkeyPatch) -> None:
    router = buckets_of(server)
    run = router._script.run

    async def run_far_away(keys: list[str], arguments: list[float]) -> object:
        await asyncio.sleep(0.7 * RESPONSE_S_MAX)
        return await run(keys, arguments)

    monkeypatch.setattr(router._script, "run", run_far_away)
    router.start()
    try:
        await until(lambda: router.shared or router.fallbacks)
        assert router.ask(1, LIMIT, 1) is None
    finally:
        await router.close()


@pytest.mark.usefixtures("patient")
async def test_status_reports_the_whole_quota_with_redis_and_the_local_share_without_it(server: RedisServer) -> None:
    async with routers_of(server) as (router,):
        whole = router.rate_limit_status(1, LIMIT)
        assert (whole.limit, whole.burst) == (LIMIT.rate, LIMIT.burst)
        assert LIMIT.burst - ROUTERS < whole.remaining <= LIMIT.burst
    share = router.rate_limit_status(1, LIMIT)
    assert (share.limit, share.burst) == (LIMIT.rate / ROUTERS, LIMIT.burst // ROUTERS)
    assert share.remaining == share.burst


@pytest.mark.usefixtures("patient")
async def test_priority_usage_reaches_other_routers_promptly(server: RedisServer) -> None:
    async with routers_of(server, 2) as (one, two):
        assert await ask(two, 1, given=SLOW) is None
        one.charge(1, SLOW, 10 * SLOW.burst)
        denied = await refused(two, later_ms=15_000)
        assert denied.retry_after_ms <= 1000 * SLOW.burst / SLOW.rate + 500


@pytest.mark.usefixtures("patient")
async def test_many_tenants_need_few_redis_calls(server: RedisServer) -> None:
    async with routers_of(server) as (router,):
        before = router.calls
        found = await asyncio.gather(*(ask(router, 1, tenant=tenant) for tenant in range(1, 1201)))
        assert found == [None] * 1200
        assert router.calls - before <= 5


async def test_lua_script_matches_python_model(server: RedisServer) -> None:
    """The tolerance for each row is the uncertainty about when Redis read its clock in this call and the last one."""
    rng = Random(5)
    buckets = buckets_of(server)
    clock = Clock(time.time())
    model = Server(clock)
    took = [0.0, 0.0, 0.0]
    for step in range(60):
        clock.now = time.time()
        row = Row(
            tenant=step % 3,
            rate=float(10 + step % 3),
            burst=100.0,
            start=rng.choice([100.0, 40.0]),
            ceiling=rng.choice([-1.0, -1.0, -1.0, 0.0, 5.0]),
            spent=rng.choice([0, 0, 3, -2]),
            exempt=rng.choice([0, 0, 7, 250]),
            refused=rng.choice([0, 0, 4]),
            want=rng.choice([0, 1, 20]),
        )
        (real,), (expected,) = await buckets._call([row]), model.call([row])
        before, took[step % 3] = took[step % 3], time.time() - clock.now
        doubt_s = before + took[step % 3] + 0.002
        assert abs(real.tokens - expected.tokens) <= 1 + row.rate * doubt_s
        assert real.tokens + real.tokens_left == pytest.approx(
            expected.tokens + expected.tokens_left, abs=row.rate * doubt_s
        )
        assert real.booked_s == pytest.approx(expected.booked_s, abs=0.1 + 2 * doubt_s)
        assert real.booked_s <= BOOKED_S_MAX + (1 + 2 * row.burst) / row.rate
        model.buckets[row.tenant].set(real.tokens_left, clock.now)
        await asyncio.sleep(0.005)
    await buckets.close()


@pytest.mark.usefixtures("patient")
async def test_bucket_keys_expire_and_are_separate_per_cluster(server: RedisServer) -> None:
    other = RedisBuckets(server.url, "other", LocalLimiter(time.monotonic), time.monotonic)
    other.start()
    async with routers_of(server) as (router,):
        await until_shared(other)
        assert await ask(router, 2 * LIMIT.burst) is None
        assert await ask(router, 1) is not None
        assert await ask(other, 1) is None
        with Redis.from_url(server.url) as client:
            lives = [client.pttl(key) for key in client.keys("holdfast:*")]
        assert len(lives) == 4
        assert all(isinstance(life, int) and 0 < life <= 60_000 for life in lives)
    await other.close()


async def test_frozen_redis_delays_only_one_batch_briefly(
    server: RedisServer, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "holdfast.router")
    async with routers_of(server) as (router,):
        assert await ask(router, 200) is None
        server.freeze()
        began = time.monotonic()
        assert await ask(router, 10) is None
        assert time.monotonic() - began < RESPONSE_S_MAX + LATE_S
        assert not router.shared
        decisions = [router.ask(1, LIMIT, 1) for _ in range(1000)]
        assert LATER not in decisions, "decided at once, without Redis"
        assert decisions.count(None) < 1000, "the router admits only a third of the rate and of the remaining tokens"
        await asyncio.sleep(0.5)
        lines = [record.levelname for record in caplog.records]
        assert lines == ["INFO", "WARNING"], "one line at the start and one for the whole outage"
        assert router.status()["redis_fallbacks"] == 1
        server.thaw()
        await until_shared(router)


@pytest.mark.usefixtures("patient")
async def test_redis_restart_keeps_rate_enforced_and_grants_no_second_burst(server: RedisServer) -> None:
    async with routers_of(server) as (router,):
        assert await ask(router, LIMIT.burst + 100) is None
        while await ask(router, 1) is None:  # Redis has refilled the bucket during a stall.
            await ask(router, 100)
        server.kill()
        async with asyncio.timeout(10):
            while router.shared:
                await ask(router, 1)
                await asyncio.sleep(0.01)
        share = LIMIT.rate / ROUTERS
        began = time.monotonic()
        admitted = 0
        while (elapsed := time.monotonic() - began) < 1:
            admitted += 20 if await ask(router, 20) is None else 0
            await asyncio.sleep(0.001)
        assert elapsed * share - 20 <= admitted <= elapsed * share + 130, (
            "the router admits its share plus the tokens granted earlier"
        )
        server.start()
        while not router.status()["shared"]:
            await ask(router, 20)
            await asyncio.sleep(0.001)
        began = time.monotonic()
        burst = 0
        while await ask(router, 10) is None:
            burst += 10
        assert burst < 200 + LIMIT.rate * (time.monotonic() - began)


@pytest.mark.usefixtures("patient")
async def test_unnoticed_redis_restart_does_not_reset_bucket(server: RedisServer) -> None:
    async with routers_of(server) as (router,):
        assert await ask(router, 5 * LIMIT.burst) is None
        with Redis.from_url(server.url) as client:
            client.script_flush()
            client.flushall()
        denied = await ask(router, 1)
        assert denied is not None, "the bucket is recreated from the router's estimate"
        assert router.shared


class Mute:
    """A server that accepts connections, with or without TLS, and then neither responds nor closes them."""

    def __init__(self, tls: bool) -> None:
        self.context: ssl.SSLContext | None = None
        if tls:
            self.context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            trustme.CA().issue_cert("127.0.0.1").configure_cert(self.context)
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.accepted: list[socket.socket] = []
        self._thread = threading.Thread(target=self._accept, daemon=True)
        self._thread.start()

    @property
    def url(self) -> str:
        host, port = self._listener.getsockname()
        return f"rediss://{host}:{port}?ssl_cert_reqs=none" if self.context else f"redis://{host}:{port}"

    def _accept(self) -> None:
        while True:
            try:
                accepted, _ = self._listener.accept()
                self.accepted.append(accepted)
                if self.context is not None:
                    self.accepted[-1] = self.context.wrap_socket(accepted, server_side=True)
            except OSError:
                if self._listener.fileno() < 0:
                    return

    def close(self) -> None:
        self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()
        self._thread.join(5)
        for each in self.accepted:
            each.close()


@pytest.mark.parametrize("tls", [False, True])
async def test_unresponsive_redis_is_retried_without_delaying_requests(
    server: RedisServer, monkeypatch: pytest.MonkeyPatch, tls: bool
) -> None:
    monkeypatch.setattr(redis_buckets, "CONNECT_S_MAX", 0.2)
    mute = Mute(tls)
    router = buckets_of(server, mute.url)
    router.start()
    try:
        async with asyncio.timeout(10):
            while len(mute.accepted) < 3:
                assert await ask(router, 1) is None
                await asyncio.sleep(0.01)
        assert not router.shared
    finally:
        async with asyncio.timeout(10):
            await router.close()
        mute.close()


async def test_hanging_disconnect_does_not_block_reconnection(
    server: RedisServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A TLS connection hangs in this way when its peer stops responding."""
    async with routers_of(server) as (router,):
        closing = 0

        async def closes_never(pool: ConnectionPool) -> None:
            nonlocal closing
            closing += 1
            await asyncio.Event().wait()

        with monkeypatch.context() as patch:
            patch.setattr(ConnectionPool, "disconnect", closes_never)
            server.freeze()
            assert await ask(router, 1) is None
            server.thaw()
            await until_shared(router)
            assert closing == 1
            async with asyncio.timeout(10):
                await router.close()
        assert closing > 1


async def test_second_cause_of_a_redis_failure_is_logged_once_the_first_is_fixed(
    server: RedisServer, caplog: pytest.LogCaptureFixture
) -> None:
    router = buckets_of(server)
    router.start()
    await until_shared(router)
    server.kill()
    server.password = "s3cret"
    async with asyncio.timeout(10):
        while router.shared:
            await ask(router, 1)
            await asyncio.sleep(0.01)
        server.start()
        while len(caplog.records) < 2:
            await asyncio.sleep(0.01)
    assert [record.message.partition(":")[0] for record in caplog.records] == ["Redis does not answer", "Redis refuses"]
    assert router.fallbacks == 1
    await router.close()


async def test_failed_authentication_and_unknown_host_fall_back_to_local_share(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    locked = RedisServer(tmp_path, password="s3cret")
    try:
        for url in (f"redis://:wrong@{locked.address}", "redis://no.such.host.invalid:1"):
            caplog.clear()
            router = buckets_of(locked, url)
            router.start()
            assert await ask(router, LIMIT.burst // ROUTERS) is None
            await asyncio.sleep(0.5)
            assert not router.shared
            assert [record.levelname for record in caplog.records] == ["WARNING"]
            assert "wrong" not in caplog.text
            await router.close()
        right = buckets_of(locked)
        right.start()
        await until_shared(right)
        with Redis.from_url(locked.url) as client:
            client.config_set("requirepass", "changed")
            client.client_kill_filter(_type="normal", skipme=True)
        assert await ask(right, 1) is None
        assert not right.shared
        await right.close()
    finally:
        locked.kill()


@pytest.mark.parametrize("script", ["return {1}", "return 1", "return {'a', 'b', 'c'}"])
async def test_malformed_redis_response_falls_back_to_local_share(
    server: RedisServer, monkeypatch: pytest.MonkeyPatch, script: str
) -> None:
    async with routers_of(server) as (router,):
        with monkeypatch.context() as patch:
            with Redis.from_url(server.url) as client:
                patch.setattr(router._script, "_sha", client.script_load(script))
            async with asyncio.timeout(10):
                assert await ask(router, 1) is None
            assert not router.shared
        with Redis.from_url(server.url) as client:
            client.script_flush()
        await until_shared(router)


async def test_waiting_batch_is_decided_when_router_closes(server: RedisServer) -> None:
    async with routers_of(server) as (router,):
        server.freeze()
        waiting = asyncio.create_task(ask(router, 1))
        await asyncio.sleep(0)
        await router.close()
        assert await waiting is None
        server.thaw()


def test_invalid_url_is_rejected_without_revealing_password() -> None:
    for url in ("nonsense", "http://:s3cret@host", "redis://:s3cret@host:port"):
        with pytest.raises(RedisUrlUnusable) as refused:
            RedisBuckets(url, "c", LocalLimiter(time.monotonic), time.monotonic)
        assert "s3cret" not in str(refused.value)


@pytest.mark.usefixtures("patient")
async def test_raised_rate_cancels_the_retries_that_were_booked_in_redis(server: RedisServer) -> None:
    async with routers_of(server) as (router,):
        (before,) = await router._call([Row(1, 1.0, 200, 200, -1, spent=400, exempt=0, refused=50, want=0)])
        (after,) = await router._call([Row(1, 10_000.0, 200, 200, -1, spent=0, exempt=0, refused=0, want=0)])
    assert before.booked_s > 200
    assert after.booked_s < 0.1


async def test_cas_are_loaded_once_while_a_tls_server_is_down(monkeypatch: pytest.MonkeyPatch) -> None:
    loads = []
    monkeypatch.setattr(ssl.SSLContext, "load_default_certs", lambda *_: loads.append(None))
    with socket.socket() as down:
        down.bind(("127.0.0.1", 0))
        script = RedisScript(f"rediss://127.0.0.1:{down.getsockname()[1]}", "return 1", time.monotonic)
        for _ in range(3):
            with pytest.raises(RedisError):
                await script.run([], [])
            await script.disconnect()
    assert len(loads) == 1
