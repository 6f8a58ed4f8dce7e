"""Support for the Idempotency-Key header. A retry gets the response of the first attempt, or waits for it if the first
attempt is still running. The code calls the attempts of one request its copies.

Each router caches responses per API key. If a retried acquire reaches another router, the shard group finds the
existing grant by the request id, which is derived from the Idempotency-Key.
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
from holdfast.protocol.errors import InvalidArgument, Overloaded, Unavailable
from holdfast.protocol.limits import BUSY_RETRY_MS, REQUEST_ID_BYTES
from holdfast.protocol.tenants import Principal

from ..meta.directory import Gone
from ..operations import Caller, Operations
from ..operations.callers import uncancel
from ..operations.error_statuses import IdempotencyConflict, problem_of
from ..operations.requests import Batch, Check, Checked, CheckOne, Grant
from .endpoints import BatchAnswer, BatchResult
from .problem_details import details_of

KEPT_MS: Final = 600_000.0
KEPT_MAX: Final = 100_000
"""The maximum number of cached responses across all tenants. Even at this limit, a tenant with no cached response may
add one."""
KEPT_PER_TENANT_MAX: Final = 10_000
"""The maximum number of cached responses per tenant. A new response evicts that tenant's oldest one."""
KEPT_BYTES_MAX: Final = 256 << 20
"""The memory limit for the cached responses of all tenants. Above it, tenants that use more than an equal share lose
their oldest responses."""
KEPT_BYTES_PER_TENANT_MAX: Final = 20 << 20
ANSWER_BYTES_MAX: Final = KEPT_BYTES_PER_TENANT_MAX // 4
"""The size limit of one cached response. A larger response is not cached, because it would evict too many others."""
_ENTRY_BYTES: Final = 1024
_DECODED_FACTOR: Final = 4
"""The ratio of a response's size in memory to its encoded size. A fixed overhead of ``_ENTRY_BYTES`` is added for each
response."""
LARGE_ANSWER_BYTES: Final = 256 << 10
LARGE_COPIES_AT_ONCE: Final = 2
LARGE_COPY_EVERY_MS: Final = 1000
"""The least time between two copies that get a large response, after the first ``LARGE_COPIES_AT_ONCE``. Copies do not
count against any quota, but the router encodes the response for each of them."""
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
        "answered_ms",
        "answers",
        "caller",
        "ended",
        "fingerprint",
        "is_told",
        "leaving",
        "listeners",
        "size",
        "task",
    )

    def __init__(self, caller: Caller, fingerprint: bytes, task: asyncio.Task[_Outcome]) -> None:
        self.caller = caller
        """The caller that sent the first attempt of the request. Any locks that the request acquires belong to this
        caller."""
        self.fingerprint = fingerprint
        self.task = task
        self.ended: HoldfastError | None = None
        """The error to report if the request was cancelled before it had a result."""
        self.listeners = 0
        """The number of attempts of this request whose clients are still waiting for the response."""
        self.is_told = False
        """True once at least one client has received the response."""
        self.leaving: asyncio.TimerHandle | None = None
        """The timer that abandons the request. It runs while no client is waiting and none has received the
        response."""
        self.size = 0
        """The memory that the outcome takes, or 0 if it has not been computed."""
        self.answers = 0
        self.answered_ms = 0.0
        """The number of attempts that were given the response, and the time when the last one got it."""

    def size_of(self, outcome: _Outcome) -> int:
        self.size = self.size or _size_of(outcome)
        return self.size

    def take_answer(self, answer: Struct) -> bool:
        """Count an attempt that gets the response and return True, or return False if a large one was just sent."""
        now_ms = 1000 * asyncio.get_running_loop().time()
        is_early = self.answers >= LARGE_COPIES_AT_ONCE and now_ms < self.answered_ms + LARGE_COPY_EVERY_MS
        if is_early and self.size_of(answer) > LARGE_ANSWER_BYTES:
            return False
        self.answers += 1
        self.answered_ms = now_ms
        return True


@dataclass(frozen=True, slots=True)
class First:
    """The result of a request's first attempt, as returned to that attempt or to a retry."""

    answer: Struct
    age_ms: float
    """The time between the arrival of the first attempt and the arrival of this one. It is 0 for the first attempt."""
    told: Callable[[bool], None]
    """A callback that must be called exactly once, with True if the client of this attempt received the response."""


class _OfTenant:
    """The cache's bookkeeping for one tenant. Each of the tenant's requests is either in flight or listed in
    ``answered``, oldest first."""

    __slots__ = ("answered", "kept_bytes", "under_way")

    def __init__(self) -> None:
        self.under_way = 0
        self.answered: OrderedDict[bytes, int] = OrderedDict()
        """The size of each cached response, by request id."""
        self.kept_bytes = 0


class FirstAnswers:
    """The cache of responses to requests that have an Idempotency-Key."""

    def __init__(self, on_refused: Callable[[int], None] = lambda tenant: None) -> None:
        """Create the cache. ``on_refused`` is called with the tenant of each request for which there is no room."""
        self._on_refused = on_refused
        self._entries: OrderedDict[bytes, _Entry] = OrderedDict()
        """The cache entries by request id, in order of arrival."""
        self._tenants: dict[int, _OfTenant] = {}
        self._kept_bytes = 0

    def knows(self, caller: Caller) -> bool:
        """Return whether a request with this caller's request id is in flight or has a cached response."""
        self._forget_old(caller.arrived_ms)
        return caller.request in self._entries

    async def once(
        self, caller: Caller, operation: str, asked: Struct, carry_out: Callable[[], Awaitable[Struct]]
    ) -> First:
        """Run the request unless an earlier attempt has already started it, and return the result of that first run.

        Errors that changed nothing are not cached. If all clients disconnect before any of them receives the response,
        the request is abandoned after ``ABANDONED_S``: a waiter leaves its queue and a grant is released.

        Raises :class:`IdempotencyConflict` if the key was used for a different request, :class:`Overloaded` if the
        tenant has too many requests in flight or repeats one with a large response too often, and an authentication
        error if the API key becomes invalid meanwhile.
        """
        self._forget_old(caller.arrived_ms)
        fingerprint = blake2b(operation.encode() + b"\0" + msgspec.msgpack.encode(asked), digest_size=16).digest()
        entry = self._entries.get(caller.request)
        if entry is None:
            entry = self._begin(caller, fingerprint, carry_out)
        elif entry.fingerprint != fingerprint:
            raise IdempotencyConflict("this Idempotency-Key was used for a different request: use a new key")
        entry.listeners += 1
        if entry.leaving is not None:
            entry.leaving.cancel()
            entry.leaving = None
        try:
            answer = await self._answer_of(entry)
            if isinstance(answer, HoldfastError):
                raise _copy_of(answer)
            if not entry.take_answer(answer):
                self._on_refused(caller.tenant)
                raise _sent_too_often()
        except BaseException:
            self._told(entry, False)
            raise
        return First(answer, caller.arrived_ms - entry.caller.arrived_ms, partial(self._told, entry))

    async def _answer_of(self, entry: _Entry) -> _Outcome:
        try:
            # Shield the task, so that later copies still get the result if the first client disconnects.
            return await asyncio.shield(entry.task)
        except asyncio.CancelledError:
            if entry.ended is None:
                raise
            uncancel()
        await asyncio.wait((entry.task,))
        if entry.task.cancelled():
            raise entry.ended
        return entry.task.result()

    def _told(self, entry: _Entry, is_there: bool) -> None:
        """Record that one attempt of the request has finished, and whether its client received the response."""
        entry.listeners -= 1
        if is_there:
            entry.is_told = True
            entry.caller.told(True)
        elif not entry.listeners and not entry.is_told and (entry.caller.untold or not entry.task.done()):
            entry.leaving = asyncio.get_running_loop().call_later(ABANDONED_S, self._give_up, entry)

    def _give_up(self, entry: _Entry) -> None:
        """Abandon a request that no client has retried in time: cancel it, or undo its grants."""
        entry.leaving = None
        if not entry.task.done():
            entry.ended = Unavailable("the request was cancelled because all its clients disconnected: try again")
            entry.ended.definite = False
            entry.task.cancel()
            return
        entry.caller.told(False)
        request = entry.caller.request
        if self._entries.get(request) is entry and request in self._tenants[entry.caller.tenant].answered:
            self._forget(request)

    def _begin(self, caller: Caller, fingerprint: bytes, carry_out: Callable[[], Awaitable[Struct]]) -> _Entry:
        mine = self._tenants.setdefault(caller.tenant, _OfTenant())
        if mine.under_way >= UNDER_WAY_PER_TENANT_MAX:
            text = f"{UNDER_WAY_PER_TENANT_MAX} requests with an Idempotency-Key are in flight for this tenant"
            self._on_refused(caller.tenant)
            raise Overloaded(text, BUSY_RETRY_MS)
        if mine.answered and (len(mine.answered) >= KEPT_PER_TENANT_MAX or len(self._entries) >= KEPT_MAX):
            self._forget(next(iter(mine.answered)))
            mine = self._tenants.setdefault(caller.tenant, mine)
        mine.under_way += 1
        task = asyncio.ensure_future(_awaited(carry_out))
        entry = self._entries[caller.request] = _Entry(caller, fingerprint, task)
        task.add_done_callback(partial(self._ended, caller.request, mine))
        return entry

    def key_gone(self, gone: Gone) -> None:
        """Cancel the requests in flight that use these invalidated API keys, and report the reason to their clients."""
        for entry in self._entries.values():
            if entry.caller.principal.key in gone and not entry.task.done():
                entry.ended = gone[entry.caller.principal.key]
                entry.task.cancel()

    def _ended(self, request: bytes, mine: _OfTenant, task: asyncio.Task[_Outcome]) -> None:
        outcome = None if task.cancelled() or task.exception() is not None else task.result()
        is_kept = outcome is not None and _is_kept(outcome if isinstance(outcome, HoldfastError) else None)
        size = self._entries[request].size_of(outcome) if is_kept and outcome is not None else 0
        mine.under_way -= 1
        mine.answered[request] = size
        mine.kept_bytes += size
        self._kept_bytes += size
        if not is_kept or size > ANSWER_BYTES_MAX:
            self._forget(request)
        while mine.kept_bytes > KEPT_BYTES_PER_TENANT_MAX:
            self._forget(next(iter(mine.answered)))
        while self._kept_bytes > KEPT_BYTES_MAX:
            self._forget(next(iter(self._over_its_share(mine).answered)))

    def _over_its_share(self, mine: _OfTenant) -> _OfTenant:
        """Return a tenant that uses more than an equal share of the cache's memory. Prefer ``mine`` if it is over its
        share, and otherwise choose the tenant that uses the most."""
        if mine.kept_bytes * len(self._tenants) > KEPT_BYTES_MAX:
            return mine
        return max(self._tenants.values(), key=lambda tenant: tenant.kept_bytes)

    def _forget(self, request: bytes) -> None:
        """Remove a completed request from the cache."""
        tenant = self._entries.pop(request).caller.tenant
        mine = self._tenants[tenant]
        size = mine.answered.pop(request)
        mine.kept_bytes -= size
        self._kept_bytes -= size
        if not mine.answered and not mine.under_way:
            del self._tenants[tenant]

    def _forget_old(self, now_ms: float) -> None:
        while self._entries:
            request, first = next(iter(self._entries.items()))
            caller = first.caller
            if now_ms - caller.arrived_ms < KEPT_MS or request not in self._tenants[caller.tenant].answered:
                return
            self._forget(request)

    def close(self) -> None:
        """Cancel all requests in flight and undo undelivered grants, because the router is stopping."""
        for entry in self._entries.values():
            entry.task.cancel()
            if entry.leaving is not None:
                entry.leaving.cancel()
                entry.caller.told(False)


def _sent_too_often() -> Overloaded:
    error = Overloaded("the large response to this request was just sent to other attempts", LARGE_COPY_EVERY_MS)
    error.definite = False
    return error


def _is_kept(error: HoldfastError | None) -> bool:
    """Return whether to cache this outcome. Errors that changed nothing and unknown outcomes are not cached, because a
    retry may succeed."""
    return error is None or (not error.definite and problem_of(error).http not in (429, 503, 504))


def _size_of(outcome: _Outcome) -> int:
    size = len(str(outcome)) if isinstance(outcome, HoldfastError) else len(msgspec.json.encode(outcome))
    return _ENTRY_BYTES + _DECODED_FACTOR * size


async def _awaited(carry_out: Callable[[], Awaitable[Struct]]) -> _Outcome:
    try:
        return await carry_out()
    except HoldfastError as error:
        return _copy_of(error)


def _copy_of(error: HoldfastError) -> HoldfastError:
    """Copy an error without its traceback, which would keep every request that raised it in memory."""
    copy = type(error).__new__(type(error))
    copy.args = error.args
    copy.__dict__.update(error.__dict__)
    return copy


_KEY: Final = re.compile(KEY_PATTERN)


def request_id(principal: Principal, key: str) -> bytes:
    """Derive the request id from an Idempotency-Key. Every router derives the same id.

    Raises :class:`InvalidArgument` if the key is malformed.
    """
    if len(key) > KEY_CHARS_MAX or not _KEY.fullmatch(key):
        raise InvalidArgument(
            f"Idempotency-Key must be 1 to {KEY_CHARS_MAX} ASCII characters, and must be quoted if it contains spaces"
        )
    text = f"{principal.tenant}\0{principal.request_scope}\0{key}"
    return blake2b(text.encode(), digest_size=REQUEST_ID_BYTES).digest()


async def told_again(operations: Operations, caller: Caller, answer: Struct, age_ms: float) -> Struct:
    """Return the cached response for a retry that arrived ``age_ms`` after the first attempt.

    Grants are checked again, because they may have been released or stolen. Raises :class:`NotHeld` if the grant is no
    longer valid, and any error from the check itself.
    """
    answer = aged(answer, age_ms)
    if isinstance(answer, Grant):
        checked = await operations.check(caller, Check(name=answer.name, token=answer.token))
        if not checked.held:
            raise _over()
    if isinstance(answer, BatchAnswer):
        return BatchAnswer(results=await _checked(operations, caller, answer.results))
    return answer


async def _checked(operations: Operations, caller: Caller, results: list[BatchResult]) -> list[BatchResult]:
    grants = {at: _lock_id(one) for at, one in enumerate(results) if _lock_id(one)}
    if not grants:
        return results
    asked = Batch(operations=[CheckOne(lock_id=lock_id) for lock_id in grants.values()])
    found = list(results)
    for at, checked in zip(grants, await operations.batch(caller, asked), strict=True):
        if isinstance(checked, HoldfastError):
            raise checked
        if isinstance(checked, Checked) and not checked.held:
            problem = details_of(_over())
            found[at] = BatchResult(status=problem.status, problem=problem)
    return found


def _over() -> NotHeld:
    return NotHeld("the lock granted to the original request is no longer held: use a new Idempotency-Key")


def _lock_id(one: BatchResult) -> str:
    return "" if isinstance(one.result, UnsetType) else one.result.get("lock_id", "")


def aged(answer: Struct, age_ms: float) -> Struct:
    """Return the response with ``expires_in_ms`` reduced, so that it counts from the arrival of the retry."""
    if isinstance(answer, BatchAnswer):
        results = [msgspec.structs.replace(one, result=_sooner(one.result, age_ms)) for one in answer.results]
        return BatchAnswer(results=results)
    if hasattr(answer, "expires_in_ms"):
        return msgspec.structs.replace(answer, expires_in_ms=_left(answer.expires_in_ms, age_ms))
    return answer


def _sooner(result: dict[str, Any] | UnsetType, age_ms: float) -> dict[str, Any] | UnsetType:
    if isinstance(result, UnsetType) or "expires_in_ms" not in result:
        return result
    return {**result, "expires_in_ms": _left(result["expires_in_ms"], age_ms)}


def _left(expires_in_ms: int, age_ms: float) -> int:
    return max(int(expires_in_ms - age_ms), 0)
