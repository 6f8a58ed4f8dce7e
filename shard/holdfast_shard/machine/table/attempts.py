"""The attempts of one request that got the same hold (``docs/internals/protocol.md``, Request ids).

The caller of any attempt may rely on the hold, so it is freed only when all of them are cancelled.
"""

from __future__ import annotations

from typing import Final

from msgspec.msgpack import Decoder, encode

from .rows import SEEN_BY_RETRY, Hold, Session

ATTEMPTS_MAX: Final = 16
"""The most attempts that a hold lists. A hold that gets more can no longer be cancelled."""

Attempt = tuple[int, int]
"""The (client, seq) of an acquire."""

_DECODER: Final = Decoder(list[Attempt])


def attempts_of(hold: Hold) -> list[Attempt]:
    return _DECODER.decode(hold.attempts) if hold.attempts else []


def add_attempt(hold: Hold, retry: Attempt) -> None:
    """Record that a retry gets the hold. Call this before setting ``SEEN_BY_RETRY``."""
    earlier = attempts_of(hold) if hold.flags & SEEN_BY_RETRY else [_first_attempt(hold)]
    hold.attempts = encode([*earlier, retry]) if 0 < len(earlier) < ATTEMPTS_MAX else b""


def remove_attempt(hold: Hold, attempt: Attempt) -> None:
    others = [other for other in attempts_of(hold) if other != attempt]
    hold.attempts = encode(others) if others else b""


def _first_attempt(hold: Hold) -> Attempt:
    lease = hold.lease
    origin = lease.original_acquires.get(hold.token) if isinstance(lease, Session) else None
    return origin or (lease.client.number, hold.seq)
