"""A bound on the memory of request bodies that are still arriving."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from starlette.types import Message

from holdfast.protocol.errors import Overloaded
from holdfast.protocol.limits import BUSY_RETRY_MS

from .request import Request

TENANT_BYTES_MAX: Final = 32 << 20
SMALL_BODY_BYTES: Final = 4 << 10
"""A body up to this size is never refused, so that holders can always renew and release."""


class ArrivingBodies:
    def __init__(self) -> None:
        self._bytes: Counter[int] = Counter()
        """Bytes received so far, by tenant."""

    @contextmanager
    def counted(self, tenant: int, request: Request) -> Iterator[None]:
        """Count what the request receives within the block. Receiving raises ``Overloaded`` above the limit."""
        receive, size = request.receive, 0

        async def receive_counted() -> Message:
            nonlocal size
            message = await receive()
            more = len(message.get("body", b""))
            size += more
            self._bytes[tenant] += more
            if size > SMALL_BODY_BYTES and self._bytes[tenant] > TENANT_BYTES_MAX:
                text = f"a tenant's unfinished request bodies may have at most {TENANT_BYTES_MAX} bytes at a router"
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
