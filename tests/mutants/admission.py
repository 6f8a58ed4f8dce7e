"""Bugs in the routers' quota enforcement and in the SDK's handling of it."""

from __future__ import annotations

from dataclasses import replace

from holdfast.core import read_channel
from holdfast.core.channel import Batch, ReadChannel, WriteChannel
from holdfast.protocol import frames
from holdfast.protocol.frames import PRIORITY, Options
from holdfast.protocol.messages import Refusal
from holdfast.protocol.tenants import Quotas
from holdfast_router.admission.decision import Decision, Later
from holdfast_router.admission.limiter import LocalLimiter, RateLimiter, TokenBucket
from holdfast_router.admission.rate_tokens import RateTokenCache, Row, _Account
from holdfast_router.dispatch import group
from holdfast_shard.machine import inspection

from .mutant import Mutant, Promise, Selection, patch

_BUCKET = Selection(("tests/router/admission/test_bucket.py",))
_RATE_TOKENS = Selection(("tests/router/admission/test_rate_tokens.py",))
_THROTTLED = Selection(("tests/sdk/core/test_throttled.py",))
_RATE_LIMITER = Selection(("tests/router/admission/test_rate_limiter.py",))
_DISPATCH = Selection(("tests/router/dispatch/test_group_overload.py",))
_LOOKS = Selection(("tests/shard/machine/test_rows_looked_at.py",))
_PRIORITY = Selection(("tests/protocol/test_priority.py",))


def _takes_from_nothing(self: TokenBucket, operations: int, now: float) -> bool:
    _TAKE(self, 0, now)
    self.tokens = max(self.tokens - operations, 0.0)
    return True


def _starts_full_again(self: TokenBucket, rate: float, burst: float, now: float) -> None:
    self.__init__(rate, burst, now)  # type: ignore[misc]


def _admits_the_whole_quota(self: LocalLimiter, tenant: int, quotas: Quotas, now: float) -> TokenBucket:
    self.routers = 1
    return _BUCKET_OF(self, tenant, quotas, now)


def _keeps_what_was_overdrawn_to_itself(self: RateTokenCache, tenant: int, account: _Account, now: float) -> Row | None:
    row = _ROW(self, tenant, account, now)
    return replace(row, spent=min(row.spent, 0)) if row is not None else None


def _keeps_priority_to_itself(self: RateTokenCache, tenant: int, account: _Account, now: float) -> Row | None:
    row = _ROW(self, tenant, account, now)
    return replace(row, exempt=0) if row is not None else None


def _forgets_who_waits(self: RateTokenCache) -> list[object]:
    _CLOSE(self)
    return []


def _has_no_priority(
    self: RateLimiter, tenant: int, operations: int, lane: int = 0, *, priority: bool = False
) -> Decision | Later:
    return _ASK(self, tenant, operations, lane)


def _prefers_every_end(kind: int, options: Options | None, *, token: int | None = None, vouched: bool = False) -> bool:
    return kind in PRIORITY


_ASK, _TAKE = RateLimiter.ask, TokenBucket.take
_BUCKET_OF, _ROW, _CLOSE = LocalLimiter.bucket, RateTokenCache._row, RateTokenCache.close


# The SDK.


def _is_sure_of_every_copy(self: ReadChannel, batch: Batch, refusal: Refusal) -> None:
    batch.maybe = False
    _THROTTLE(self, batch, refusal)


def _watermark_of_the_whole_ones(self: WriteChannel) -> int:
    watermark = next(iter(self._unanswered), self.next_seq)
    return min(watermark, *self._pinned) if self._pinned else watermark


def _lets_newcomers_through(self: ReadChannel, refusal: Refusal) -> None:
    _HOLD_BACK(self, refusal)
    self.free_ms = 0.0


_THROTTLE, _HOLD_BACK = ReadChannel._throttled, ReadChannel.hold_back


MUTANTS = (
    Mutant(
        "an empty bucket admits", Promise.COUNTED, patch(TokenBucket, "take", _takes_from_nothing), (_BUCKET,),
    ),
    Mutant(
        "a changed quota fills the bucket", Promise.COUNTED, patch(TokenBucket, "resize", _starts_full_again),
        (_BUCKET,),
    ),
    Mutant(
        "what is never refused is not charged", Promise.COUNTED,
        patch(TokenBucket, "charge", lambda self, operations, now: None), (_BUCKET, _RATE_TOKENS),
    ),
    Mutant(
        "every router admits the whole quota", Promise.COUNTED, patch(LocalLimiter, "bucket", _admits_the_whole_quota),
        (_BUCKET,),
    ),
    Mutant(
        "what ended stays in flight", Promise.COUNTED,
        patch(RateLimiter, "ended", lambda self, *ended: None), (_RATE_LIMITER,),
    ),
    Mutant(
        "what a router overdrew is not told", Promise.COUNTED,
        patch(RateTokenCache, "_row", _keeps_what_was_overdrawn_to_itself), (_RATE_TOKENS,),
    ),
    Mutant(
        "what is never refused is not told", Promise.COUNTED,
        patch(RateTokenCache, "_row", _keeps_priority_to_itself),
        (_RATE_TOKENS,),
    ),
    Mutant(
        "a second burst after an outage", Promise.COUNTED, patch(RateTokenCache, "reopen", lambda self, ceilings: None),
        (_RATE_TOKENS,),
    ),
    Mutant(
        "who waits for Redis is forgotten with it", Promise.ANSWERED,
        patch(RateTokenCache, "close", _forgets_who_waits), (_RATE_TOKENS,),
    ),
    Mutant(
        "releases refused when the quota is used up", Promise.NOTHING_LEFT, patch(RateLimiter, "ask", _has_no_priority),
        (_RATE_LIMITER,),
    ),
    Mutant(
        "lists charged as one operation", Promise.IN_TURN,
        patch(RateLimiter, "looked", lambda self, tenant, rows: None),
        (_RATE_LIMITER,),
    ),
    Mutant(
        "lists free of charge for who does not wait", Promise.IN_TURN,
        patch(group, "looked_at", lambda kinds, answers: 0), (_DISPATCH,),
    ),
    Mutant(
        "nodes do not say what lists looked at", Promise.IN_TURN,
        patch(inspection, "_counted", lambda answer, before, budget: answer), (_LOOKS,),
    ),
    Mutant(
        "routers never refuse the end of another's session", Promise.COUNTED,
        patch(frames, "is_priority", _prefers_every_end), (_PRIORITY,),
    ),
    Mutant(
        "the end of another's session sent apart with releases", Promise.NOTHING_LEFT,
        patch(read_channel, "is_priority", _prefers_every_end),
        (_THROTTLED,),
    ),
    Mutant(
        "releases wait with what was throttled", Promise.NOTHING_LEFT,
        patch(ReadChannel, "_part", lambda self, batch: None), (_THROTTLED,),
    ),
    Mutant(
        "throttled although an earlier copy may live", Promise.REJECTED,
        patch(ReadChannel, "_throttled", _is_sure_of_every_copy), (_THROTTLED,),
    ),
    Mutant(
        "the watermark passes what left a throttled section", Promise.ONCE,
        patch(WriteChannel, "watermark", property(_watermark_of_the_whole_ones)), (_THROTTLED,),
    ),
    Mutant(
        "newcomers do not wait behind what was throttled", Promise.IN_TURN,
        patch(ReadChannel, "hold_back", _lets_newcomers_through), (_THROTTLED,),
    ),
)  # fmt: skip
