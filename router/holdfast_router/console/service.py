"""The HTTP handlers under ``/console``."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from functools import partial
from hashlib import blake2b
from importlib import resources
from time import monotonic
from typing import Annotated, Final

import msgspec
from msgspec import Meta, Struct
from starlette.responses import Response
from starlette.types import ASGIApp

from holdfast_common.protocol.admin import requests as admin
from holdfast_common.protocol.admin.cluster import ListPools, PoolList, ShowCluster
from holdfast_common.protocol.admin.days import ListUsageDays
from holdfast_common.protocol.admin.history import Since, Until
from holdfast_common.protocol.admin.jobs import ListRuns
from holdfast_common.protocol.admin.records import ListLosses, ListTimeouts
from holdfast_common.protocol.admin.requests import TenantInfo, tenant_info
from holdfast_common.protocol.errors import Forbidden, InvalidArgument
from holdfast_common.protocol.redact import redacted_repr
from holdfast_common.protocol.security.permissions import check_permission
from holdfast_common.protocol.tenants import DEFAULT_PLAN, OPERATOR, PLANS, KeyRole, Principal, Tenant

from ..admin.recipes import RecipeReader
from ..admin.related_locks import RelatedLocks
from ..admin.tenants_role import check_allowed, with_visible_keys
from ..history.incidents import IncidentReader
from ..history.scope import Scope, owner_of, scope_of
from ..http.head import Request
from ..http.request import read_body, read_query
from ..http.responses import HEADERS, HttpResponse, json_of
from ..http.routing import RouteSpec
from ..meta.directory import Directory
from ..operations import Caller, Operations
from ..operations.requests import BaseRequest, Prefix
from ..peers import Peers
from ..sdk.connection import ClientConnection
from ..status import Amounts, ClusterStatus, GroupStats
from .activity import UNKNOWN_RATES, Activity, Chart, RangeName
from .connections import ClusterConnections, ConnectionQuery
from .health import Health
from .recipes import Recipe, jobs_response, queues_response
from .routers import Coverage, Routers
from .sign_in import PATH, SignIn
from .totals import TotalsQuery, read_totals
from .traces import ClusterTraces, TraceQuery
from .usage_csv import download_days

RECIPES_PER_PAGE: Final = 200
SIGN_IN_BYTES_MAX: Final = 1024
"""The size limit of a sign-in request. It is small because these requests are unauthenticated."""

_PLAN_AMOUNTS: Final = {
    name: {"weight": plan.weight, "quotas": msgspec.structs.asdict(plan.quotas)} for name, plan in PLANS.items()
}
_MEDIA_TYPES: Final = {"html": "text/html", "css": "text/css", "js": "text/javascript", "svg": "image/svg+xml"}
_PROXY_HEADERS: Final = (b"forwarded", b"x-forwarded-for", b"x-forwarded-proto", b"x-forwarded-prefix")
_SECURITY_HEADERS: Final = {
    "content-security-policy": "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; "
    "connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; "
    # Forbid all scripts, including ours, from turning strings into HTML.
    "require-trusted-types-for 'script'; trusted-types 'none'",
    "x-frame-options": "DENY",
    "referrer-policy": "no-referrer",
    "cross-origin-opener-policy": "same-origin",
    "cross-origin-resource-policy": "same-origin",
}


class _ApiKey(BaseRequest, frozen=True, kw_only=True):
    api_key: str

    def __repr__(self) -> str:
        return redacted_repr(self, "api_key")


class _TenantQuery(BaseRequest, frozen=True, kw_only=True):
    tenant: str = ""
    """The tenant id, or empty for the caller's own tenant."""


class _RangeQuery(_TenantQuery, frozen=True, kw_only=True):
    range: RangeName | None = None
    since_ms: Since = 0
    until_ms: Until = 0


class _DaysQuery(_TenantQuery, frozen=True, kw_only=True):
    since_ms: Since = 0
    until_ms: Until = 0


class _RecipeQuery(_TenantQuery, frozen=True, kw_only=True):
    prefix: Prefix = ""
    kind: Recipe
    cursor: Annotated[str, Meta(max_length=4096)] = ""
    troubled: bool = False
    """Whether to list only the jobs that are overdue, or whose last run failed or was lost."""


class _SessionQuery(_TenantQuery, frozen=True, kw_only=True):
    id: Annotated[str, Meta(pattern="^[0-9a-f]{32}$", max_length=32)]


class _LockQuery(_TenantQuery, frozen=True, kw_only=True):
    name: str


class _TenantsQuery(BaseRequest, frozen=True, kw_only=True):
    cursor: Annotated[str, Meta(max_length=100)] = ""
    text: str = ""


class SignedIn(Struct, frozen=True):
    tenant: str
    operator: bool
    key: str
    role: str
    prefix: str
    cluster: str


class TenantActivity(Struct, frozen=True):
    tenant: TenantInfo
    used: Amounts | None = None
    recent: dict[str, float] = {}
    """The current operations per second through all routers, by outcome."""
    chart: Chart | None = None
    coverage: Coverage | None = None
    held_quota: int | None = None
    """The use of the quota ``held``, which unlike the locks in ``used`` includes marks."""
    has_rates: bool = False
    """Whether ``recent`` is known. It comes from the history."""
    rate_quota: float | None = None
    """The use of the quota ``rate``, in which unlike in ``recent`` each operation counts with its cost."""
    waiting: int | None = None
    """The calls that wait. Unlike the waiters in ``used``, they include a claim only once."""
    down_groups: list[int] = []
    """The tenant's groups that have no leader or do not respond."""
    is_cut_off: bool = False
    """Whether this router has lost the meta group, and therefore admits no new work."""
    uptime_ms: int = 0
    """The time since this router started. It has no earlier records of deadlocks."""


class TenantUse(Struct, frozen=True):
    tenant: TenantInfo
    used: Amounts | None
    recent: dict[str, float]
    held_quota: int | None = None
    rate_quota: float | None = None
    waiting: int | None = None


class TenantsActivity(Struct, frozen=True):
    tenants: list[TenantUse]
    cursor: str
    coverage: Coverage
    has_rates: bool


class Console:
    admin_path: Final = f"{PATH}/admin"

    def __init__(
        self,
        secret: str,
        operations: Operations,
        directory: Directory,
        status: ClusterStatus,
        *,
        activity: Activity,
        traces: ClusterTraces,
        peers: Peers,
        callers: Callable[[], Iterable[ClientConnection]],
        recipes: RecipeReader,
        incidents: IncidentReader,
        unserved: Callable[[], list[int]],
        related_locks: RelatedLocks,
    ) -> None:
        self._related_locks = related_locks
        self._unserved = unserved
        self._started_s = monotonic()
        self._recipes = recipes
        self._sign_in = SignIn(secret, directory.authenticate, directory.principal)
        self._operations = operations
        self._directory = directory
        self._status = status
        self._health = Health()
        self._activity = activity
        self._routers = Routers(peers, monotonic)
        self._all_traces = traces
        self._incidents = incidents
        self._all_connections = ClusterConnections(
            self._routers, callers, operations.recent_callers, lambda: directory.tenants
        )

    def caller(self, request: Request) -> Caller:
        """Return the signed-in caller. Raises ``Unauthenticated`` or ``Forbidden``."""
        principal = self._sign_in.principal(request)
        check_allowed(principal, request.scope["path"])
        return self._operations.caller_of(principal, request.address)

    def handlers(self) -> Iterator[RouteSpec]:
        """Yield the method, path and handler of each console route."""
        yield "GET", "/", _redirect_home
        yield "GET", f"{PATH}/", _redirect_home
        for file in (resources.files(__package__) / "static").iterdir():
            path = PATH if file.name == "index.html" else f"{PATH}/{file.name}"
            yield "GET", path, partial(_serve_static, file.read_bytes(), _MEDIA_TYPES[file.name.rpartition(".")[2]])
        yield "GET", f"{PATH}/session", self._get_session
        yield "POST", f"{PATH}/session", self._create_session
        yield "DELETE", f"{PATH}/session", self._delete_session
        yield "GET", f"{PATH}/activity", self._get_activity
        yield "GET", f"{PATH}/traces", self._get_traces
        yield "GET", f"{PATH}/losses", partial(self._get_records, ListLosses)
        yield "GET", f"{PATH}/timeouts", partial(self._get_records, ListTimeouts)
        yield "GET", f"{PATH}/runs", self._get_runs
        yield "GET", f"{PATH}/connections", self._get_connections
        yield "GET", f"{PATH}/recipes", self._get_recipes
        yield "GET", f"{PATH}/session-locks", self._get_session_locks
        yield "GET", f"{PATH}/tree", self._get_tree
        yield "GET", f"{PATH}/usage.csv", self._get_usage_csv
        yield "GET", f"{PATH}/plans", self._get_plans
        yield "GET", f"{PATH}/tenants", self._get_tenants
        yield "GET", f"{PATH}/totals", self._get_totals
        yield "GET", f"{PATH}/cluster", self._get_cluster

    # Sign-in.

    async def _create_session(self, request: Request) -> ASGIApp:
        body = await read_body(request, _ApiKey, SIGN_IN_BYTES_MAX)
        principal, cookie = self._sign_in.start(body.api_key, request)
        return HttpResponse(200, msgspec.json.encode(self._session_info(principal)), fields=_set_cookie_header(cookie))

    async def _delete_session(self, request: Request) -> ASGIApp:
        return HttpResponse(200, b'{"ok":true}', fields=_set_cookie_header(self._sign_in.end(request)))

    async def _get_session(self, request: Request) -> ASGIApp:
        return json_of(self._session_info(self.caller(request).principal))

    def _session_info(self, principal: Principal) -> SignedIn:
        tenant, record = self._directory.visible_tenant(principal.tenant, ""), self._directory.record
        return SignedIn(
            tenant.id,
            principal.tenant == OPERATOR,
            principal.key,
            principal.role,
            principal.prefix,
            record.cluster if record is not None else "",
        )

    # Data.

    async def _get_activity(self, request: Request) -> ASGIApp:
        caller, query = self._charge_caller(request), read_query(request, _RangeQuery)
        tenant = self._directory.visible_tenant(caller.tenant, query.tenant)
        info = tenant_info(with_visible_keys(tenant, caller.principal), self._directory.expiries.of)
        scope = replace(scope_of(self._directory, caller.principal, query.tenant, allow_all=True), tenant=tenant)
        if not scope.sees_totals:
            return self._with_service_state(TenantActivity(info))
        coverage = self._routers.history_coverage(caller.tenant == OPERATOR)
        chart = await self._chart(scope, query, coverage)
        if chart and caller.principal.role == KeyRole.TENANTS:
            chart = msgspec.structs.replace(chart, contended=[])  # That role reads usage, but no lock names.
        usage, rates = await asyncio.gather(
            self._usage([tenant.number]), self._activity.rates(caller.tenant, [owner_of(tenant)])
        )
        used, held_quota, waiting = usage.get(tenant.number, (None, None, None))
        recent, charged = rates[0] if rates else UNKNOWN_RATES
        activity = TenantActivity(info, used, recent, chart, coverage, held_quota, bool(rates), charged, waiting)
        return self._with_service_state(activity)

    def _with_service_state(self, activity: TenantActivity) -> ASGIApp:
        """Respond with the activity and what this router knows without a query, which may fail during an outage."""
        groups = self._directory.pool_of(activity.tenant.number).groups
        return json_of(
            msgspec.structs.replace(
                activity,
                down_groups=[group for group in self._unserved() if group in groups],
                is_cut_off=not self._directory.is_fresh,
                uptime_ms=int(1000 * (monotonic() - self._started_s)),
            )
        )

    async def _chart(self, scope: Scope, query: _RangeQuery, coverage: Coverage) -> Chart | None:
        if not (query.range or query.since_ms or query.until_ms):
            return None
        now_ms = self._directory.cluster_clock.now_ms()
        chart = await self._activity.chart(scope, query.range, query.since_ms, query.until_ms, now_ms)
        # The recorder notices only after some rounds that a router has failed.
        is_failing = coverage.missing and chart.lost_ms is None and not query.until_ms
        return msgspec.structs.replace(chart, lost_ms=0) if is_failing else chart

    async def _get_usage_csv(self, request: Request) -> ASGIApp:
        caller, query = self.caller(request), read_query(request, _DaysQuery)
        days = ListUsageDays(query.tenant, query.since_ms, query.until_ms)
        return await download_days(self._operations, caller, days)

    async def _get_recipes(self, request: Request) -> ASGIApp:
        """Return a page of jobs or queues."""
        caller, query = self._charge_caller(request), read_query(request, _RecipeQuery)
        tenant = self._tenant_to_read(caller, query.tenant, query.prefix)
        prefix, after, charged = query.prefix, query.cursor, caller.tenant != OPERATOR
        if query.kind == "queues":
            queues = self._recipes.queues(tenant.number, RECIPES_PER_PAGE, prefix=prefix, after=after, charged=charged)
            return json_of(queues_response(await queues))
        jobs = await self._recipes.jobs(
            tenant.number, RECIPES_PER_PAGE, prefix=prefix, after=after, only_troubled=query.troubled, charged=charged
        )
        return json_of(jobs_response(jobs, tenant))

    async def _get_session_locks(self, request: Request) -> ASGIApp:
        caller, query = self._charge_caller(request), read_query(request, _SessionQuery)
        tenant, charged = self._tenant_to_read(caller, query.tenant, ""), caller.tenant != OPERATOR
        return json_of(await self._related_locks.of_session(tenant.number, bytes.fromhex(query.id), charged=charged))

    async def _get_tree(self, request: Request) -> ASGIApp:
        caller, query = self._charge_caller(request), read_query(request, _LockQuery)
        tenant, charged = self._tenant_to_read(caller, query.tenant, query.name), caller.tenant != OPERATOR
        return json_of(await self._related_locks.in_tree(tenant, query.name, caller.principal.prefix, charged=charged))

    def _tenant_to_read(self, caller: Caller, tenant_id: str, prefix: str) -> Tenant:
        """Return a tenant, after checking that the caller may read its locks under ``prefix``."""
        self._directory.check_fresh()
        tenant = self._directory.visible_tenant(caller.tenant, tenant_id)
        if tenant.number == OPERATOR:
            raise InvalidArgument("the operator has no jobs, queues or locks: specify a tenant")
        check_permission(caller.principal, KeyRole.READ, prefix)
        return tenant

    async def _get_traces(self, request: Request) -> ASGIApp:
        caller, query = self._charge_caller(request), read_query(request, TraceQuery)
        scope = scope_of(self._directory, caller.principal, query.tenant, allow_all=True)
        coverage = self._routers.history_coverage(caller.tenant == OPERATOR)
        return json_of(await self._all_traces.search(query, scope, coverage))

    async def _get_records(self, kind: type[ListLosses | ListTimeouts], request: Request) -> ASGIApp:
        caller = self._charge_caller(request)
        return json_of(await self._incidents.list_records(caller.principal, read_query(request, kind)))

    async def _get_runs(self, request: Request) -> ASGIApp:
        caller = self._charge_caller(request)
        return json_of(await self._incidents.list_runs(caller.principal, read_query(request, ListRuns)))

    async def _get_connections(self, request: Request) -> ASGIApp:
        caller, query = self._charge_caller(request), read_query(request, ConnectionQuery)
        tenant = self._tenant_to_search(caller, query.tenant)
        return json_of(await self._all_connections.search(query, tenant, caller.principal))

    def _tenant_to_search(self, caller: Caller, tenant: str) -> int | None:
        """Return the number of the tenant that a search covers, or None if the operator searches all tenants."""
        if caller.tenant == OPERATOR and not tenant:
            return None
        return self._directory.visible_tenant(caller.tenant, tenant).number

    def _charge_caller(self, request: Request) -> Caller:
        """Return the signed-in caller, after charging its tenant for a query to all routers."""
        caller = self.caller(request)
        with self._directory.meters.count_admin_request(caller.principal, caller.address):
            self._routers.charge(caller.tenant)
        return caller

    async def _get_plans(self, request: Request) -> ASGIApp:
        """Return the choices for a new tenant: the plans and, if there are several, the pools."""
        caller = self._require_operator(request)
        choices: dict[str, object] = {"plans": list(PLANS), "default": DEFAULT_PLAN, "amounts": _PLAN_AMOUNTS}
        if len(self._directory.pools) > 1:
            found = await self._operations.administer(caller, ListPools())
            assert isinstance(found, PoolList)
            choices["pools"] = found.pools
        return json_of(choices)

    async def _get_tenants(self, request: Request) -> ASGIApp:
        caller, query = self._require_operator(request), read_query(request, _TenantsQuery)
        page = await self._operations.administer(caller, admin.ListTenants(query.cursor, text=query.text))
        assert isinstance(page, admin.TenantPage)
        owners = [(tenant.number, tenant.created_ms) for tenant in page.tenants]
        usage, rates = await asyncio.gather(
            self._usage([number for number, _ in owners]), self._activity.rates(caller.tenant, owners)
        )
        rows = []
        for tenant, (recent, charged) in zip(page.tenants, rates or [UNKNOWN_RATES] * len(owners), strict=True):
            used, held_quota, waiting = usage.get(tenant.number, (None, None, None))
            rows.append(TenantUse(tenant, used, recent, held_quota, charged, waiting))
        return json_of(TenantsActivity(rows, page.cursor, self._routers.history_coverage(operator=True), bool(rates)))

    async def _get_totals(self, request: Request) -> ASGIApp:
        self._require_operator(request)
        return json_of(await read_totals(self._activity.recorders, self._directory, read_query(request, TotalsQuery)))

    async def _get_cluster(self, request: Request) -> ASGIApp:
        """Return the cluster's status and its shape, because a node that is down cannot report its groups."""
        caller = self._require_operator(request)
        shape, status = await asyncio.gather(
            self._operations.administer(caller, ShowCluster()), self._status.full_status()
        )
        return json_of({"shape": shape, **status, **self._health.check(status, monotonic())})

    def _require_operator(self, request: Request) -> Caller:
        caller = self.caller(request)
        if caller.tenant != OPERATOR:
            raise Forbidden("this page covers all tenants: sign in with an operator API key")
        return caller

    async def _usage(self, tenants: list[int]) -> dict[int, GroupStats]:
        """Query each pool for its own tenants, so that a pool's outage hides only their usage."""
        by_groups: defaultdict[tuple[int, ...], list[int]] = defaultdict(list)
        for tenant in tenants:
            by_groups[self._directory.pool_of(tenant).groups].append(tenant)
        parts = await asyncio.gather(*(self._status.usage(members, groups) for groups, members in by_groups.items()))
        return {tenant: stats for part in parts for tenant, stats in part.items()}


def _set_cookie_header(cookie: str) -> list[tuple[bytes, bytes]]:
    return [(b"set-cookie", cookie.encode())]


async def _redirect_home(request: Request) -> ASGIApp:
    """Redirect to the console. The body points clients that do not follow redirects to the API documentation."""
    location = PATH
    if any(request.header(name) for name in _PROXY_HEADERS):
        # A relative location keeps a path prefix that the proxy has removed.
        location = ("." if request.scope["path"] == "/" else "..") + PATH
    body = b'{"detail":"there is no such path: see /docs"}'
    return Response(body, 307, {**HEADERS, "location": location}, "application/json")


async def _serve_static(body: bytes, media: str, request: Request) -> ASGIApp:
    tag = f'"{blake2b(body, digest_size=12).hexdigest()}"'
    # Browsers must revalidate on every load, so that all files of a page come from the same release.
    headers = {**HEADERS, **_SECURITY_HEADERS, "cache-control": "no-cache", "etag": tag}
    if tag in request.header(b"if-none-match"):
        return Response(status_code=304, headers=headers)
    return Response(body, media_type=media, headers=headers)
