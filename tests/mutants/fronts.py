"""Bugs in the handling of retried requests and of callers that send too many requests."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import nullcontext
from hashlib import blake2b
from math import inf

from msgspec import Struct

from holdfast.protocol.limits import REQUEST_ID_BYTES
from holdfast.protocol.tenants import Principal
from holdfast_router.http import idempotency
from holdfast_router.http.idempotency import CachedResult, IdempotencyCache
from holdfast_router.operations import Caller, locks, sessions
from holdfast_router.operations.requests import Done
from holdfast_shard.machine import Lock
from holdfast_shard.machine.handlers.acquire import Acquire
from holdfast_shard.machine.table.rows import SEEN_BY_RETRY, Answer

from .mutant import Mutant, Promise, Selection, patch

_IDEMPOTENCY = Selection(("tests/router/http/test_idempotency.py",))
_DRIFT = Selection(("tests/router/operations/test_drift.py",))
_LOST = Selection(("tests/router/operations/test_operations.py::test_keepalive_reports_lost_locks_until_acknowledged",))
_GIVEN_UP = Selection(("tests/router/operations/test_given_up.py",))
_COPIES = Selection(
    ("tests/router/operations/test_given_up.py::test_abandoning_a_request_keeps_the_grant_that_its_retry_received",),
    children=True,
)


async def _every_time(
    self: IdempotencyCache, caller: Caller, operation: str, asked: Struct, carry_out: Callable[[], Awaitable[Struct]]
) -> CachedResult:
    return CachedResult(await carry_out(), 0.0, lambda is_there: None)


async def _whatever_is_asked(
    self: IdempotencyCache, caller: Caller, operation: str, asked: Struct, carry_out: Callable[[], Awaitable[Struct]]
) -> CachedResult:
    return await _ONCE(self, caller, "", _ALIKE, carry_out)


def _of_the_tenant(principal: Principal, key: str) -> bytes:
    return blake2b(f"{principal.tenant}\0{key}".encode(), digest_size=REQUEST_ID_BYTES).digest()


def _as_if_clocks_agreed(self: Caller, until_ms: float) -> int:
    return max(int(until_ms - self.arrived_ms), 0)


def _tells_and_forgets(self: Acquire, lock: Lock, request: bytes, attempt: tuple[int, int]) -> Answer | None:
    answer = _AGAIN(self, lock, request, attempt)
    for hold in lock.holders:
        hold.flags &= ~SEEN_BY_RETRY
    return answer


_AGAIN = Acquire._handle_repeated_request
_ONCE = IdempotencyCache.run_once
_ALIKE = Done()

MUTANTS = (
    Mutant(
        "an Idempotency-Key not looked at", Promise.ONCE, patch(IdempotencyCache, "run_once", _every_time),
        (_IDEMPOTENCY,),
    ),
    Mutant(
        "another request under the same Idempotency-Key given the first one's answer", Promise.KEPT,
        patch(IdempotencyCache, "run_once", _whatever_is_asked), (_IDEMPOTENCY,),
    ),
    Mutant(
        "one Idempotency-Key for all API keys of a tenant", Promise.APART,
        patch(idempotency, "derive_request_id", _of_the_tenant), (_IDEMPOTENCY,),
    ),
    Mutant(
        "drift counts for a lease and not for the wait before it", Promise.ONE_HOLDER,
        patch(Caller, "expires_in_ms", _as_if_clocks_agreed), (_DRIFT,),
    ),
    Mutant(
        "a short lease is over when its caller hears of it after a long wait", Promise.FULL_TIME,
        patch(locks, "DRIFT_FRACTION_MAX", inf), (_DRIFT,),
    ),
    Mutant(
        "a keepalive does not say what a session has lost", Promise.TOLD,
        patch(sessions, "_lost_locks", lambda view, prefix: []), (_LOST,),
    ),
    Mutant(
        "a session that a late copy opened is taken for the first", Promise.ONE_HOLDER,
        patch(sessions, "_compute_incarnation", lambda views: b""),
        (Selection(("tests/router/grpc/test_operations.py::test_late_retry_does_not_revive_ended_session",), True),),
    ),
    Mutant(
        "more was lost than a keepalive names, and it does not say so", Promise.TOLD,
        patch(sessions, "_lists_all_lost", lambda view, known: True), (_LOST,),
    ),
    Mutant(
        "a refusal is repeated for ten minutes", Promise.REJECTED,
        patch(idempotency, "_is_cacheable", lambda error: True), (_IDEMPOTENCY,),
    ),
    Mutant(
        "a steal in vain is tried again under its Idempotency-Key", Promise.ONCE,
        patch(idempotency, "_is_cacheable", lambda error: error is None), (_IDEMPOTENCY,),
    ),
    Mutant(
        "what failed after something was changed calls itself definite", Promise.REJECTED,
        patch(sessions, "after_a_change", nullcontext), (_GIVEN_UP,),
    ),
    Mutant(
        "the first copy of a request takes back what the second was told of", Promise.KEPT,
        patch(Acquire, "_handle_repeated_request", _tells_and_forgets), (_COPIES,),
    ),
)  # fmt: skip
