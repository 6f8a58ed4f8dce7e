"""Tests for the Idempotency-Key response cache: isolation, expiry, size limits and abandoned requests."""

from __future__ import annotations

import asyncio
import gc
import weakref
from collections.abc import Awaitable, Callable

import pytest
from msgspec import Struct

from holdfast.errors import HoldfastError, LockTimeout, OutcomeUnknown
from holdfast_common.protocol.errors import Overloaded, Unavailable
from holdfast_common.protocol.tenants import KeyRole, Principal
from holdfast_router.http import idempotency
from holdfast_router.http.endpoints import BatchAnswer, BatchResult
from holdfast_router.http.idempotency import CachedResult, IdempotencyCache, reduce_expiry
from holdfast_router.operations import Caller
from holdfast_router.operations.error_statuses import IdempotencyConflict
from holdfast_router.operations.requests import Done, Renewed
from tests.support.polling import until

ASKED = Done()


def caller(tenant: int, key: str, arrived_ms: float = 0.0) -> Caller:
    return Caller(Principal(tenant, "key", KeyRole.LOCKS), arrived_ms, request=key.encode())


class Work:
    """A fake operation that counts how often it runs."""

    def __init__(self, answer: Struct | Exception = ASKED) -> None:
        self.answer = answer
        self.times = 0

    async def __call__(self) -> Struct:
        self.times += 1
        if isinstance(self.answer, Exception):
            raise self.answer
        return self.answer


async def told(
    first_answers: IdempotencyCache, who: Caller, operation: str, work: Callable[[], Awaitable[Struct]]
) -> CachedResult:
    """Run a request and report its response as delivered."""
    first = await first_answers.run_once(who, operation, ASKED, work)
    first.record_delivery(True)
    return first


def test_replayed_batch_grants_keep_their_original_deadline() -> None:
    results = [BatchResult(status=200, result={"token": 7, "expires_in_ms": 30_000}), BatchResult(status=409)]
    again = reduce_expiry(BatchAnswer(results=results), 20_000.5)
    assert isinstance(again, BatchAnswer)
    assert [one.result for one in again.results] == [{"token": 7, "expires_in_ms": 9_999}, results[1].result]
    late = reduce_expiry(BatchAnswer(results=results), 40_000)
    assert isinstance(late, BatchAnswer)
    assert late.results[0].result == {"token": 7, "expires_in_ms": 0}


async def test_replayed_response_subtracts_the_time_since_the_first_request_from_the_lease() -> None:
    first_answers, work = IdempotencyCache(), Work(Renewed(expires_in_ms=30_000))
    first = await told(first_answers, caller(1, "a", 1000.0), "renew", work)
    assert (first.result, first.age_ms) == (work.answer, 0.0)
    again = await told(first_answers, caller(1, "a", 9500.0), "renew", work)
    assert (reduce_expiry(again.result, again.age_ms), work.times) == (Renewed(expires_in_ms=21_500), 1)


def steal_in_vain() -> LockTimeout:
    error = LockTimeout("a", 1.0)
    error.definite = False
    return error


@pytest.mark.parametrize("error", [Unavailable("later"), OutcomeUnknown("who knows"), LockTimeout("a", 1.0)])
async def test_results_are_cached_for_ten_minutes_and_retryable_errors_are_not(error: HoldfastError) -> None:
    first_answers, work, busy = IdempotencyCache(), Work(), Work(error)
    for arrived_ms, times in ((0.0, 1), (599_999.0, 1), (600_000.0, 2)):
        await first_answers.run_once(caller(1, "a", arrived_ms), "renew", ASKED, work)
        assert work.times == times
    for times in (1, 2):
        assert not first_answers.has_request(caller(1, "b", 600_000.0))
        with pytest.raises(type(error)):
            await first_answers.run_once(caller(1, "b", 600_000.0), "renew", ASKED, busy)
        await asyncio.sleep(0)
        assert busy.times == times


async def test_failed_steal_is_cached_so_that_a_retry_does_not_steal_again() -> None:
    first_answers, work = IdempotencyCache(), Work(steal_in_vain())
    for _ in range(2):
        with pytest.raises(LockTimeout):
            await first_answers.run_once(caller(1, "a"), "acquire", ASKED, work)
        await asyncio.sleep(0)
        assert first_answers.has_request(caller(1, "a"))
    assert work.times == 1


def large(size: int) -> Work:
    """Return an operation whose response counts as about ``size`` bytes."""
    return Work(BatchAnswer(results=[BatchResult(status=200, result={"metadata": "m" * (size // 4 - 400)})]))


async def kept(first_answers: IdempotencyCache, tenant: int, keys: list[str], size: int) -> list[str]:
    for key in keys:
        await told(first_answers, caller(tenant, key), "batch", large(size))
    return [key for key in keys if first_answers.has_request(caller(tenant, key))]


async def test_large_responses_evict_only_the_oldest_responses_of_the_same_tenant() -> None:
    first_answers, size = IdempotencyCache(), idempotency.CACHED_BYTES_PER_TENANT_MAX // 5
    assert await kept(first_answers, 2, ["other"], size) == ["other"]
    assert await kept(first_answers, 1, list("abcde"), size) == list("abcde")
    assert await kept(first_answers, 1, list("abcdefg"), size) == list("cdefg")
    assert first_answers.has_request(caller(2, "other"))


async def test_oversized_response_is_returned_but_not_cached() -> None:
    first_answers = IdempotencyCache()
    assert await kept(first_answers, 1, ["fits"], idempotency.ANSWER_BYTES_MAX) == ["fits"]
    assert await kept(first_answers, 1, list("abcd"), idempotency.ANSWER_BYTES_MAX + 1000) == []
    assert first_answers.has_request(caller(1, "fits"))


async def test_large_response_is_repeated_once_and_then_at_intervals(monkeypatch: pytest.MonkeyPatch) -> None:
    refused: list[int] = []
    first_answers, work = IdempotencyCache(refused.append), large(2 * idempotency.LARGE_ANSWER_BYTES)
    monkeypatch.setattr(idempotency, "LARGE_COPY_EVERY_MS", 60_000)
    # These copies have arrived far apart, while the request was in flight.
    copies = [told(first_answers, caller(1, "a", 100_000 * at), "batch", work) for at in range(5)]
    outcomes = await asyncio.gather(*copies, return_exceptions=True)
    assert [type(outcome) for outcome in outcomes] == [CachedResult, CachedResult, Overloaded, Overloaded, Overloaded]
    assert not outcomes[-1].definite
    assert refused == [1, 1, 1]
    monkeypatch.setattr(idempotency, "LARGE_COPY_EVERY_MS", 0)
    assert (await told(first_answers, caller(1, "a", 500_000), "batch", work)).result == work.answer
    assert work.times == 1


async def test_small_response_is_repeated_without_a_limit() -> None:
    first_answers, work = IdempotencyCache(), large(idempotency.LARGE_ANSWER_BYTES // 2)
    copies = await asyncio.gather(*(told(first_answers, caller(1, "a"), "batch", work) for _ in range(20)))
    assert [copy.result for copy in copies] == [work.answer] * 20


async def test_full_cache_evicts_from_largest_tenant(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(idempotency, "KEPT_BYTES_MAX", 600_000)
    first_answers = IdempotencyCache()
    assert await kept(first_answers, 1, list("abcdefg"), 100_000) == list("bcdefg")
    assert await kept(first_answers, 2, list("uvwxy"), 100_000) == list("wxy")
    assert [key for key in "abcdefg" if first_answers.has_request(caller(1, key))] == list("efg")


async def test_cached_error_does_not_keep_requests_in_memory() -> None:
    first_answers, requests = IdempotencyCache(), weakref.WeakSet[Work]()

    async def send() -> None:
        request = Work(steal_in_vain())
        requests.add(request)
        with pytest.raises(LockTimeout):
            await first_answers.run_once(caller(1, "a"), "acquire", ASKED, request)

    await send()
    await send()
    await asyncio.sleep(0)
    gc.collect()
    assert first_answers.has_request(caller(1, "a"))
    assert not requests


class Granting:
    """A fake acquire that waits for ``granted`` and counts its cancellations and undone grants."""

    def __init__(self, first: Caller) -> None:
        self.first = first
        self.granted = asyncio.Event()
        self.times = 0
        self.left = 0
        """The number of times that the acquire was cancelled."""
        self.given_back = 0

    def _give_back(self) -> None:
        self.given_back += 1

    async def __call__(self) -> Struct:
        self.times += 1
        try:
            await self.granted.wait()
        except asyncio.CancelledError:
            self.left += 1
            raise
        self.first.undo_callbacks.append(self._give_back)
        return ASKED


@pytest.mark.usefixtures("steady_clock")
async def test_waiting_request_is_cancelled_after_its_last_client_disconnects(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(idempotency, "ABANDONED_S", 0.02)
    first_answers, first = IdempotencyCache(), caller(1, "a")
    work = Granting(first)
    copies = [
        asyncio.create_task(first_answers.run_once(who, "acquire", ASKED, work)) for who in (first, caller(1, "a"))
    ]
    await until(lambda: work.times)
    copies[0].cancel()
    await asyncio.sleep(0.05)
    assert not work.left, "another copy is still waiting"
    copies[1].cancel()
    await until(lambda: work.left)
    await until(lambda: not first_answers.has_request(first))
    work.granted.set()
    assert (await first_answers.run_once(first, "acquire", ASKED, work)).age_ms == 0, "the request ran again"


@pytest.mark.usefixtures("steady_clock")
async def test_grant_is_undone_only_if_no_client_received_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(idempotency, "ABANDONED_S", 0.02)
    first_answers = IdempotencyCache()
    first = caller(1, "a")
    work = Granting(first)
    work.granted.set()
    (await first_answers.run_once(first, "acquire", ASKED, work)).record_delivery(False)
    again = await first_answers.run_once(caller(1, "a"), "acquire", ASKED, work)
    await asyncio.sleep(0.05)
    assert not work.given_back, "another response is still being sent"
    again.record_delivery(False)
    await until(lambda: work.given_back)
    assert not first_answers.has_request(first)
    late = await first_answers.run_once(first, "acquire", ASKED, work)
    other = await first_answers.run_once(caller(1, "a"), "acquire", ASKED, work)
    late.record_delivery(True)
    other.record_delivery(False)
    await asyncio.sleep(0.05)
    assert (work.times, work.given_back) == (2, 1)
    assert first_answers.has_request(first)


async def test_flood_from_one_tenant_does_not_evict_the_responses_of_others(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(idempotency, "KEPT_PER_TENANT_MAX", 3)
    monkeypatch.setattr(idempotency, "KEPT_MAX", 4)
    first_answers, quiet, loud = IdempotencyCache(), Work(), Work()
    await first_answers.run_once(caller(1, "a"), "renew", ASKED, quiet)
    for number in range(10):
        await first_answers.run_once(caller(2, str(number)), "renew", ASKED, loud)
    await first_answers.run_once(caller(1, "a"), "renew", ASKED, quiet)
    assert quiet.times == 1, "another tenant's flood evicted the response"
    await first_answers.run_once(caller(2, "9"), "renew", ASKED, loud)
    assert loud.times == 10
    await first_answers.run_once(caller(2, "0"), "renew", ASKED, loud)
    assert loud.times == 11, "the tenant's own oldest response was evicted"


async def test_abandoned_requests_are_limited_per_tenant(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(idempotency, "UNDER_WAY_PER_TENANT_MAX", 2)
    first_answers, ends = IdempotencyCache(), asyncio.Event()

    async def work() -> Struct:
        await ends.wait()
        return ASKED

    gone = [asyncio.create_task(first_answers.run_once(caller(1, key), "acquire", ASKED, work)) for key in "ab"]
    await asyncio.sleep(0)
    for task in gone:
        task.cancel()
    with pytest.raises(Overloaded):
        await first_answers.run_once(caller(1, "c"), "acquire", ASKED, work)
    other = asyncio.create_task(first_answers.run_once(caller(2, "c"), "acquire", ASKED, work))
    await asyncio.sleep(0)
    ends.set()
    assert (await other).result == ASKED
    assert (await first_answers.run_once(caller(1, "c"), "acquire", ASKED, work)).result == ASKED


async def test_different_request_with_same_idempotency_key_is_rejected() -> None:
    first_answers, work = IdempotencyCache(), Work()
    await first_answers.run_once(caller(1, "a"), "renew", Renewed(expires_in_ms=1), work)
    for operation, asked in (("renew", Renewed(expires_in_ms=2)), ("release", Renewed(expires_in_ms=1))):
        with pytest.raises(IdempotencyConflict):
            await first_answers.run_once(caller(1, "a"), operation, asked, work)
    assert work.times == 1


def test_request_id_differs_by_tenant_api_key_and_idempotency_key() -> None:
    ids = {
        idempotency.derive_request_id(Principal(tenant, api_key, KeyRole.LOCKS), key)
        for tenant in (1, 2)
        for api_key in ("one", "two")
        for key in ("a", "b")
    }
    assert len(ids) == 8
    assert idempotency.derive_request_id(Principal(1, "one", KeyRole.ADMIN), "a") in ids, (
        "the role does not affect the id"
    )


@pytest.mark.parametrize("turns", range(6))
async def test_request_that_ends_as_it_is_abandoned_is_not_replayed(monkeypatch, turns) -> None:
    monkeypatch.setattr(idempotency, "ABANDONED_S", 0)
    cache, first, undone = IdempotencyCache(), caller(1, "a"), []

    async def grant() -> Struct:
        attempt.cancel()
        for _ in range(turns):
            await asyncio.sleep(0)
        first.undo_callbacks.append(lambda: undone.append(cache.has_request(first)))
        return ASKED

    attempt = asyncio.create_task(cache.run_once(first, "acquire", ASKED, grant))
    await asyncio.wait([attempt])
    await until(lambda: not cache.has_request(first))
    assert not any(undone)
