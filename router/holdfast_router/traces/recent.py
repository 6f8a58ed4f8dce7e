"""The latest traced requests of each tenant, in the router's memory."""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Iterable
from typing import Final

import msgspec

from holdfast.servers.telemetry.tracing import Span

KEPT_PER_TENANT_MAX: Final = 100
"""Of requests that waited for a lock or failed, and as many of the others, which are far more frequent."""
KEPT_MAX: Final = 4_000
"""Of all tenants. Beyond, the one with the most loses its oldest."""

_Key = tuple[int, bool]
"""A tenant, and whether the requests waited or failed."""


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
        self._queues: dict[_Key, deque[Trace]] = {}
        self._by_length: list[OrderedDict[_Key, None]] = [OrderedDict() for _ in range(KEPT_PER_TENANT_MAX + 1)]
        """Finds the longest queue without a look at thousands of tenants."""
        self._count = 0

    def add(self, trace: Trace) -> None:
        """Once; it may still change afterwards."""
        if trace.kept:
            return
        trace.kept = True
        key = trace.tenant, trace.contended or bool(trace.root.error)
        queue = self._take(key)
        queue.append(trace)
        self._put(key, queue)
        if self._count > KEPT_MAX:
            key = next(key for keys in filter(None, reversed(self._by_length)) for key in keys)
            queue = self._take(key)
            queue.popleft()
            self._put(key, queue)

    def _take(self, key: _Key) -> deque[Trace]:
        queue = self._queues.pop(key, None) or deque(maxlen=KEPT_PER_TENANT_MAX)
        self._by_length[len(queue)].pop(key, None)
        self._count -= len(queue)
        return queue

    def _put(self, key: _Key, queue: deque[Trace]) -> None:
        if queue:
            self._queues[key] = queue
            self._by_length[len(queue)][key] = None
            self._count += len(queue)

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
                self._take((tenant, notable))
