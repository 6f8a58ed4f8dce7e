"""A router expires API keys on time, without the meta group and despite a wrong clock."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from holdfast_common.protocol.errors import Unauthenticated
from holdfast_common.protocol.key_expiry import KeyExpiry
from holdfast_common.protocol.messages import MetaHeartbeat, delta_between
from holdfast_router import metrics
from holdfast_router.admission.limiter import LocalLimiter, RateLimiter
from holdfast_router.meta import directory, key_expiry
from tests.support.polling import until
from tests.support.tenants import TENANT_KEY, TENANTS, key_of, key_text, meta_of, tenant_of

KEY = key_of(TENANT_KEY)
NOW_MS, HOUR_MS = 1_800_000_000_000, 3_600_000


class Router:
    def __init__(self) -> None:
        self.elapsed_ms = self.clock_error_ms = 0
        self.directory = directory.Directory(lambda: self.elapsed_ms / 1000)
        self.directory.apply_record(meta_of())
        self.directory.on_beat(MetaHeartbeat(1, 1, NOW_MS, NOW_MS))
        self.gone: dict[str, Exception] = {}
        self.directory.on_keys_invalid(self.gone.update)

    def wall_s(self) -> float:
        return (NOW_MS + self.elapsed_ms + self.clock_error_ms) / 1000

    def set_all_clocks(self, error_ms: int) -> None:
        self.clock_error_ms = error_ms
        self.directory.on_beat(MetaHeartbeat(1, 1, NOW_MS + error_ms, NOW_MS + error_ms))

    def expire_at(self, end_ms: int) -> None:
        version = self.directory.record.version + 1
        record = meta_of(TENANTS[0], tenant_of(1, KEY, version=version), version=version)
        self.directory.apply_delta(
            delta_between(meta_of(), replace(record, key_expiries={KEY.id: KeyExpiry(None, end_ms)}))
        )

    async def assert_expired(self) -> None:
        with pytest.raises(Unauthenticated, match="expired at 2027-01-15T"):
            self.directory.authenticate(TENANT_KEY)
        await until(lambda: self.gone, 10)
        assert "expired" in str(self.gone.pop(KEY.id))

    def assert_valid(self) -> None:
        assert self.directory.authenticate(TENANT_KEY).key == KEY.id
        assert not self.gone


@pytest.fixture
async def router(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Router]:
    router = Router()
    monkeypatch.setattr(key_expiry, "time", SimpleNamespace(time=router.wall_s))
    monkeypatch.setattr(directory, "_EXPIRY_CHECK_S", 0.001)
    yield router
    router.directory.close()


@pytest.mark.parametrize("error_ms", [2 * HOUR_MS, -2 * HOUR_MS])
@pytest.mark.parametrize("wrong", ["router", "leader", "median"])
async def test_key_expires_on_time_despite_one_wrong_clock_and_no_more_heartbeats(
    router: Router, wrong: str, error_ms: int
) -> None:
    errors_ms = {"router": 0, "leader": 0, "median": 0, wrong: error_ms}
    router.clock_error_ms = errors_ms["router"]
    router.directory.on_beat(MetaHeartbeat(1, 1, NOW_MS + errors_ms["leader"], NOW_MS + errors_ms["median"]))
    router.expire_at(NOW_MS + HOUR_MS)
    router.elapsed_ms = HOUR_MS - 1
    router.assert_valid()
    router.elapsed_ms = HOUR_MS
    await router.assert_expired()


async def test_heartbeats_that_waited_for_a_paused_router_do_not_set_its_clock_back(router: Router) -> None:
    router.directory.on_beat(MetaHeartbeat(1, 1, NOW_MS, NOW_MS))
    router.expire_at(NOW_MS + HOUR_MS)
    router.elapsed_ms = HOUR_MS
    for sent_ms in (NOW_MS + 1000, NOW_MS + 2000, NOW_MS + 3000):
        router.directory.on_beat(MetaHeartbeat(1, 1, sent_ms, sent_ms))
        router.elapsed_ms += 100
    await router.assert_expired()


async def test_first_heartbeat_after_a_suspension_sets_the_clock_forward(router: Router) -> None:
    router.directory.on_beat(MetaHeartbeat(1, 1, NOW_MS, NOW_MS))
    router.expire_at(NOW_MS + HOUR_MS)
    router.clock_error_ms, router.elapsed_ms = HOUR_MS, 6000  # The monotonic clock has missed an hour.
    router.directory.on_beat(MetaHeartbeat(1, 1, NOW_MS + HOUR_MS + 6000, NOW_MS + HOUR_MS + 6000))
    await router.assert_expired()


async def test_router_follows_clocks_that_were_corrected_during_a_silence(router: Router) -> None:
    router.clock_error_ms = 2 * HOUR_MS
    router.directory.on_beat(MetaHeartbeat(1, 1, NOW_MS + 2 * HOUR_MS, NOW_MS + 2 * HOUR_MS))
    for router.elapsed_ms in range(60_000, 66_000, 1000):
        router.directory.on_beat(MetaHeartbeat(1, 1, NOW_MS + router.elapsed_ms, NOW_MS + router.elapsed_ms))
    router.expire_at(NOW_MS + HOUR_MS)
    router.assert_valid()


async def test_overlap_that_arrives_after_its_end_closes_connections(router: Router) -> None:
    router.expire_at(NOW_MS + HOUR_MS)
    router.expire_at(NOW_MS - 1)
    await router.assert_expired()
    with pytest.raises(Unauthenticated, match="unknown"):
        router.directory.authenticate(key_text("tenant", "x"))


async def test_key_expires_again_after_the_clock_was_set_back(router: Router) -> None:
    router.expire_at(NOW_MS + HOUR_MS)
    for _ in range(2):
        router.set_all_clocks(0)
        router.assert_valid()
        router.set_all_clocks(HOUR_MS)
        await router.assert_expired()


async def test_metrics_show_only_the_keys_that_expire_next(router: Router) -> None:
    keys = [replace(KEY, id=str(number)) for number in range(metrics.KEYS_SHOWN_MAX + 2)]
    expiries = {key.id: KeyExpiry(NOW_MS + int(key.id)) for key in keys}
    router.directory.apply_record(replace(meta_of(tenant_of(1, *keys, version=2), version=2), key_expiries=expiries))
    limiter = RateLimiter(router.directory.quotas, LocalLimiter(lambda: 0.0))
    source = metrics.Metrics(limiter, router.directory, list, int, nodes=dict, usage=lambda _: None, certificates=list)
    page = (await asyncio.to_thread(source.instruments.exposition)).decode()
    source.instruments.close()
    shown = {line.split('"')[1] for line in page.splitlines() if line.startswith("holdfast_key_expiry")}
    assert shown == {key.id for key in keys[1:-1]}
