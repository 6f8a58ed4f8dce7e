"""What a router counts, as OpenTelemetry instruments that Prometheus may read.

Tenants and groups are labels, for there are as many as an operator made; names of locks never are.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from heapq import nlargest
from pathlib import Path
from typing import Any, Final

from opentelemetry.metrics import Observation

from holdfast.protocol.errors import Code
from holdfast.protocol.limits import TENANTS_MAX
from holdfast.protocol.messages import Msg
from holdfast.protocol.tenants import Tenant
from holdfast.servers.telemetry.metrics import Instruments, Observe, Observed, single

from .admission.limiter import RateLimiter
from .dispatch.group import GroupDispatch
from .dispatch.queues import SendQueue
from .meta.directory import Directory
from .status import Amounts

POINTS_MAX: Final = 4 * TENANTS_MAX
"""Values of one instrument."""

KEYS_SHOWN_MAX: Final = 1000
"""Only the busiest keys get series of their own."""

_KINDS: Final = ((Msg.OPS, "operations"), (Msg.READ, "reads"))
_USED: Final = ("held", "waiters", "sessions")
"""Quotas, in the order of :data:`~.status.Amounts`."""


class Metrics:
    """``connections``: of SDKs, open now. ``nodes``: whether each is connected. ``usage``: what a tenant has, None
    while that is not known. ``certificates``: the files in use."""

    def __init__(
        self,
        limiter: RateLimiter,
        directory: Directory,
        dispatches: Callable[[], list[GroupDispatch]],
        connections: Callable[[], int],
        *,
        nodes: Callable[[], dict[int, bool]],
        usage: Callable[[int], Amounts | None],
        certificates: Callable[[], Iterable[Path]],
    ) -> None:
        self._limiter = limiter
        self._directory = directory
        self._dispatches = dispatches
        self._connections = connections
        self._nodes = nodes
        self._usage = usage
        self.instruments = Instruments("holdfast.router", POINTS_MAX, certificates)
        self._create()

    def _create(self) -> None:
        counter, gauge = self.instruments.counter, self.instruments.gauge
        counter(
            "admission.operations",
            self._admission,
            "Operations admitted, or refused by a quota of their tenant or for load",
        )
        counter("key.operations", self._keys, "What API keys did here; refusals and administration count requests")
        gauge("tenant.used", self._used, "What a tenant has over all groups, by quota")
        gauge("tenant.quota", self._quotas, "What it may have")
        gauge(
            "node.up",
            lambda: (Observation(int(up), {"node": node}) for node, up in self._nodes().items()),
            "Whether the router is connected with the node",
        )
        counter("group.refused", self._refused, "Operations refused for load, or for lack of time or a leader, by code")
        gauge(
            "group.waiting",
            self._send_queues(lambda queue: queue.operations),
            "Operations that wait to be sent",
        )
        gauge(
            "group.in_flight",
            self._send_queues(lambda queue: queue.limit.in_flight),
            "Operations sent, not answered yet",
        )
        gauge(
            "group.in_flight.limit",
            self._send_queues(lambda queue: queue.limit.limit),
            "How many may be sent",
        )
        gauge("group.led", self._groups(lambda one: one.leader > 0), "Whether a leader is known")
        gauge(
            "group.breaker.open", self._groups(lambda one: one.breaker.open), "Whether it has answered nothing lately"
        )
        gauge("connections", single(self._connections), "Connections of SDKs")
        gauge("meta.fresh", single(lambda: int(self._directory.is_fresh)), "Whether the meta group is heard")
        gauge("redis.shared", self._redis("shared"), "Whether rates are shared through Redis")
        counter("redis.fallbacks", self._redis("redis_fallbacks"), "Times that Redis did not answer in time")
        counter("redis.calls", self._redis("redis_calls"), "Calls of the script in Redis")

    def _tenants(self) -> Iterator[tuple[int, Tenant]]:
        """Those that have asked for something here."""
        for number in list(self._limiter.counts):  # asked for in a thread
            tenant = self._directory.tenants.get(number)
            if tenant is not None:
                yield number, tenant

    def _admission(self) -> Observed:
        for number, tenant in self._tenants():
            for outcome, operations in list(self._limiter.counts.get(number, {}).items()):
                yield Observation(operations, {"tenant": tenant.id, "outcome": outcome})

    def _keys(self) -> Observed:
        found = [
            (tenant.id, key, meter.counts)
            for number, meters in self._directory.meters.tenants.copy().items()
            if (tenant := self._directory.tenants.get(number)) is not None
            for key, meter in meters.keys.copy().items()
        ]
        for owner, key, counts in nlargest(KEYS_SHOWN_MAX, found, key=lambda each: sum(each[2])):
            reads, writes, administration, *refusals = counts
            kinds = {"read": reads, "write": writes, "administration": administration, "refused": sum(refusals)}
            for kind, count in kinds.items():
                yield Observation(count, {"tenant": owner, "key": key, "kind": kind})

    def _used(self) -> Observed:
        for number, tenant in self._tenants():
            for quota, amount in zip(_USED, self._usage(number) or (), strict=False):
                yield Observation(amount, {"tenant": tenant.id, "quota": quota})

    def _quotas(self) -> Observed:
        for _, tenant in self._tenants():
            for quota in (*_USED, "rate"):
                yield Observation(getattr(tenant.quotas, quota), {"tenant": tenant.id, "quota": quota})

    def _refused(self) -> Observed:
        for dispatch in self._dispatches():
            for code, operations in list(dispatch.refusals.items()):
                yield Observation(operations, {"group": dispatch.group, "code": Code(code).name})

    def _send_queues(self, value: Callable[[SendQueue], float]) -> Observe:
        def observe() -> Observed:
            for dispatch in self._dispatches():
                for kind, name in _KINDS:
                    yield Observation(value(dispatch.send_queues[kind]), {"group": dispatch.group, "kind": name})

        return observe

    def _groups(self, value: Callable[[GroupDispatch], bool]) -> Observe:
        return lambda: (Observation(int(value(one)), {"group": one.group}) for one in self._dispatches())

    def _redis(self, name: str) -> Observe:
        """Nothing when there is no Redis."""

        def observe() -> Observed:
            found: Any = self._limiter.status().get(name)
            if found is not None:
                yield Observation(int(found))

        return observe
