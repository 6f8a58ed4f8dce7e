"""An in-memory store of each tenant's most recent traces."""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Iterable
from typing import Final

import msgspec

from holdfast.servers.telemetry.tracing import Span

KEPT_PER_TENANT_MAX: Final = 100
"""The number of traces stored per tenant for requests that waited for a lock or failed.

The same number is stored separately for all other requests, which are far more frequent.
"""
KEPT_MAX: Final = 4_000
"""The limit on stored traces across all tenants. Above it, the longest queue loses its oldest trace."""

_Key = tuple[int, bool]
"""The key of a queue of traces: the tenant, and whether the requests waited or failed."""


class Trace(msgspec.Struct, eq=False):
    """One traced request. Several requests have the same trace id if the caller sent them as part of one trace."""

    tenant: int
    front: str
    """The interface through which the request arrived: ``sdk``, ``http`` or ``grpc``."""
    root: Span
    """The router's span that covers the whole request."""
    spans: list[Span]
    """All spans of the request, each after its parent. A span's ``end_ns`` is 0 while it is open."""
    request_id: str = ""
    lock: str = ""
    outcome: str = "waiting"
    contended: bool = False
    """Whether the request waited in the queue of a lock."""
    kept: bool = False

    @property
    def trace_id(self) -> str:
        return f"{self.root.trace_id:032x}"


class RecentTraces:
    """The most recent traces, by tenant. Callers choose trace and request ids, so ids are unique only per tenant."""

    def __init__(self) -> None:
        self._queues: dict[_Key, deque[Trace]] = {}
        self._by_length: list[OrderedDict[_Key, None]] = [OrderedDict() for _ in range(KEPT_PER_TENANT_MAX + 1)]
        """The queue keys by queue length, for finding the longest queue without scanning thousands of tenants."""
        self._count = 0

    def add(self, trace: Trace) -> None:
        """Store a trace unless it was stored before. The trace may still be modified afterwards."""
        if trace.kept:
            return
        trace.kept = True
        key = trace.tenant, trace.contended or bool(trace.root.error)
        queue = self._pop_queue(key)
        queue.append(trace)
        self._put_queue(key, queue)
        if self._count > KEPT_MAX:
            key = next(key for keys in filter(None, reversed(self._by_length)) for key in keys)
            queue = self._pop_queue(key)
            queue.popleft()
            self._put_queue(key, queue)

    def _pop_queue(self, key: _Key) -> deque[Trace]:
        queue = self._queues.pop(key, None) or deque(maxlen=KEPT_PER_TENANT_MAX)
        self._by_length[len(queue)].pop(key, None)
        self._count -= len(queue)
        return queue

    def _put_queue(self, key: _Key, queue: deque[Trace]) -> None:
        if queue:
            self._queues[key] = queue
            self._by_length[len(queue)][key] = None
            self._count += len(queue)

    def latest(self, tenant: int | None) -> list[Trace]:
        """Return the tenant's traces, newest first. If ``tenant`` is None, return the traces of all tenants."""
        traces = [trace for key, queue in self._queues.items() if tenant in (None, key[0]) for trace in queue]
        return sorted(traces, key=lambda trace: -trace.root.start_ns)

    def find(self, tenant: int | None, search_id: str) -> list[Trace]:
        """Return the traces from :meth:`latest` whose trace id or request id is ``search_id``."""
        return [each for each in self.latest(tenant) if search_id and search_id in (each.trace_id, each.request_id)]

    def forget(self, tenants: Iterable[int]) -> None:
        """Drop the traces of deleted tenants."""
        for tenant in tenants:
            for notable in (False, True):
                self._pop_queue((tenant, notable))
