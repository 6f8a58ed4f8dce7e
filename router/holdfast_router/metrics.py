"""The router's metrics, defined as OpenTelemetry instruments that Prometheus can scrape.

Tenants and groups are used as labels, because the operator controls their number. Lock names are never used as labels.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from functools import partial
from heapq import nlargest
from typing import Any, Final

from opentelemetry.metrics import Observation

from holdfast_common.protocol.errors import Code
from holdfast_common.protocol.limits import TENANTS_MAX
from holdfast_common.protocol.messages import Msg
from holdfast_common.protocol.tenants import Tenant
from holdfast_common.protocol.usage import ROUTER_FAILURE_CAUSES
from holdfast_common.servers.expiry import Source
from holdfast_common.servers.telemetry.metrics import Instruments, Observations, Observe, observe_value

from .admission.limiter import RateLimiter
from .admission.meters import Meters
from .dispatch.group import GroupDispatch
from .dispatch.queues import SendQueue
from .meta.directory import Directory
from .meta.key_expiry import EXPIRY_METRIC_TEXT
from .status import USAGE_QUOTAS, Amounts

POINTS_MAX: Final = len(ROUTER_FAILURE_CAUSES) * TENANTS_MAX
"""The maximum number of data points of one instrument."""

KEYS_SHOWN_MAX: Final = 1000
"""The maximum number of API keys that get their own series of a metric: the busiest, or the next to expire."""

_KINDS: Final = ((Msg.OPS, "operations"), (Msg.READ, "reads"))


class Metrics:
    """Creates the router's instruments, which read their values from the other components.

    Args:
        limiter: The source of the admission counters.
        directory: The source of the tenants, their quotas and the API key meters.
        dispatches: Returns the dispatch state of every group.
        connections: Returns the number of open SDK connections.
        nodes: Returns whether each node is connected.
        usage: Returns a tenant's current use of its quotas, or None while it is unknown.
        users: Returns the tenants that use a quota.
        certificates: Returns the certificates in force.
    """

    def __init__(
        self,
        limiter: RateLimiter,
        directory: Directory,
        dispatches: Callable[[], list[GroupDispatch]],
        connections: Callable[[], int],
        *,
        nodes: Callable[[], dict[int, bool]],
        usage: Callable[[int], Amounts | None],
        certificates: Callable[[], Iterable[Source]],
        users: Callable[[], Iterable[int]] = tuple,
    ) -> None:
        self._limiter = limiter
        self._directory = directory
        self._dispatches = dispatches
        self._connections = connections
        self._nodes = nodes
        self._usage = usage
        self._users = users
        self.instruments = Instruments("holdfast.router", POINTS_MAX, certificates)
        self._create_instruments()

    def _create_instruments(self) -> None:
        counter, gauge = self.instruments.counter, self.instruments.gauge
        counter(
            "admission.operations",
            self._observe_admission,
            "Operations by `tenant` and `outcome`: `admitted`, `overloaded`, or over the quota `rate` or `in_flight`",
        )
        counter(
            "admission.charged",
            self._observe_charges,
            "Operations charged to the `rate` of each `tenant`, with the cost of lists, notifications and large reads",
        )
        counter(
            "tenant.refusals",
            partial(self._observe_refusals, "reason", Meters.refusals),
            "Calls that routers rejected or could not finish, by `reason`",
        )
        counter(
            "tenant.quota_refusals",
            partial(self._observe_refusals, "quota", Meters.share_refusals),
            "Calls that failed because a `quota` was used up: `held`, `waiters` or `sessions`",
        )
        counter(
            "key.operations",
            self._observe_keys,
            "Operations by `tenant`, `key` and `kind`: `read`, `write`, `refused` or `administration` (requests)",
        )
        gauge("key.expiry_timestamp_seconds", self._observe_key_expiries, EXPIRY_METRIC_TEXT)
        gauge(
            "tenant.used",
            self._observe_usage,
            "A tenant's usage in all groups, by `quota`: `held`, `waiters` or `sessions`",
        )
        gauge(
            "tenant.quota",
            self._observe_quotas,
            "A tenant's limit, by `quota`: `held`, `waiters`, `sessions` or `rate`",
        )
        gauge(
            "node.up",
            lambda: (Observation(int(up), {"node": node}) for node, up in self._nodes().items()),
            "Whether the router is connected directly to the `node`",
        )
        counter(
            "group.requests",
            self._group_observer(lambda dispatch: dispatch.requests_sent),
            "Group requests sent to the leader; each combines the batches that were waiting",
        )
        counter(
            "group.refused",
            self._observe_group_refusals,
            "Operations that failed because of overload, a timeout or a missing leader, by error `code`",
        )
        gauge(
            "group.waiting",
            self._queue_observer(lambda queue: queue.operations),
            "Operations waiting to be sent to the group, by `kind`: `operations` (writes) or `reads`",
        )
        gauge(
            "group.in_flight",
            self._queue_observer(lambda queue: queue.limit.in_flight),
            "Operations sent to the group that have no response yet, by `kind`",
        )
        gauge(
            "group.in_flight.limit",
            self._queue_observer(lambda queue: queue.limit.limit),
            "The current limit on operations in flight to the group, by `kind`",
        )
        gauge(
            "group.led",
            self._group_observer(lambda dispatch: dispatch.leader > 0),
            "Whether the router knows the group's leader",
        )
        gauge(
            "group.breaker.open",
            self._group_observer(lambda dispatch: dispatch.breaker.open),
            "Whether the circuit breaker is open because the group has stopped responding",
        )
        gauge("group.info", self._observe_group_pools, "Always 1; names the group's `pool` if there are several pools")
        gauge(
            "tenant.info", self._observe_tenant_pools, "Always 1; names the tenant's `pool` if there are several pools"
        )
        gauge("connections", observe_value(self._connections), "Open SDK connections")
        gauge(
            "meta.fresh",
            observe_value(lambda: int(self._directory.is_fresh)),
            "Whether the router has recently received a heartbeat from the meta group; if not, it rejects new locks",
        )
        gauge("redis.shared", self._redis_observer("shared"), "Whether the Redis for rate limits responds in time")
        counter(
            "redis.fallbacks",
            self._redis_observer("redis_fallbacks"),
            "Fallbacks to local rate limits because Redis failed or timed out",
        )
        counter("redis.calls", self._redis_observer("redis_calls"), "Calls of the rate limit script in Redis")

    def _tenants(self) -> Iterator[tuple[int, Tenant]]:
        """Yield the tenants that have sent requests to this router, or that use a quota."""
        for tenant_number in dict.fromkeys([*self._limiter.tenants(), *self._users()]):
            tenant = self._directory.tenants.get(tenant_number)
            if tenant is not None:
                yield tenant_number, tenant

    def _observe_admission(self) -> Observations:
        for tenant_number, tenant in self._tenants():
            for outcome, operations in list(self._limiter.counts.get(tenant_number, {}).items()):
                yield Observation(operations, {"tenant": tenant.id, "outcome": outcome})

    def _observe_charges(self) -> Observations:
        for tenant_number, tenant in self._tenants():
            if charged := self._limiter.charged(tenant_number):
                yield Observation(charged, {"tenant": tenant.id})

    def _observe_refusals(self, label: str, read: Callable[[Meters, int], dict[str, int]]) -> Observations:
        meters = self._directory.meters
        for tenant_number in list(meters.tenants):
            if (tenant := self._directory.tenants.get(tenant_number)) is not None:
                for reason, operations in read(meters, tenant_number).items():
                    yield Observation(operations, {"tenant": tenant.id, label: reason})

    def _observe_keys(self) -> Observations:
        rows = [
            (tenant.id, key, (*meter.counts, meter.quota_refusals))
            for tenant_number, meters in self._directory.meters.tenants.copy().items()
            if (tenant := self._directory.tenants.get(tenant_number)) is not None
            for key, meter in meters.keys.copy().items()
        ]
        if len(rows) > KEYS_SHOWN_MAX:
            self.instruments.truncated.add("holdfast.key.operations")
        for tenant_id, key, counts in nlargest(KEYS_SHOWN_MAX, rows, key=lambda each: sum(each[2])):
            reads, writes, administration, *refusals = counts
            kinds = {"read": reads, "write": writes, "administration": administration, "refused": sum(refusals)}
            for kind, count in kinds.items():
                yield Observation(count, {"tenant": tenant_id, "key": key, "kind": kind})

    def _observe_key_expiries(self) -> Observations:
        expiries = self._directory.expiries
        for expires_ms, key in expiries.upcoming(KEYS_SHOWN_MAX):
            if (found := self._directory.key(key)) is not None:
                yield Observation(expires_ms / 1000, {"tenant": found[0].id, **expiries.metric_labels(key)})

    def _observe_usage(self) -> Observations:
        for tenant_number, tenant in self._tenants():
            for quota, amount in zip(USAGE_QUOTAS, self._usage(tenant_number) or (), strict=False):
                yield Observation(amount, {"tenant": tenant.id, "quota": quota})

    def _observe_quotas(self) -> Observations:
        for _, tenant in self._tenants():
            for quota in (*USAGE_QUOTAS, "rate"):
                yield Observation(getattr(tenant.quotas, quota), {"tenant": tenant.id, "quota": quota})

    def _observe_group_pools(self) -> Observations:
        if len(pools := self._directory.pools) > 1:
            yield from (Observation(1, {"group": group, "pool": pool.name}) for pool in pools for group in pool.groups)

    def _observe_tenant_pools(self) -> Observations:
        if len(self._directory.pools) > 1:
            for _, tenant in self._tenants():
                yield Observation(1, {"tenant": tenant.id, "pool": self._directory.pools[tenant.pool].name})

    def _observe_group_refusals(self) -> Observations:
        for dispatch in self._dispatches():
            for code, operations in list(dispatch.refusals.items()):
                yield Observation(operations, {"group": dispatch.group, "code": Code(code).name})

    def _queue_observer(self, value: Callable[[SendQueue], float]) -> Observe:
        def observe() -> Observations:
            for dispatch in self._dispatches():
                for kind, name in _KINDS:
                    yield Observation(value(dispatch.send_queues[kind]), {"group": dispatch.group, "kind": name})

        return observe

    def _group_observer(self, value: Callable[[GroupDispatch], int]) -> Observe:
        return lambda: (Observation(int(value(dispatch)), {"group": dispatch.group}) for dispatch in self._dispatches())

    def _redis_observer(self, name: str) -> Observe:
        """Return a callback that observes a Redis statistic. It observes nothing if Redis is not configured."""

        def observe() -> Observations:
            value: Any = self._limiter.status().get(name)
            if value is not None:
                yield Observation(int(value))

        return observe
