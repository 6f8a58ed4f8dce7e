"""The caller of a request over HTTP or gRPC: its API key, and when the request came."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from hashlib import blake2b
from math import ceil

from msgspec import Struct, field
from msgspec.structs import replace

from holdfast._util.clock import boottime_ms
from holdfast.core.lease import DRIFT
from holdfast.protocol.tenants import Principal


class Caller(Struct, frozen=True):
    principal: Principal
    arrived_ms: float
    """When the request came, on the router's clock that runs through suspend. Times in answers count from here."""
    address: str = ""
    """Its address, for the audit log."""
    request: bytes = b""
    """The request id: 16 bytes, the same for each copy of the request through any router, or empty."""
    untold: list[Callable[[], object]] = field(default_factory=list)
    """Functions that take back grants which the caller was never told of. Copies of a caller share the list."""

    @property
    def tenant(self) -> int:
        return self.principal.tenant

    def elapsed_ms(self) -> float:
        return boottime_ms() - self.arrived_ms

    def heard(self) -> Caller:
        """The same caller, with a request that came now. Of a stream, the latest message counts."""
        return replace(self, arrived_ms=boottime_ms())

    def part(self, at: int) -> Caller:
        """The same caller for one operation of a batch, with a request id of its own."""
        if not self.request:
            return self
        return replace(self, request=blake2b(self.request + at.to_bytes(4, "big"), digest_size=16).digest())

    def expires_in_ms(self, until_ms: float) -> int:
        """Time left on the caller's clock, which may drift from the router's by ``DRIFT``."""
        return max(int((until_ms - self.arrived_ms) * (1.0 - DRIFT)), 0)

    def drift_ms(self, now_ms: float) -> int:
        """How much longer a lease has to be to make up for drift since the request came."""
        return ceil((now_ms - self.arrived_ms) * DRIFT / (1.0 - DRIFT) ** 2)

    def told(self, is_there: bool) -> None:
        """Whether the caller got the answer. If not, its grants are taken back."""
        while self.untold:
            take_back = self.untold.pop()
            if not is_there:
                take_back()


def uncancel() -> None:
    """End a cancellation that was caught."""
    task = asyncio.current_task()
    if task is not None and task.cancelling():
        task.uncancel()
