"""A per-tenant limit on the memory used by request bodies that are still being received."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

from starlette.types import Message

from holdfast_common.protocol.errors import Overloaded
from holdfast_common.protocol.limits import BUSY_RETRY_MS

from .head import Request

TENANT_BYTES_MAX: Final = 32 << 20
SMALL_BODY_BYTES: Final = 4 << 10
"""A body up to this size is never rejected, so that holders can always renew and release their locks."""


class ArrivingBodies:
    def __init__(self, on_refused: Callable[[int], None] = lambda tenant: None) -> None:
        """Create the limit. ``on_refused`` is called with the tenant of each request that is rejected."""
        self._on_refused = on_refused
        self._bytes: Counter[int] = Counter()
        """The number of bytes received so far, by tenant."""

    @contextmanager
    def track(self, tenant: int, request: Request) -> Iterator[None]:
        """Count the bytes that the request receives inside the block. A read that exceeds the limit raises
        ``Overloaded``."""
        receive, size = request.receive, 0

        async def receive_counted() -> Message:
            nonlocal size
            message = await receive()
            chunk_bytes = len(message.get("body", b""))
            size += chunk_bytes
            self._bytes[tenant] += chunk_bytes
            if size > SMALL_BODY_BYTES and self._bytes[tenant] > TENANT_BYTES_MAX:
                text = f"this tenant's incomplete request bodies exceed {TENANT_BYTES_MAX} bytes on this router"
                self._on_refused(tenant)
                raise Overloaded(text, BUSY_RETRY_MS)
            return message

        request.receive = receive_counted
        try:
            yield
        finally:
            request.receive = receive
            self._bytes[tenant] -= size
            if not self._bytes[tenant]:
                del self._bytes[tenant]
