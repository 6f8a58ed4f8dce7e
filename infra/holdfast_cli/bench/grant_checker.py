"""Check the grants that a load receives for mutual exclusion and rising tokens."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field


@dataclass(slots=True)
class _Name:
    highest: int = 0
    holders: dict[int, tuple[int, float]] = field(default_factory=dict)
    """The permits and the expiry time of each holder, by token.

    The expiry time is the one that came with the grant. Renewals are ignored, so that no violation is reported wrongly.
    """

    def permits_at(self, now_s: float) -> int:
        return sum(permits for permits, until_s in self.holders.values() if until_s > now_s)


class GrantChecker:
    """A checker for the grants of one tenant.

    A holder is added after its grant arrives and removed before its release is sent. Any overlap that the checker sees
    is therefore a real violation.
    """

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._names: dict[str, _Name] = {}

    def granted(self, name: str, token: int, until_s: float, permits: int = 1, capacity: int = 1) -> str:
        """Record a grant that lasts until ``until_s``. Return the violation that it causes, or an empty string."""
        seen = self._names.get(name) or self._names.setdefault(name, _Name())
        held = seen.permits_at(self._clock()) if seen.holders else 0
        fault = ""
        if token in seen.holders or held + permits > capacity:
            tokens = ", ".join(map(str, sorted(seen.holders)))
            fault = f"granted twice: {name!r} with token {token} while held by {tokens} ({held} of {capacity} held)"
        elif capacity == 1 and token <= seen.highest:
            fault = f"the token did not increase: {name!r} has {token} after {seen.highest}"
        if token > seen.highest:
            seen.highest = token
        seen.holders[token] = (permits, until_s)
        return fault

    def granted_all(self, tokens: Mapping[str, int], until_s: float) -> str:
        """Record the grants of a set of locks. Return one violation that they cause, or an empty string."""
        return min(filter(None, [self.granted(name, token, until_s) for name, token in tokens.items()]), default="")

    def holders(self, name: str) -> set[int]:
        """Return the tokens under which the lock is certainly held now."""
        seen, now_s = self._names.get(name), self._clock()
        return {token for token, (_, until_s) in seen.holders.items() if until_s > now_s} if seen else set()

    def release(self, name: str, token: int) -> None:
        if seen := self._names.get(name):
            seen.holders.pop(token, None)

    def release_all(self, tokens: Mapping[str, int]) -> None:
        for name, token in tokens.items():
            self.release(name, token)

    def forget(self, name: str) -> None:
        """Drop the record of a name that will never be granted again."""
        self._names.pop(name, None)
