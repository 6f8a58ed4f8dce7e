"""The HTTP handlers under ``/console``."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from hashlib import blake2b
from heapq import nlargest
from importlib import resources
from time import monotonic
from typing import Annotated, Final

import msgspec
from msgspec import Meta, Struct
from starlette.exceptions import HTTPException
from starlette.responses import RedirectResponse, Response
from starlette.types import ASGIApp

from holdfast.protocol import administration as admin
from holdfast.protocol.administration import TenantInfo, info_of
from holdfast.protocol.errors import Forbidden
from holdfast.protocol.limits import LIST_PAGE_MAX
from holdfast.protocol.redact import redacted
from holdfast.protocol.tenants import OPERATOR, Principal

from ..admission.limiter import RateLimiter
from ..dispatch.groups import META_GROUP
from ..http.request import Request, read_body, read_query
from ..http.responses import HEADERS, Answer, json_of
from ..http.routing import RouteSpec
from ..meta.directory import Directory
from ..operations import Caller, Operations
from ..operations.requests import Asked, Prefix
from ..status import Amounts, ClusterStatus
from ..traces.tracer import Tracer
from .activity import EVERY_S, KEPT, Activity, Sample
from .health import Health
from .sign_in import PATH, SignIn
from .traces import TraceList, TraceQuery, select

PAGES_LOOKED_AT: Final = 10
"""The number of lock list pages that are scanned to find the locks with the most waiters."""
AWAITED_SHOWN: Final = 50
EVERY_MS: Final = int(EVERY_S * 1000)
SIGN_IN_BYTES_MAX: Final = 1024
"""The size limit of a sign-in request. It is small because these requests are unauthenticated."""
AVERAGED: Final = 5
"""The number of samples over which the console's tenant list averages its figures."""

_TYPES: Final = {"html": "text/html", "css": "text/css", "js": "text/javascript", "svg": "image/svg+xml"}
_SECURITY: Final = {
    "content-security-policy": "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; "
    "connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; "
    # Forbid all scripts, including ours, from turning strings into HTML.
    "require-trusted-types-for 'script'; trusted-types 'none'",
    "x-frame-options": "DENY",
    "referrer-policy": "no-referrer",
    "cross-origin-opener-policy": "same-origin",
    "cross-origin-resource-policy": "same-origin",
}


class _ApiKey(Asked, frozen=True, kw_only=True):
    api_key: str

    def __repr__(self) -> str:
        return redacted(self, "api_key")


class _OfTenant(Asked, frozen=True, kw_only=True):
    tenant: str = ""
    """The tenant id, or empty for the caller's own tenant."""


class _Awaited(_OfTenant, frozen=True, kw_only=True):
    prefix: Prefix = ""


class _Page(Asked, frozen=True, kw_only=True):
    cursor: Annotated[str, Meta(max_length=100)] = ""


class SignedIn(Struct, frozen=True):
    tenant: str
    operator: bool
    key: str
    role: str
    prefix: str
    cluster: str


class TenantActivity(Struct, frozen=True):
    tenant: TenantInfo
    used: Amounts | None
    every_ms: int
    now: int
    """The sequence number of the latest sample."""
    kept: int
    routers: int
    samples: list[Sample]


class TenantUse(Struct, frozen=True):
    tenant: TenantInfo
    used: Amounts | None
    samples: list[Sample]
    """The most recent samples."""


class TenantsActivity(Struct, frozen=True):
    tenants: list[TenantUse]
    cursor: str
    now: int
    averaged: int = AVERAGED
    every_ms: int = EVERY_MS


class Console:
    admin_path: Final = f"{PATH}/admin"

    def __init__(
        self,
        secret: str,
        operations: Operations,
        directory: Directory,
        limiter: RateLimiter,
        status: ClusterStatus,
        tracer: Tracer,
    ) -> None:
        self._sign_in = SignIn(secret, directory.authenticate, directory.principal)
        self._operations = operations
        self._directory = directory
        self._status = status
        self._tracer = tracer
        self._health = Health()
        self.activity = Activity(limiter.counts, self._usage)

    def caller(self, request: Request) -> Caller:
        """Return the signed-in caller. Raises ``Unauthenticated`` or ``Forbidden``."""
        return self._operations.caller_of(self._sign_in.principal(request), request.address)

    def handlers(self) -> Iterator[RouteSpec]:
        """Yield the method, path and handler of each console route."""
        yield "GET", "/", _home
        yield "GET", f"{PATH}/", _home
        for file in (resources.files(__package__) / "static").iterdir():
            path = PATH if file.name == "index.html" else f"{PATH}/{file.name}"
            yield "GET", path, partial(_static, file.read_bytes(), _TYPES[file.name.rpartition(".")[2]])
        yield "GET", f"{PATH}/session", self._who
        yield "POST", f"{PATH}/session", self._begin
        yield "DELETE", f"{PATH}/session", self._end
        yield "GET", f"{PATH}/activity", self._activity
        yield "GET", f"{PATH}/awaited", self._awaited
        yield "GET", f"{PATH}/traces", self._traces
        yield "GET", f"{PATH}/tenants", self._tenants
        yield "GET", f"{PATH}/cluster", self._cluster

    # Sign-in.

    async def _begin(self, request: Request) -> ASGIApp:
        given = await read_body(request, _ApiKey, SIGN_IN_BYTES_MAX)
        principal, cookie = self._sign_in.begin(given.api_key, request)
        return Answer(200, msgspec.json.encode(self._signed_in(principal)), fields=_set(cookie))

    async def _end(self, request: Request) -> ASGIApp:
        return Answer(200, b'{"ok":true}', fields=_set(self._sign_in.end(request)))

    async def _who(self, request: Request) -> ASGIApp:
        return json_of(self._signed_in(self.caller(request).principal))

    def _signed_in(self, principal: Principal) -> SignedIn:
        tenant, record = self._directory.visible(principal.tenant, ""), self._directory.record
        return SignedIn(
            tenant.id,
            principal.tenant == OPERATOR,
            principal.key,
            principal.role,
            principal.prefix,
            record.cluster if record is not None else "",
        )

    # Data.

    async def _activity(self, request: Request) -> ASGIApp:
        caller, asked = self.caller(request), read_query(request, _OfTenant)
        tenant = self._directory.visible(caller.tenant, asked.tenant)
        activity = self.activity
        # The counts cover all of the tenant's locks, so an API key that is limited to a prefix may not see them.
        sees_all = not caller.principal.prefix
        if sees_all:
            await activity.watch([tenant.number])
        found = TenantActivity(
            info_of(tenant),
            activity.used(tenant.number) if sees_all else None,
            EVERY_MS,
            activity.now,
            KEPT,
            self._directory.routers,
            activity.of(tenant.number) if sees_all else [],
        )
        return json_of(found)

    async def _awaited(self, request: Request) -> ASGIApp:
        """Return the locks with the most waiters from the first pages of the lock list. This is the fallback for
        clusters that do not sample contention."""
        caller, asked = self.caller(request), read_query(request, _Awaited)
        found: list[admin.LockDetail] = []
        cursor, looked_at = "", 0
        for _ in range(PAGES_LOOKED_AT):
            listed = admin.ListLocks(asked.tenant, asked.prefix, cursor, LIST_PAGE_MAX)
            page = await self._operations.administer(caller, listed)
            assert isinstance(page, admin.LockList)
            looked_at += len(page.locks)
            awaited = (lock for lock in page.locks if lock.waiters)
            found = nlargest(AWAITED_SHOWN, [*found, *awaited], key=lambda lock: lock.waiters)
            cursor = page.cursor
            if not cursor:
                break
        return json_of({"locks": found, "looked_at": looked_at, "whole": not cursor})

    async def _traces(self, request: Request) -> ASGIApp:
        caller, asked = self.caller(request), read_query(request, TraceQuery)
        of_all = caller.tenant == OPERATOR and not asked.tenant
        tenant = None if of_all else self._directory.visible(caller.tenant, asked.tenant).number
        recent = self._tracer.recent
        found = recent.find(tenant, asked.id) if asked.id else recent.latest(tenant)
        traces, more = select(found, asked, caller.principal.prefix, operator=caller.tenant == OPERATOR)
        return json_of(TraceList(traces, more, self._tracer.ratio, self._directory.routers))

    async def _tenants(self, request: Request) -> ASGIApp:
        caller, asked = self._operator(request), read_query(request, _Page)
        page = await self._operations.administer(caller, admin.ListTenants(asked.cursor))
        assert isinstance(page, admin.TenantPage)
        await self.activity.watch(tenant.number for tenant in page.tenants)
        return json_of(TenantsActivity([self._use(tenant) for tenant in page.tenants], page.cursor, self.activity.now))

    def _use(self, tenant: TenantInfo) -> TenantUse:
        used, samples = self.activity.used(tenant.number), self.activity.of(tenant.number)
        return TenantUse(tenant, used, samples[-AVERAGED:])

    async def _cluster(self, request: Request) -> ASGIApp:
        """Return the cluster status. It includes the configured group members, because a node that is down cannot
        report its groups."""
        self._operator(request)
        record = self._directory.record
        formed = {str(group.group): group.members for group in record.groups} if record is not None else {}
        status = await self._status.whole()
        return json_of({"formed": formed, **status, **self._health.judge(status, monotonic())})

    def _operator(self, request: Request) -> Caller:
        caller = self.caller(request)
        if caller.tenant != OPERATOR:
            raise Forbidden("this page covers all tenants: sign in with an operator API key")
        return caller

    async def _usage(self, tenants: list[int]) -> dict[int, Amounts]:
        record = self._directory.record
        groups = [group.group for group in record.groups if group.group != META_GROUP] if record is not None else []
        return await self._status.usage(tenants, groups)


def _set(cookie: str) -> list[tuple[bytes, bytes]]:
    return [(b"set-cookie", cookie.encode())]


async def _home(request: Request) -> ASGIApp:
    """Redirect browsers to the console. Other clients get a 404 that points to the API documentation."""
    if "text/html" not in request.field(b"accept"):
        raise HTTPException(404, "there is no such path: see /docs")
    return RedirectResponse(PATH, headers=HEADERS)


async def _static(body: bytes, media: str, request: Request) -> ASGIApp:
    tag = f'"{blake2b(body, digest_size=12).hexdigest()}"'
    # Browsers must revalidate on every load, so that all files of a page come from the same release.
    headers = {**HEADERS, **_SECURITY, "cache-control": "no-cache", "etag": tag}
    if tag in request.field(b"if-none-match"):
        return Response(status_code=304, headers=headers)
    return Response(body, media_type=media, headers=headers)
