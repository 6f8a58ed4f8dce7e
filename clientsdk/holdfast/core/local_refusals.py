"""Reports the calls that fail in a client or an agent, so that the tenant's usage includes them.

Servers see only attempts. The client alone knows whether a rejected attempt was the last one of its call.
"""

from __future__ import annotations

from typing import Final

from holdfast.errors import OutcomeUnknown, Overloaded, QuotaExceeded, Throttled, Unavailable
from holdfast_common.protocol.frames import encode
from holdfast_common.protocol.messages import LOCAL_REFUSALS_GAP_MS, LOCAL_REFUSALS_MAX, Msg
from holdfast_common.protocol.usage import OTHER_LIMIT, SHARE_REFUSALS

from .runtime import Runtime

_CAUSES: Final = {Overloaded: "overloaded", Unavailable: "unavailable", OutcomeUnknown: "outcome_unknown"}


def failure_cause(error: BaseException) -> str:
    """Return the cause under which a call that has failed with ``error`` counts as a refusal, or an empty string."""
    if isinstance(error, QuotaExceeded):
        return error.which if error.which in SHARE_REFUSALS else OTHER_LIMIT
    return error.quota if isinstance(error, Throttled) else _CAUSES.get(type(error), "")


class Step:
    """The base of a waiter for one of a call's several requests. Its failure need not be that of the call."""

    __slots__ = ()


class LocalRefusals:
    """The rejections that have not been reported yet. A report is sent at most once, and has no response."""

    def __init__(self) -> None:
        self.router_accepts_reports = False
        """Whether the connected router accepts reports."""
        self._counts: dict[str, int] = {}
        self._is_pausing = False

    def add(self, runtime: Runtime, cause: str) -> None:
        """Count a failed call, unless ``cause`` is empty."""
        if cause:
            self._counts[cause] = min(self._counts.get(cause, 0) + 1, LOCAL_REFUSALS_MAX)
            self.report(runtime)

    @property
    def is_pending(self) -> bool:
        """Whether there are counts that the router would accept."""
        return self.router_accepts_reports and bool(self._counts)

    def report(self, runtime: Runtime) -> None:
        """Send the counts, unless they have to wait for the end of the gap or for a router that accepts them.

        The transport sends the last report of a client that is closing, and waits until it is written.
        """
        if not self._is_pausing and not runtime.closing and self.send(runtime):
            self._is_pausing = True
            runtime.after(LOCAL_REFUSALS_GAP_MS, lambda: self._resume(runtime))

    def send(self, runtime: Runtime) -> bool:
        """Send the counts without waiting for the end of the gap. Return whether a report was sent."""
        if not (self.is_pending and runtime.connected):
            return False
        counts, self._counts = self._counts, {}
        runtime.driver.send(Msg.REJECTED, 0, 0, encode(counts))
        runtime.driver.flush_soon()
        return True

    def _resume(self, runtime: Runtime) -> None:
        self._is_pausing = False
        self.report(runtime)
