"""Idempotency-Key: a repeated request gets the first answer, or waits for it together with the first copy.

Answers are kept per router and API key. Through another router, an acquire finds its own grant by the request id, which
is derived from the key.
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
"""Answers kept, of all tenants. A tenant without any may have one more."""
KEPT_PER_TENANT_MAX: Final = 10_000
"""Answers kept per tenant. A new one replaces the tenant's own oldest."""
KEPT_BYTES_MAX: Final = 256 << 20
"""Memory for the answers of all tenants. Beyond, tenants with more than an even share lose their oldest."""
KEPT_BYTES_PER_TENANT_MAX: Final = 20 << 20
ANSWER_BYTES_MAX: Final = KEPT_BYTES_PER_TENANT_MAX // 4
"""A larger answer is not kept, because it would displace too many others."""
_ENTRY_BYTES: Final = 1024
_DECODED_FACTOR: Final = 4
"""An answer counts as its entry and so many times its encoded size, which is about what its objects take."""
UNDER_WAY_PER_TENANT_MAX: Final = 4_096
"""They have a limit of their own, because they go on when their callers have gone."""
KEY_PATTERN: Final = r'[!-~]+|"[ -~]*"'
KEY_CHARS_MAX: Final = 255
ABANDONED_S: Final = 5.0
"""How long a request goes on after its last caller has gone: longer than one that does not wait takes."""


_Outcome = Struct | HoldfastError


class _Entry:
    __slots__ = ("caller", "ended", "fingerprint", "is_told", "leaving", "listeners", "task")

    def __init__(self, caller: Caller, fingerprint: bytes, task: asyncio.Task[_Outcome]) -> None:
        self.caller = caller
        """The caller of the first copy. Grants belong to it."""
        self.fingerprint = fingerprint
        self.task = task
        self.ended: HoldfastError | None = None
        """Why it was cancelled before it had an answer."""
        self.listeners = 0
        """Copies whose callers wait for the answer."""
        self.is_told = False
        """Whether a caller has got the answer."""
        self.leaving: asyncio.TimerHandle | None = None
        """Runs while no caller waits and none has got the answer."""


@dataclass(frozen=True, slots=True)
class First:
    """The first answer, for one copy of the request."""

    answer: Struct
    age_ms: float
    """Age of the first copy when this one came; 0 for the first."""
    told: Callable[[bool], None]
    """Call it once, with whether this copy's caller got the answer."""


class _OfTenant:
    """Invariant: an entry is in flight, or stands in ``answered``, oldest answer first."""

    __slots__ = ("answered", "kept_bytes", "under_way")

    def __init__(self) -> None:
        self.under_way = 0
        self.answered: OrderedDict[bytes, int] = OrderedDict()
        """The size of each answer, by request id."""
        self.kept_bytes = 0


class FirstAnswers:
    def __init__(self) -> None:
        self._entries: OrderedDict[bytes, _Entry] = OrderedDict()
        """In the order in which they came."""
        self._tenants: dict[int, _OfTenant] = {}
        self._kept_bytes = 0

    def knows(self, caller: Caller) -> bool:
        """Whether ``caller.request`` has come before, and is in flight or answered."""
        self._forget_old(caller.arrived_ms)
        return caller.request in self._entries

    async def once(
        self, caller: Caller, operation: str, asked: Struct, carry_out: Callable[[], Awaitable[Struct]]
    ) -> First:
        """The answer to ``caller.request``. What was refused and changed nothing is not kept. Raises
        :class:`IdempotencyConflict` for a key that another request had, :class:`Overloaded` when the tenant has too
        many in flight, and what ended the API key meanwhile.

        When the callers of all copies are gone and none was told, it is given up after ``ABANDONED_S``: what waits
        leaves its queue, and what was granted is taken back."""
        self._forget_old(caller.arrived_ms)
        fingerprint = blake2b(operation.encode() + b"\0" + msgspec.msgpack.encode(asked), digest_size=16).digest()
        entry = self._entries.get(caller.request)
        if entry is None:
            entry = self._begin(caller, fingerprint, carry_out)
        elif entry.fingerprint != fingerprint:
            raise IdempotencyConflict("this Idempotency-Key was used for another request: use a new one")
        entry.listeners += 1
        if entry.leaving is not None:
            entry.leaving.cancel()
            entry.leaving = None
        try:
            answer = await self._answer_of(entry)
            if isinstance(answer, HoldfastError):
                raise _copy_of(answer)
        except BaseException:
            self._told(entry, False)
            raise
        return First(answer, caller.arrived_ms - entry.caller.arrived_ms, partial(self._told, entry))

    async def _answer_of(self, entry: _Entry) -> _Outcome:
        try:
            # The first caller may have gone, but later copies still get the answer.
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
        """A copy has ended."""
        entry.listeners -= 1
        if is_there:
            entry.is_told = True
            entry.caller.told(True)
        elif not entry.listeners and not entry.is_told and (entry.caller.untold or not entry.task.done()):
            entry.leaving = asyncio.get_running_loop().call_later(ABANDONED_S, self._give_up, entry)

    def _give_up(self, entry: _Entry) -> None:
        """No further copy came in time."""
        entry.leaving = None
        if not entry.task.done():
            entry.ended = Unavailable("every caller of this request had gone, so it was cancelled: try again")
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
        """Cancel requests in flight with these API keys, and tell their callers why."""
        for entry in self._entries.values():
            if entry.caller.principal.key in gone and not entry.task.done():
                entry.ended = gone[entry.caller.principal.key]
                entry.task.cancel()

    def _ended(self, request: bytes, mine: _OfTenant, task: asyncio.Task[_Outcome]) -> None:
        outcome = None if task.cancelled() or task.exception() is not None else task.result()
        is_kept = outcome is not None and _is_kept(outcome if isinstance(outcome, HoldfastError) else None)
        size = _size_of(outcome) if is_kept and outcome is not None else 0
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
        """Return a tenant that uses more than an even share of the memory: ``mine`` if it does, or the largest."""
        if mine.kept_bytes * len(self._tenants) > KEPT_BYTES_MAX:
            return mine
        return max(self._tenants.values(), key=lambda tenant: tenant.kept_bytes)

    def _forget(self, request: bytes) -> None:
        """One that is answered."""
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
        """The router stops."""
        for entry in self._entries.values():
            entry.task.cancel()
            if entry.leaving is not None:
                entry.leaving.cancel()
                entry.caller.told(False)


def _is_kept(error: HoldfastError | None) -> bool:
    """An error that changed nothing is not kept, and neither is an unknown outcome: a retry may succeed."""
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
    """The same on every router. Raises :class:`InvalidArgument`."""
    if len(key) > KEY_CHARS_MAX or not _KEY.fullmatch(key):
        raise InvalidArgument(
            f"an Idempotency-Key is 1 to {KEY_CHARS_MAX} ASCII characters, without blanks unless it stands in quotes"
        )
    text = f"{principal.tenant}\0{principal.key}\0{key}"
    return blake2b(text.encode(), digest_size=REQUEST_ID_BYTES).digest()


async def told_again(operations: Operations, caller: Caller, answer: Struct, age_ms: float) -> Struct:
    """The first answer, for a copy that came ``age_ms`` later. Granted locks are checked, because they may have been
    released or stolen. Raises :class:`NotHeld`, and errors of the check."""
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
    return NotHeld("the lock that this request was granted at first is no longer held: use a new Idempotency-Key")


def _lock_id(one: BatchResult) -> str:
    return "" if isinstance(one.result, UnsetType) else one.result.get("lock_id", "")


def aged(answer: Struct, age_ms: float) -> Struct:
    """The answer with ``expires_in_ms`` counted from the arrival of the later copy."""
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
