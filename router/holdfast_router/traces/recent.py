"""The latest traced requests of each tenant, in the router's memory."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from typing import Final

import msgspec

from holdfast.servers.spans import Span

KEPT_PER_TENANT_MAX: Final = 100
"""Of requests that waited for a lock or failed, and as many of the others, which are far more frequent."""
KEPT_MAX: Final = 4_000
"""Of all tenants. Beyond, the one with the most loses its oldest."""


class Trace(msgspec.Struct, eq=False):
    """One traced request. Several may have the same trace id: the caller's trace may be larger."""

    tenant: int
    front: str
    """``sdk``, ``http`` or ``grpc``."""
    root: Span
    """The router's span of the whole request."""
    spans: list[Span]
    """All, each after its parent. ``end_ns`` is 0 while one is open."""
    request_id: str = ""
    lock: str = ""
    outcome: str = "waiting"
    contended: bool = False
    """Whether it stood in the queue of a lock."""
    kept: bool = False

    @property
    def trace_id(self) -> str:
        return f"{self.root.trace_id:032x}"


class RecentTraces:
    """Callers choose trace ids and request ids, so those mean something only together with the tenant."""

    def __init__(self) -> None:
        self._queues: dict[tuple[int, bool], deque[Trace]] = {}
        self._count = 0

    def add(self, trace: Trace) -> None:
        """Once; it may still change afterwards."""
        if trace.kept:
            return
        trace.kept = True
        queues, key = self._queues, (trace.tenant, trace.contended or bool(trace.root.error))
        queues.setdefault(key, deque()).append(trace)
        if len(queues[key]) <= KEPT_PER_TENANT_MAX:
            if self._count < KEPT_MAX:
                self._count += 1
                return
            key = max(queues, key=lambda each: len(queues[each]))
        queues[key].popleft()
        if not queues[key]:
            del queues[key]

    def latest(self, tenant: int | None) -> list[Trace]:
        """Newest first. None stands for all tenants."""
        found = [trace for key, queue in self._queues.items() if tenant in (None, key[0]) for trace in queue]
        return sorted(found, key=lambda trace: -trace.root.start_ns)

    def find(self, tenant: int | None, wanted: str) -> list[Trace]:
        """Likewise, those with this trace id or request id."""
        return [each for each in self.latest(tenant) if wanted and wanted in (each.trace_id, each.request_id)]

    def forget(self, tenants: Iterable[int]) -> None:
        """These tenants were deleted."""
        for tenant in tenants:
            for notable in (False, True):
                self._count -= len(self._queues.pop((tenant, notable), ()))
