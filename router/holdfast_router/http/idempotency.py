"""Support for the Idempotency-Key header. A retry gets the response of the first attempt, or waits for it if the first
attempt is still running.

Each router caches responses per API key. If a retried acquire reaches another router, the shard group finds the
existing grant by the request id, which is derived from the Idempotency-Key. The same happens if the router has evicted
the response, which it does with the oldest first.

A response of more than about 64 KiB goes to two attempts without delay, and then to one attempt per second. The other
attempts get ``overloaded`` with ``definite: false``.
"""

from __future__ import annotations

import asyncio
import re
from collections import OrderedDict
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from hashlib import blake2b
from typing import Any, Final

import msgspec
from msgspec import Struct, UnsetType

from holdfast.errors import HoldfastError, NotHeld
from holdfast_common.protocol.errors import InvalidArgument, Overloaded, Unavailable
from holdfast_common.protocol.limits import BUSY_RETRY_MS, REQUEST_ID_BYTES
from holdfast_common.protocol.tenants import Principal

from ..meta.directory import InvalidKeys
from ..operations import Caller, Operations
from ..operations.callers import uncancel
from ..operations.error_statuses import IdempotencyConflict, problem_of
from ..operations.requests import Batch, Check, Checked, CheckOne, Grant
from .endpoints import BatchAnswer, BatchResult
from .problem_details import details_of

CACHE_TTL_MS: Final = 600_000.0
"""The time for which a response is kept. It counts from the result, because a request may wait much longer."""
KEPT_MAX: Final = 100_000
"""The maximum number of cached responses across all tenants. Even at this limit, a tenant with no cached response may
add one."""
KEPT_PER_TENANT_MAX: Final = 10_000
"""The maximum number of cached responses per tenant. A new response evicts that tenant's oldest one."""
KEPT_BYTES_MAX: Final = 256 << 20
"""The memory limit for the cached responses of all tenants. Above it, tenants that use more than an equal share lose
their oldest responses."""
CACHED_BYTES_PER_TENANT_MAX: Final = 20 << 20
ANSWER_BYTES_MAX: Final = CACHED_BYTES_PER_TENANT_MAX // 4
"""The size limit of one cached response. A larger response is not cached, because it would evict too many others."""
_ENTRY_BYTES: Final = 1024
_MEMORY_PER_ENCODED_BYTE: Final = 4
"""The ratio of a response's size in memory to its encoded size. A fixed overhead of ``_ENTRY_BYTES`` is added for each
response."""
LARGE_ANSWER_BYTES: Final = 256 << 10
LARGE_REPLAY_BURST: Final = 2
LARGE_COPY_EVERY_MS: Final = 1000
"""The least time between two attempts that get a large response, after the first ``LARGE_REPLAY_BURST``.

Retries do not count against any quota, but the router encodes the response for each of them.
"""
UNDER_WAY_PER_TENANT_MAX: Final = 4_096
"""The per-tenant limit on idempotent requests in flight. They need their own limit because they keep running after
their clients disconnect."""
KEY_PATTERN: Final = r'[!-~]+|"[ -~]*"'
KEY_CHARS_MAX: Final = 255
ABANDONED_S: Final = 5.0
"""The time for which a request keeps running after its last client has disconnected. This is long enough for any
request that does not wait for a lock."""


_Outcome = Struct | HoldfastError


class _Entry:
    __slots__ = (
        "abandon_timer",
        "caller",
        "cancel_error",
        "fingerprint",
        "is_delivered",
        "last_response_ms",
        "response_count",
        "size",
        "started_after_ms",
        "task",
        "waiting_clients",
    )

    def __init__(self, caller: Caller, fingerprint: bytes, task: asyncio.Task[_Outcome]) -> None:
        self.caller = caller
        """The caller that sent the first attempt of the request. Any locks that the request acquires belong to this
        caller."""
        self.fingerprint = fingerprint
        self.task = task
        self.started_after_ms = caller.elapsed_ms()
        self.cancel_error: HoldfastError | None = None
        """The error to report if the request was cancelled before it had a result."""
        self.waiting_clients = 0
        """The number of attempts of this request whose clients are still waiting for the response."""
        self.is_delivered = False
        """True once at least one client has received the response."""
        self.abandon_timer: asyncio.TimerHandle | None = None
        """The timer that abandons the request. It runs while no client is waiting and none has received the
        response."""
        self.size = 0
        """The memory that the outcome takes, or 0 if it has not been computed."""
        self.response_count = 0
        self.last_response_ms = 0.0
        """The number of attempts that were given the response, and the time when the last one got it."""

    def expiry_ms(self) -> float:
        """Return when the response that has just become ready expires. The whole seconds of its wait do not count."""
        waited_ms = self.caller.elapsed_ms() - self.started_after_ms
        return self.caller.arrived_ms + waited_ms // 1000 * 1000 + CACHE_TTL_MS

    def size_of(self, outcome: _Outcome) -> int:
        self.size = self.size or _size_of(outcome)
        return self.size

    def admit_response(self, result: Struct) -> bool:
        """Count an attempt that gets the response and return True, or return False if a large one was just sent."""
        now_ms = 1000 * asyncio.get_running_loop().time()
        is_early = self.response_count >= LARGE_REPLAY_BURST and now_ms < self.last_response_ms + LARGE_COPY_EVERY_MS
        if is_early and self.size_of(result) > LARGE_ANSWER_BYTES:
            return False
        self.response_count += 1
        self.last_response_ms = now_ms
        return True


@dataclass(frozen=True, slots=True)
class CachedResult:
    """The result of a request's first attempt, as returned to that attempt or to a retry."""

    result: Struct
    age_ms: float
    """The time between the start of the first attempt and the start of this one. It is 0 for the first attempt."""
    record_delivery: Callable[[bool], None]
    """A callback that must be called exactly once, with True if the client of this attempt received the response."""


class _TenantCache:
    """The cache's bookkeeping for one tenant. Each of the tenant's requests is either in flight or listed in
    ``cached_sizes``, oldest first."""

    __slots__ = ("cached_bytes", "cached_sizes", "in_flight")

    def __init__(self) -> None:
        self.in_flight = 0
        self.cached_sizes: OrderedDict[bytes, int] = OrderedDict()
        """The size of each cached response, by request id."""
        self.cached_bytes = 0


class IdempotencyCache:
    """The cache of responses to requests that have an Idempotency-Key."""

    def __init__(self, on_refused: Callable[[int], None] = lambda tenant: None) -> None:
        """Create the cache. ``on_refused`` is called with the tenant of each request for which there is no room."""
        self._on_refused = on_refused
        self._entries: dict[bytes, _Entry] = {}
        """The cache entries by request id."""
        self._expiries_ms: OrderedDict[bytes, float] = OrderedDict()
        """The time at which each cached response expires, earliest first."""
        self._tenants: dict[int, _TenantCache] = {}
        self._cached_bytes = 0

    def has_request(self, caller: Caller) -> bool:
        """Return whether a request with this caller's request id is in flight or has a cached response."""
        self._evict_expired(caller.arrived_ms)
        return caller.request in self._entries

    async def run_once(
        self, caller: Caller, operation: str, request: Struct, execute: Callable[[], Awaitable[Struct]]
    ) -> CachedResult:
        """Run the request unless an earlier attempt has already started it, and return the result of that first run.

        Errors that changed nothing are not cached. If all clients disconnect before any of them receives the response,
        the request is abandoned after ``ABANDONED_S``: a waiter leaves its queue and a grant is released.

        Raises :class:`IdempotencyConflict` if the key was used for a different request, :class:`Overloaded` if the
        tenant has too many requests in flight or repeats one with a large response too often, and an authentication
        error if the API key becomes invalid meanwhile.
        """
        self._evict_expired(caller.arrived_ms)
        fingerprint = blake2b(operation.encode() + b"\0" + msgspec.msgpack.encode(request), digest_size=16).digest()
        entry = self._entries.get(caller.request)
        if entry is None:
            entry = self._start(caller, fingerprint, execute)
        elif entry.fingerprint != fingerprint:
            raise IdempotencyConflict("this Idempotency-Key was used for a different request: use a new key")
        entry.waiting_clients += 1
        if entry.abandon_timer is not None:
            entry.abandon_timer.cancel()
            entry.abandon_timer = None
        try:
            result = await self._wait_for_outcome(entry)
            if isinstance(result, HoldfastError):
                raise _copy_error(result)
            if not entry.admit_response(result):
                self._on_refused(caller.tenant)
                raise _replay_limit_error()
        except BaseException:
            self._record_delivery(entry, False)
            raise
        return CachedResult(result, caller.started_ms - entry.caller.started_ms, partial(self._record_delivery, entry))

    async def _wait_for_outcome(self, entry: _Entry) -> _Outcome:
        try:
            # Shield the task, so that later attempts still get the result if the first client disconnects.
            return await asyncio.shield(entry.task)
        except asyncio.CancelledError:
            if entry.cancel_error is None:
                raise
            uncancel()
        await asyncio.wait((entry.task,))
        if entry.task.cancelled():
            raise entry.cancel_error
        return entry.task.result()

    def _record_delivery(self, entry: _Entry, is_delivered: bool) -> None:
        """Record that one attempt of the request has finished, and whether its client received the response."""
        entry.waiting_clients -= 1
        if is_delivered:
            entry.is_delivered = True
            entry.caller.record_delivery(True)
        elif (
            not entry.waiting_clients
            and not entry.is_delivered
            and (entry.caller.undo_callbacks or not entry.task.done())
        ):
            entry.abandon_timer = asyncio.get_running_loop().call_later(ABANDONED_S, self._abandon, entry)

    def _abandon(self, entry: _Entry) -> None:
        """Abandon a request that no client has retried in time: cancel it, or undo its grants."""
        entry.abandon_timer = None
        if not entry.task.done():
            entry.cancel_error = Unavailable(
                "the request was cancelled because all its clients disconnected: try again"
            )
            entry.cancel_error.definite = False
            entry.task.cancel()
            return
        request_id = entry.caller.request
        if self._entries.get(request_id) is entry:
            if request_id not in self._tenants[entry.caller.tenant].cached_sizes:
                # The response is about to be cached, and a retry must not get it once its grant is undone.
                entry.abandon_timer = asyncio.get_running_loop().call_later(0, self._abandon, entry)
                return
            self._evict(request_id)
        entry.caller.record_delivery(False)

    def _start(self, caller: Caller, fingerprint: bytes, execute: Callable[[], Awaitable[Struct]]) -> _Entry:
        tenant_cache = self._tenants.setdefault(caller.tenant, _TenantCache())
        if tenant_cache.in_flight >= UNDER_WAY_PER_TENANT_MAX and not caller.is_due_repeat:
            text = f"{UNDER_WAY_PER_TENANT_MAX} requests with an Idempotency-Key are in flight for this tenant"
            self._on_refused(caller.tenant)
            raise Overloaded(text, BUSY_RETRY_MS)
        if tenant_cache.cached_sizes and (
            len(tenant_cache.cached_sizes) >= KEPT_PER_TENANT_MAX or len(self._entries) >= KEPT_MAX
        ):
            self._evict(next(iter(tenant_cache.cached_sizes)))
            tenant_cache = self._tenants.setdefault(caller.tenant, tenant_cache)
        tenant_cache.in_flight += 1
        task = asyncio.ensure_future(_capture_outcome(execute))
        entry = self._entries[caller.request] = _Entry(caller, fingerprint, task)
        task.add_done_callback(partial(self._on_done, caller.request, tenant_cache))
        return entry

    def on_keys_invalid(self, invalid_keys: InvalidKeys) -> None:
        """Cancel the requests in flight that use these invalidated API keys, and report the reason to their clients."""
        for entry in self._entries.values():
            if entry.caller.principal.key in invalid_keys and not entry.task.done():
                entry.cancel_error = invalid_keys[entry.caller.principal.key]
                entry.task.cancel()

    def _on_done(self, request_id: bytes, tenant_cache: _TenantCache, task: asyncio.Task[_Outcome]) -> None:
        outcome = None if task.cancelled() or task.exception() is not None else task.result()
        is_cacheable = outcome is not None and _is_cacheable(outcome if isinstance(outcome, HoldfastError) else None)
        size = self._entries[request_id].size_of(outcome) if is_cacheable and outcome is not None else 0
        tenant_cache.in_flight -= 1
        self._expiries_ms[request_id] = self._entries[request_id].expiry_ms()
        tenant_cache.cached_sizes[request_id] = size
        tenant_cache.cached_bytes += size
        self._cached_bytes += size
        if not is_cacheable or size > ANSWER_BYTES_MAX:
            self._evict(request_id)
        while tenant_cache.cached_bytes > CACHED_BYTES_PER_TENANT_MAX:
            self._evict(next(iter(tenant_cache.cached_sizes)))
        while self._cached_bytes > KEPT_BYTES_MAX:
            self._evict(next(iter(self._tenant_to_evict(tenant_cache).cached_sizes)))

    def _tenant_to_evict(self, tenant_cache: _TenantCache) -> _TenantCache:
        """Return a tenant that uses more than an equal share of the cache's memory. Prefer ``tenant_cache`` if it is
        over its share, and otherwise choose the tenant that uses the most."""
        if tenant_cache.cached_bytes * len(self._tenants) > KEPT_BYTES_MAX:
            return tenant_cache
        return max(self._tenants.values(), key=lambda tenant: tenant.cached_bytes)

    def _evict(self, request_id: bytes) -> None:
        """Remove a completed request from the cache."""
        del self._expiries_ms[request_id]
        tenant = self._entries.pop(request_id).caller.tenant
        tenant_cache = self._tenants[tenant]
        size = tenant_cache.cached_sizes.pop(request_id)
        tenant_cache.cached_bytes -= size
        self._cached_bytes -= size
        if not tenant_cache.cached_sizes and not tenant_cache.in_flight:
            del self._tenants[tenant]

    def _evict_expired(self, now_ms: float) -> None:
        while self._expiries_ms:
            request_id, expiry_ms = next(iter(self._expiries_ms.items()))
            if now_ms < expiry_ms:
                return
            self._evict(request_id)

    def close(self) -> None:
        """Cancel all requests in flight and undo undelivered grants, because the router is stopping."""
        for entry in list(self._entries.values()):
            entry.task.cancel()
            if entry.abandon_timer is not None:
                entry.abandon_timer.cancel()
                entry.caller.record_delivery(False)
                if entry.task.done():
                    self._abandon(entry)  # A retry must not get the response whose grant is being released.


def _replay_limit_error() -> Overloaded:
    """Return the error for a retry that fetches a large cached response too often. The request has taken effect."""
    error = Overloaded("the large response to this request was just sent to other attempts", LARGE_COPY_EVERY_MS)
    error.definite = False
    return error


def _is_cacheable(error: HoldfastError | None) -> bool:
    """Return whether to cache this outcome. Errors that changed nothing and unknown outcomes are not cached, because a
    retry may succeed."""
    return error is None or (not error.definite and problem_of(error).http not in (429, 503, 504))


def _size_of(outcome: _Outcome) -> int:
    size = len(str(outcome)) if isinstance(outcome, HoldfastError) else len(msgspec.json.encode(outcome))
    return _ENTRY_BYTES + _MEMORY_PER_ENCODED_BYTE * size


async def _capture_outcome(execute: Callable[[], Awaitable[Struct]]) -> _Outcome:
    try:
        return await execute()
    except HoldfastError as error:
        return _copy_error(error)


def _copy_error(error: HoldfastError) -> HoldfastError:
    """Copy an error without its traceback, which would keep every request that raised it in memory."""
    copy = type(error).__new__(type(error))
    copy.args = error.args
    copy.__dict__.update(error.__dict__)
    return copy


_KEY: Final = re.compile(KEY_PATTERN)


def derive_request_id(principal: Principal, key: str) -> bytes:
    """Derive the request id from an Idempotency-Key. Every router derives the same id.

    Raises :class:`InvalidArgument` if the key is malformed.
    """
    if len(key) > KEY_CHARS_MAX or not _KEY.fullmatch(key):
        raise InvalidArgument(
            f"Idempotency-Key must be 1 to {KEY_CHARS_MAX} ASCII characters, and must be quoted if it contains spaces"
        )
    text = f"{principal.tenant}\0{principal.request_scope}\0{key}"
    return blake2b(text.encode(), digest_size=REQUEST_ID_BYTES).digest()


async def replay_result(operations: Operations, caller: Caller, result: Struct, age_ms: float) -> Struct:
    """Return the cached response for a retry that arrived ``age_ms`` after the first attempt.

    Grants are checked again, because they may have been released or stolen. Raises :class:`NotHeld` if the grant is no
    longer valid, and any error from the check itself.
    """
    result = reduce_expiry(result, age_ms)
    if isinstance(result, Grant):
        checked = await operations.check(caller, Check(name=result.name, token=result.token))
        if not checked.held:
            raise _grant_ended_error()
    if isinstance(result, BatchAnswer):
        return BatchAnswer(results=await _recheck_grants(operations, caller, result.results))
    return result


async def _recheck_grants(operations: Operations, caller: Caller, results: list[BatchResult]) -> list[BatchResult]:
    grants = {index: _lock_id(item) for index, item in enumerate(results) if _lock_id(item)}
    if not grants:
        return results
    request = Batch(operations=[CheckOne(lock_id=lock_id) for lock_id in grants.values()])
    updated = list(results)
    for index, checked in zip(grants, await operations.batch(caller, request), strict=True):
        if isinstance(checked, HoldfastError):
            raise checked
        if isinstance(checked, Checked) and not checked.held:
            problem = details_of(_grant_ended_error())
            updated[index] = BatchResult(status=problem.status, problem=problem)
    return updated


def _grant_ended_error() -> NotHeld:
    return NotHeld("the lock granted to the original request is no longer held: use a new Idempotency-Key")


def _lock_id(item: BatchResult) -> str:
    return "" if isinstance(item.result, UnsetType) else item.result.get("lock_id", "")


def reduce_expiry(result: Struct, age_ms: float) -> Struct:
    """Return the response with ``expires_in_ms`` reduced, so that it counts from the arrival of the retry."""
    if isinstance(result, BatchAnswer):
        results = [
            msgspec.structs.replace(item, result=_reduce_item_expiry(item.result, age_ms)) for item in result.results
        ]
        return BatchAnswer(results=results)
    if hasattr(result, "expires_in_ms"):
        return msgspec.structs.replace(result, expires_in_ms=_remaining_ms(result.expires_in_ms, age_ms))
    return result


def _reduce_item_expiry(result: dict[str, Any] | UnsetType, age_ms: float) -> dict[str, Any] | UnsetType:
    if isinstance(result, UnsetType) or "expires_in_ms" not in result:
        return result
    return {**result, "expires_in_ms": _remaining_ms(result["expires_in_ms"], age_ms)}


def _remaining_ms(expires_in_ms: int, age_ms: float) -> int:
    return max(int(expires_in_ms - age_ms), 0)
