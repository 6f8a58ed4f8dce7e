"""The metrics that a tenant scrapes with its own API key. They cover the whole cluster and no other tenant.

Every router must return the same series, and a counter must never fall, because Prometheus would take that for a
restart and count the whole value again. Therefore:

- Counters come from the replicated usage totals, through linearizable reads, and are never cached.
- A sum over groups is omitted while one of the groups does not respond.
- What only one process knows has a label for that process, and is omitted while the process does not respond.
- The series of a router that has just started read 0, because Prometheus does not count a first sample.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final

from msgspec import Struct

from holdfast_common.protocol.errors import Forbidden, Overloaded
from holdfast_common.protocol.frames import Reason
from holdfast_common.protocol.limits import BUSY_RETRY_MS
from holdfast_common.protocol.messages import META_GROUP
from holdfast_common.protocol.tenants import Principal, Tenant
from holdfast_common.protocol.usage import ROUTER_FAILURE_CAUSES, GroupUsage, ReportedUsage
from holdfast_common.servers.telemetry.histogram import Durations
from holdfast_common.servers.telemetry.metrics import histogram_lines, sample_line

from .admin.recipes import RecipeReader
from .admin.usage import (
    TOTALS_BOUNDS_MS,
    UsageAdmin,
    column_sums,
    group_sums,
    key_visibility_filter,
    quota_refusals,
    router_refusals,
)
from .admission.limiter import ADMITTED, OUTCOMES
from .admission.pool_slots import PoolSlots
from .deadlocks.detector import CURRENT_TEXT, DETECTED_TEXT, Deadlocks
from .dispatch.nodes import NodeConnections
from .meta.directory import Directory
from .meta.key_expiry import EXPIRY_METRIC_TEXT, ExpirySchedule
from .peers import Peers, Query
from .recipe_metrics import read_recipe_gauges
from .status import USAGE_QUOTAS

SCRAPES_MAX: Final = 256
SCRAPES_PER_TENANT_MAX: Final = 8
"""The number of scrapes that may be in flight on one router, for one pool and for one tenant."""
NODE_TIMEOUT_S: Final = 2.0

_TOTALS_BOUNDS_S: Final = tuple(bound / 1000 for bound in TOTALS_BOUNDS_MS)
_END_REASONS: Final = tuple(reason for reason in Reason if Reason.RELEASED <= reason <= Reason.CANCELLED)


# Sent by position, also between releases. Only append fields, each with a default.
class _RouterMetrics(Struct, array_like=True, frozen=True):
    """One router's measurements for a tenant since the router started."""

    requests: list[int]
    requests_s: float
    deadlocks: int
    current_deadlocks: int
    uptime_s: float

    def without_counts(self) -> _RouterMetrics:
        return _RouterMetrics([], 0.0, 0, self.current_deadlocks, self.uptime_s)


_METRICS_QUERY: Final = Query("tenant metrics", int, _RouterMetrics)


class _Page:
    """A page in the Prometheus text format on which every series has the label of one tenant."""

    def __init__(self, tenant: str) -> None:
        self._tenant = {"tenant": tenant}
        self.lines: list[str] = []

    def add_series(self, name: str, help_text: str, samples: Iterable[tuple[Mapping[str, object], float]]) -> None:
        """Add a counter if ``name`` ends in ``_total``, and otherwise a gauge."""
        name, kind = f"holdfast_{name}", "counter" if name.endswith("_total") else "gauge"
        self.lines.append(f"# HELP {name} {help_text}\n# TYPE {name} {kind}\n")
        self.lines += (sample_line(name, {**self._tenant, **labels}, value) for labels, value in samples)

    def add_value(self, name: str, help_text: str, value: float) -> None:
        self.add_series(name, help_text, [({}, value)])

    def add_by_label(self, label: str, name: str, help_text: str, values: Mapping[str, float]) -> None:
        self.add_series(name, help_text, (({label: key}, value) for key, value in values.items()))

    def add_histogram(
        self, name: str, help_text: str, series: Iterable[tuple[Mapping[str, object], Durations]]
    ) -> None:
        labelled = (({**self._tenant, **labels}, durations) for labels, durations in series)
        self.lines += histogram_lines(f"holdfast_{name}", labelled, help_text, exemplars=False)


class TenantMetrics:
    """Builds the page of one tenant.

    Args:
        directory: The source of the tenants and their quotas.
        usage: Reads the replicated usage totals.
        peers: The other routers.
        nodes: The connections to the nodes.
        requests: This router's request durations, by tenant.
        charge: Counts an administrative request of a tenant, or raises ``Throttled``.
        deadlocks: This router's deadlock detector.
        recipes: Reads the jobs and queues.
    """

    def __init__(
        self,
        directory: Directory,
        usage: UsageAdmin,
        peers: Peers,
        nodes: NodeConnections,
        *,
        requests: Mapping[int, Durations],
        charge: Callable[[int], None],
        deadlocks: Deadlocks,
        recipes: RecipeReader,
    ) -> None:
        self._recipes = recipes
        self._directory = directory
        self._usage = usage
        self._peers = peers
        self._nodes = nodes
        self._request_durations = requests
        self._charge = charge
        self._deadlocks = deadlocks
        self._scraping_tenants: list[int] = []
        """The tenant of each scrape in flight."""
        self._scrape_slots = PoolSlots()
        self._started_s = asyncio.get_running_loop().time()
        peers.serve(_METRICS_QUERY, self._local_metrics)

    def _local_metrics(self, tenant: int) -> _RouterMetrics:
        requests = self._request_durations.get(tenant) or Durations()
        detected, current = self._deadlocks.detected(tenant), self._deadlocks.current(tenant)
        uptime_s = asyncio.get_running_loop().time() - self._started_s
        return _RouterMetrics(requests.counts, requests.sum_s, detected, current, uptime_s)

    async def page(self, principal: Principal, address: str, zero_period_s: float = 0.0) -> bytes:
        """Return the metrics of the caller's tenant. Raises ``Forbidden``, ``Throttled`` or ``Overloaded``."""
        tenant_number = principal.tenant
        with self._directory.meters.count_admin_request(principal, address):
            self._charge(tenant_number)
            if principal.prefix:
                raise Forbidden("metrics cover all lock names of a tenant: use an API key without a name prefix")
            if (
                self._scrape_slots.room(principal.pool, SCRAPES_MAX) <= 0
                or self._scraping_tenants.count(tenant_number) >= SCRAPES_PER_TENANT_MAX
            ):
                raise Overloaded("too many scrapes are in flight, in total or for this tenant", BUSY_RETRY_MS)
            self._scraping_tenants.append(tenant_number)
            try:
                with self._scrape_slots.use(principal.pool):
                    return await self._build_page(self._directory.tenants[tenant_number], principal, zero_period_s)
            finally:
                self._scraping_tenants.remove(tenant_number)

    async def _build_page(self, tenant: Tenant, principal: Principal, zero_period_s: float) -> bytes:
        """Collect a tenant's metrics from its groups and nodes and from all routers, in Prometheus text format."""
        tenant_number, nodes = tenant.number, self._nodes.hosts_of(self._directory.groups_of(tenant.number))
        (router_usage, groups, all_reported), routers, statuses, recipes = await asyncio.gather(
            self._usage.read_available(tenant_number),
            self._peers.gather(_METRICS_QUERY, tenant_number),
            asyncio.gather(*(self._nodes.status(node, NODE_TIMEOUT_S, [tenant_number]) for node in nodes)),
            read_recipe_gauges(self._recipes, tenant_number),
        )
        page = _Page(tenant.id)
        missing = {
            "groups": groups is None,
            "jobs": recipes is None,
            "meta": router_usage is None,
            "nodes": None in statuses,
            "routers": bool(routers.missing) or not all_reported,
        }
        page.add_by_label("missing", "tenant_metrics_partial", "Whether figures from this source are missing", missing)
        quotas = {quota: getattr(tenant.quotas, quota) for quota in (*USAGE_QUOTAS, "rate")}
        page.add_by_label("quota", "tenant_quota", "A tenant's limit, by quota", quotas)
        used = dict(zip(USAGE_QUOTAS, column_sums(group.used for group in groups), strict=False)) if groups else {}
        used |= {"rate": router_usage.rate} if router_usage else {}
        page.add_by_label("quota", "tenant_used", "A tenant's current usage in the whole cluster, by quota", used)
        _add_key_expiries(page, tenant, self._directory.expiries)
        if router_usage is not None:
            _add_routers(page, router_usage, key_visibility_filter(tenant, principal))
        if groups is not None:
            _add_groups(page, groups, router_usage)
        for gauge in recipes or ():
            page.add_series(*gauge)
        by_router = [
            ({"router": router.identity}, each if each.uptime_s >= zero_period_s else each.without_counts())
            for router, each in routers.responses.items()
        ]
        page.add_series(
            "tenant_deadlocks_total", DETECTED_TEXT, ((labels, each.deadlocks) for labels, each in by_router)
        )
        page.add_series(
            "tenant_deadlocks_current", CURRENT_TEXT, ((labels, each.current_deadlocks) for labels, each in by_router)
        )
        page.add_histogram(
            "tenant_request_seconds",
            "Time from the arrival of an admitted batch to its response, excluding waits for locks",
            ((labels, _durations(each.requests, each.requests_s)) for labels, each in by_router),
        )
        page.add_histogram(
            "tenant_handover_seconds",
            "Time from receiving a release to sending the next grant",
            (
                ({"node": status["node"]}, _handovers(status, tenant_number))
                for status in statuses
                if status is not None
            ),
        )
        return "".join(page.lines).encode()


def _add_key_expiries(page: _Page, tenant: Tenant, expiries: ExpirySchedule) -> None:
    samples = [
        (expiries.metric_labels(key.id), expires_ms / 1000)
        for key in tenant.keys
        if (expires_ms := expiries.of(key.id).expires_ms) is not None and not expiries.has_expired(key.id)
    ]
    if samples:
        page.add_series("key_expiry_timestamp_seconds", EXPIRY_METRIC_TEXT, samples)


def _add_routers(page: _Page, router_usage: ReportedUsage, is_shown: Callable[[str], bool]) -> None:
    """Add the operation counters that routers have reported. ``is_shown`` selects the API keys to include."""
    refusals = router_refusals(router_usage)
    reads, writes, *_ = router_usage.counts
    outcomes = {ADMITTED: reads + writes} | {
        cause: refusals[cause] for cause in OUTCOMES if cause in ROUTER_FAILURE_CAUSES
    }
    help_text = "Operations admitted, or rejected by a tenant quota or because of overload"
    page.add_by_label("outcome", "admission_operations_total", help_text, outcomes)
    help_text = "Calls that routers rejected or could not complete, by reason"
    page.add_by_label("reason", "tenant_refusals_total", help_text, refusals)
    kinds = ("read", "write", "administration", "refused")
    by_quota = router_usage.quota_refusals_by_key
    refused = {each.key: sum(each.counts[3:]) + by_quota.get(each.key, 0) for each in router_usage.keys}
    page.add_series(
        "key_operations_total",
        "Operations by API key",
        (
            ({"key": each.key, "kind": kind}, count)
            for each in router_usage.keys
            if is_shown(each.key)
            for kind, count in zip(kinds, (*each.counts[:3], refused[each.key]), strict=True)
        ),
    )


def _add_groups(page: _Page, groups: list[GroupUsage], router_usage: ReportedUsage | None) -> None:
    sums = group_sums(groups)
    totals = sums.totals
    page.add_value("tenant_writes_total", "Writes that are billed", totals.writes)
    page.add_value("tenant_grants_total", "Locks granted", totals.grants)
    page.add_value("tenant_lock_seconds_total", "Total time for which locks were held", totals.lock_ms / 1000)
    ends = {reason.name.lower(): totals.ends[reason] for reason in _END_REASONS}
    page.add_by_label("reason", "tenant_holds_ended_total", "Holds that have ended, by reason", ends)
    if router_usage is not None:  # A part of the sum would look like a reset of the counter.
        help_text = "Calls that were rejected, by exceeded quota"
        page.add_by_label("quota", "tenant_quota_refusals_total", help_text, quota_refusals(router_usage, sums))
    page.add_value("tenant_timeouts_total", "Acquires whose wait timed out", sums.timeouts)
    help_text = "Other acquires that found the lock held and were not granted, by reason"
    page.add_by_label("reason", "tenant_acquires_failed_total", help_text, sums.failed)
    waits = _durations(totals.waits, totals.waited_ms / 1000, _TOTALS_BOUNDS_S)
    page.add_histogram(
        "tenant_wait_seconds", "Time that acquires waited, whether or not they were granted", [({}, waits)]
    )
    holds = _durations(totals.holds, totals.held_ms / 1000, _TOTALS_BOUNDS_S)
    page.add_histogram("tenant_hold_seconds", "Time for which each lock was held", [({}, holds)])


def _handovers(status: Mapping[str, Any], tenant: int) -> Durations:
    """Return the hand-overs that one node has measured."""
    groups = [group for group in status["groups"] if group["group"] != META_GROUP]
    counts = column_sums(group["handovers"].get(tenant, ()) for group in groups)
    return _durations(counts, sum(group["handover_s"].get(tenant, 0.0) for group in groups))


def _durations(counts: list[int], sum_s: float, bounds_s: tuple[float, ...] | None = None) -> Durations:
    durations = Durations() if bounds_s is None else Durations(bounds_s)
    durations.counts, durations.sum_s = counts or durations.counts, sum_s
    return durations
