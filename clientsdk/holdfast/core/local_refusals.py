"""Reports the operations that a client or an agent rejects itself, so that the tenant's usage includes them."""

from __future__ import annotations

from typing import Final

from holdfast.protocol.frames import encode
from holdfast.protocol.messages import LOCAL_REFUSALS_MAX, Msg

from .runtime import Runtime

REPORT_GAP_MS: Final = 1000.0
"""The shortest time between two reports."""


class LocalRefusals:
    """The rejections that have not been reported yet. A report is sent at most once, and has no response."""

    def __init__(self) -> None:
        self.is_accepted = False
        """Whether the connected router accepts reports."""
        self._counts: dict[str, int] = {}
        self._is_pausing = False

    def add(self, runtime: Runtime, cause: str) -> None:
        """Count a rejection, whose cause is ``forbidden`` or ``overloaded``."""
        self._counts[cause] = min(self._counts.get(cause, 0) + 1, LOCAL_REFUSALS_MAX)
        self.report(runtime)

    def report(self, runtime: Runtime) -> None:
        """Send the counts, unless they have to wait for the end of the gap or for a router that accepts them."""
        if self._counts and self.is_accepted and runtime.connected and not self._is_pausing:
            counts, self._counts, self._is_pausing = self._counts, {}, True
            runtime.driver.send(Msg.REJECTED, 0, 0, encode(counts))
            runtime.after(REPORT_GAP_MS, lambda: self._resume(runtime))

    def _resume(self, runtime: Runtime) -> None:
        self._is_pausing = False
        self.report(runtime)
