"""The attempts of one request that got the same hold (``docs/internals/protocol.md``, Request ids).

The caller of any attempt may rely on the hold, so it is freed only when all of them are cancelled.
"""

from __future__ import annotations

from typing import Final

from .rows import SEEN_BY_RETRY, Hold, Session

ATTEMPTS_MAX: Final = 16
"""The most attempts that a hold lists. A hold that gets more can no longer be cancelled."""

# Stored by position. Any change to the fields needs a new level.
Attempt = tuple[int, int]
"""The (client, seq) of an acquire."""


def with_attempt(hold: Hold, listed: list[Attempt], retry: Attempt) -> list[Attempt]:
    """Return the attempts that a hold lists once a retry gets it. Call this before setting ``SEEN_BY_RETRY``."""
    earlier = listed if hold.flags & SEEN_BY_RETRY else [_first_attempt(hold)]
    return [*earlier, retry] if 0 < len(earlier) < ATTEMPTS_MAX else []


def _first_attempt(hold: Hold) -> Attempt:
    lease = hold.lease
    origin = lease.original_acquires.get(hold.token) if isinstance(lease, Session) else None
    return origin or (lease.client.number, hold.seq)
