"""Executes administrative requests for all interfaces.

The meta group checks the permission to change tenants and API keys, because only that group knows their current state.
This module checks the permissions to read, to break locks and to end sessions.
"""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable, Iterable
from itertools import islice
from typing import Any, Final, get_args

import msgspec

from holdfast.protocol import changes
from holdfast.protocol.admin import requests as asked
from holdfast.protocol.admin.cluster import ClusterRequest, ShowCluster
from holdfast.protocol.admin.requests import AdminRequest, AdminResult, Done, KeyMade, TenantInfo, info_of, key_info
from holdfast.protocol.admin.validation import check_action, understood
from holdfast.protocol.changes import CHANGE_ID_BYTES, Action, AuditFilter, Changed, json_of
from holdfast.protocol.deadlocks import DeadlockInfo
from holdfast.protocol.errors import Conflict, Forbidden, HoldfastError, InvalidArgument, NotFound, Overloaded
from holdfast.protocol.limits import (
    AUDIT_FILTER_CHARS_MAX,
    AUDIT_PAGE_MAX,
    BUSY_RETRY_MS,
    CONTENDED_SHOWN_MAX,
    HISTORY_MAX,
    LIST_PAGE_MAX,
    QUOTA_MAX,
)
from holdfast.protocol.security.api_keys import new_key
from holdfast.protocol.security.permissions import check_permission
from holdfast.protocol.tenants import OPERATOR, PLANS, ApiKey, KeyRole, Plan, Principal, Quotas, Tenant
from holdfast.protocol.usage import TENANTS_PER_READ_MAX

from ..admission.limiter import AdminLimiter
from ..meta.client import MetadataClient
from ..meta.directory import Directory
from .cluster import ClusterAdmin
from .locks import LockAdmin
from .usage import UsageAdmin, is_key_shown

FIRST_KEY: Final = "first"
BURST_PER_RATE: Final = 2
"""The ratio of burst to rate in every plan."""
REQUESTS_MAX: Final = 1024
"""The limit on concurrent administrative requests per router. The operator's requests are exempt."""


class _Call(msgspec.Struct, frozen=True):
    """The caller of a request, the caller's address and the request id."""

    principal: Principal
    address: str
    number: bytes


class Administration:
    def __init__(
        self,
        directory: Directory,
        metadata: MetadataClient,
        lock_admin: LockAdmin,
        admin_limiter: AdminLimiter,
        upgrade: Callable[[], Awaitable[asked.ClusterLevel]],
        usage_admin: UsageAdmin,
        deadlocks: Callable[[int, str], list[DeadlockInfo]],
        health: Callable[[int], Awaitable[asked.ClusterHealth]],
        cluster_admin: ClusterAdmin,
    ) -> None:
        self._directory = directory
        self._admin_limiter = admin_limiter
        self._metadata = metadata
        self._lock_admin = lock_admin
        self._upgrade = upgrade
        self._usage_admin = usage_admin
        self._deadlocks = deadlocks
        self._health = health
        self._cluster_admin = cluster_admin
        self.meters = directory.meters
        self._in_flight = 0
        self._handlers: dict[type, Callable[[Any, _Call], Awaitable[AdminResult]]] = {
            asked.CreateTenant: self._create_tenant,
            asked.ListTenants: self._list_tenants,
            asked.ShowTenant: self._show_tenant,
            asked.SetTenant: self._set_tenant,
            changes.SuspendTenant: self._changed,
            changes.ResumeTenant: self._changed,
            changes.DeleteTenant: self._delete,
            asked.CreateKey: self._create_key,
            asked.RotateKey: self._rotate_key,
            changes.RevokeKey: self._revoke_key,
            asked.ListLocks: self._locks,
            asked.ShowLock: self._lock,
            asked.BreakLock: self._break,
            asked.ListSessions: self._sessions,
            asked.EndSession: self._end,
            asked.ShowStatus: lambda _, call: self._health(call.principal.tenant),
            asked.UpgradeCluster: self._upgrade_cluster,
            asked.ListAudit: self._audit,
            asked.ListUsage: self._usage,
            asked.ListKeyUsage: self._key_usage,
            asked.ShowHistory: self._history,
            asked.ListContended: self._contended,
            asked.ListDeadlocks: self._list_deadlocks,
            asked.UnmarkLock: self._unmark,
            **dict.fromkeys(get_args(ClusterRequest), self._shape),
        }

    async def execute(
        self, principal: Principal, request: AdminRequest, address: str, number: bytes = b""
    ) -> AdminResult:
        """Execute an administrative request and return its result.

        ``number`` is the 16-byte request id, or empty. A request that is retried with the same id is executed once and
        returns the original result.

        Raises :class:`Forbidden`, :class:`NotFound`, :class:`Conflict`, :class:`InvalidArgument`, :class:`Throttled`,
        :class:`Overloaded`, :class:`Unavailable` or :class:`OutcomeUnknown`.
        """
        if self._in_flight >= REQUESTS_MAX and principal.tenant != OPERATOR:
            raise Overloaded(
                f"too many concurrent administrative requests (limit: {REQUESTS_MAX}): try again", BUSY_RETRY_MS
            )
        self._admin_limiter.check(principal.tenant)
        if len(number) not in (0, CHANGE_ID_BYTES):
            raise InvalidArgument(f"request id must be {CHANGE_ID_BYTES} bytes, got {len(number)}")
        request = understood(request)
        # These two requests are needed most while the meta group is down.
        if not isinstance(request, asked.ShowStatus | ShowCluster):
            self._directory.check_fresh()
        self._in_flight += 1
        try:
            return await self._handlers[type(request)](request, _Call(principal, address, number))
        finally:
            self._in_flight -= 1

    # Tenants.

    async def _create_tenant(self, request: asked.CreateTenant, call: _Call) -> asked.TenantMade:
        _operator(call)
        plan = _plan(request.plan)
        weight = plan.weight if request.weight is None else request.weight
        key, text = new_key(FIRST_KEY, KeyRole.ADMIN, "", _now_ms())
        action = changes.CreateTenant(
            request.id, request.display or request.id, request.plan, weight, _quotas(plan, request.quotas), key
        )
        changed = await self._made(action, call, key)
        return asked.TenantMade(self._info_of(self._numbered(changed.tenant)), text)

    async def _list_tenants(self, request: asked.ListTenants, call: _Call) -> asked.TenantPage:
        limit = _limit(request.limit)
        is_operator = call.principal.tenant == OPERATOR
        seen = self._directory.tenants_after(request.cursor) if is_operator else [self._tenant("", call)]
        page, cursor = _page(seen, request.cursor, limit)
        return asked.TenantPage([self._info_of(tenant) for tenant in page], cursor)

    async def _show_tenant(self, request: asked.ShowTenant, call: _Call) -> TenantInfo:
        return self._info_of(self._tenant(request.tenant, call))

    async def _set_tenant(self, request: asked.SetTenant, call: _Call) -> TenantInfo:
        quotas, weight = request.quotas, request.weight
        if request.plan is not None:
            plan = _plan(request.plan)
            quotas = {**msgspec.structs.asdict(plan.quotas), **_with_burst(quotas)}
            weight = plan.weight if weight is None else weight
        elif call.principal.tenant == OPERATOR and _has_default_burst(self._directory.named(request.tenant)):
            quotas = _with_burst(quotas)
        action = changes.SetTenant(request.tenant, request.display, request.plan, weight, quotas)
        return await self._changed(action, call, request.version)

    async def _delete(self, request: changes.DeleteTenant, call: _Call) -> Done:
        await self._make(request, call)
        return Done(request.tenant)

    # Keys.

    async def _create_key(self, request: asked.CreateKey, call: _Call) -> KeyMade:
        key, text = new_key(request.name, request.role, request.prefix, _now_ms())
        tenant = self._tenant(request.tenant, call)
        action = changes.CreateKey(tenant.id, key)
        if request.expires_in_ms is not None:
            action = changes.CreateExpiringKey(tenant.id, key, request.expires_in_ms)
        await self._made(action, call, key)
        return self._new_key(key.id, text)

    async def _rotate_key(self, request: asked.RotateKey, call: _Call) -> KeyMade:
        key, text = new_key("", KeyRole.READ, "", _now_ms())
        fields = request.key, key.id, key.salt, key.digest
        action = changes.RotateKey(*fields)
        if request.overlap_ms or request.expires_in_ms is not None:
            action = changes.RotateKeyWithExpiry(*fields, request.overlap_ms, request.expires_in_ms)
        await self._made(action, call, key)
        return self._new_key(key.id, text)

    def _new_key(self, key_id: str, text: str) -> KeyMade:
        found = self._directory.key(key_id)
        if found is None:
            raise Conflict("another request has changed this key since it was created: list the keys to see its state")
        return KeyMade(key_info(found[1], self._directory.expiries.of(key_id)), text)

    async def _revoke_key(self, request: changes.RevokeKey, call: _Call) -> Done:
        await self._make(request, call)
        return Done(request.key)

    # Usage.

    async def _usage(self, request: asked.ListUsage, call: _Call) -> asked.UsageList:
        check_permission(call.principal, KeyRole.READ, "")
        seen: Iterable[Tenant]
        if call.principal.tenant == OPERATOR and not request.tenant:
            seen = (tenant for tenant in self._directory.tenants_after(request.cursor) if tenant.number != OPERATOR)
        else:
            seen = [self._holder(request.tenant, call)]
        page, cursor = _page(seen, request.cursor, _limit(request.limit, TENANTS_PER_READ_MAX))
        return asked.UsageList(await self._usage_admin.tenants(page), cursor)

    async def _key_usage(self, request: asked.ListKeyUsage, call: _Call) -> asked.KeyUsageList:
        tenant = self._tenant(request.tenant, call)
        is_shown = is_key_shown(tenant, call.principal)
        return asked.KeyUsageList([each for each in await self._usage_admin.keys(tenant) if is_shown(each.key)])

    # Locks and sessions.

    async def _locks(self, request: asked.ListLocks, call: _Call) -> asked.LockList:
        tenant = self._holder(request.tenant, call)
        check_permission(call.principal, KeyRole.READ, request.prefix)
        return await self._lock_admin.locks(tenant, request, charged=call.principal.tenant != OPERATOR)

    async def _lock(self, request: asked.ShowLock, call: _Call) -> asked.LockDetail:
        tenant = self._holder(request.tenant, call)
        check_permission(call.principal, KeyRole.READ, request.name)
        return await self._lock_admin.lock(tenant, request)

    async def _history(self, request: asked.ShowHistory, call: _Call) -> asked.LockHistory:
        tenant = self._holder(request.tenant, call)
        check_permission(call.principal, KeyRole.READ, request.name)
        _limit(request.limit, HISTORY_MAX)
        self._usage_admin.check_level("history")
        return await self._lock_admin.history(
            tenant, request, charged=call.principal.tenant != OPERATOR, has_moves=self._directory.has_moves
        )

    async def _contended(self, request: asked.ListContended, call: _Call) -> asked.ContendedList:
        tenant = self._holder(request.tenant, call)
        check_permission(call.principal, KeyRole.READ, request.prefix)
        _limit(request.limit, CONTENDED_SHOWN_MAX)
        self._usage_admin.check_level("contention samples")
        return await self._lock_admin.contended(tenant, request, charged=call.principal.tenant != OPERATOR)

    async def _list_deadlocks(self, request: asked.ListDeadlocks, call: _Call) -> asked.DeadlockList:
        tenant = self._holder(request.tenant, call)
        return asked.DeadlockList(tenant.id, self._deadlocks(tenant.number, call.principal.prefix))

    async def _unmark(self, request: asked.UnmarkLock, call: _Call) -> Done:
        tenant = self._holder(request.tenant, call)
        check_permission(call.principal, KeyRole.ADMIN, request.name)
        self._usage_admin.check_level("marks")
        return await self._lock_admin.unmark(call.principal, call.address, tenant, request, call.number)

    async def _break(self, request: asked.BreakLock, call: _Call) -> Done:
        tenant = self._holder(request.tenant, call)
        check_permission(call.principal, KeyRole.ADMIN, request.name)
        return await self._lock_admin.break_lock(call.principal, call.address, tenant, request, call.number)

    async def _sessions(self, request: asked.ListSessions, call: _Call) -> asked.SessionList:
        tenant = self._holder(request.tenant, call)
        check_permission(call.principal, KeyRole.READ, "")
        return await self._lock_admin.sessions(tenant, request, charged=call.principal.tenant != OPERATOR)

    async def _end(self, request: asked.EndSession, call: _Call) -> Done:
        tenant = self._holder(request.tenant, call)
        check_permission(call.principal, KeyRole.ADMIN, "")
        return await self._lock_admin.end_session(call.principal, call.address, tenant, request, call.number)

    async def _upgrade_cluster(self, request: asked.UpgradeCluster, call: _Call) -> asked.ClusterLevel:
        _operator(call)
        check_permission(call.principal, KeyRole.ADMIN)
        note = changes.Note(OPERATOR, "cluster.upgrade", "cluster", {})
        ended = await self._metadata.note(call.principal, call.address, note)
        try:
            reached = await self._upgrade()
        except HoldfastError as error:
            ended(str(error))
            raise
        ended(f"level {reached.level}")
        return reached

    async def _shape(self, request: ClusterRequest, call: _Call) -> AdminResult:
        _operator(call)
        return await self._cluster_admin.execute(call.principal, request, call.address, call.number)

    async def _audit(self, request: asked.ListAudit, call: _Call) -> asked.AuditList:
        check_permission(call.principal, KeyRole.ADMIN, "")
        if not 1 <= request.limit <= AUDIT_PAGE_MAX:
            raise InvalidArgument(f"limit must be between 1 and {AUDIT_PAGE_MAX}, got {request.limit}")
        wanted = self._wanted(request, call)
        page = await self._metadata.page(call.principal.tenant, request.cursor, request.limit, wanted)
        return asked.AuditList([json_of(record) for record in page.records], page.cursor)

    def _wanted(self, request: asked.ListAudit, call: _Call) -> AuditFilter:
        for text in (request.tenant, request.action, request.target, request.key):
            if len(text) > AUDIT_FILTER_CHARS_MAX:
                raise InvalidArgument(f"filter must be at most {AUDIT_FILTER_CHARS_MAX} characters, got {len(text)}")
        check_action(request.action)
        tenant = self._directory.named(request.tenant) if request.tenant else None
        if call.principal.tenant != OPERATOR and request.tenant:
            self._tenant(request.tenant, call)
        return AuditFilter(
            request.tenant, None if tenant is None else tenant.number, request.action, request.target, request.key,
            request.since_ms, request.until_ms,
        )  # fmt: skip

    # Helpers.

    def _info_of(self, tenant: Tenant) -> TenantInfo:
        return info_of(tenant, self._directory.expiries.of)

    async def _make(self, action: Action, call: _Call, version: int = 0) -> Changed:
        return await self._metadata.make(call.principal, call.address, action, number=call.number, expected=version)

    async def _changed(self, action: Action, call: _Call, version: int = 0) -> TenantInfo:
        changed = await self._make(action, call, version)
        return self._info_of(self._numbered(changed.tenant))

    async def _made(self, action: Action, call: _Call, key: ApiKey) -> Changed:
        """Apply an administrative change that creates an API key.

        Raises :class:`Conflict` if an earlier attempt has already created the key, because only that attempt knew the
        secret.
        """
        changed = await self._make(action, call)
        if changed.key != key.id:
            raise Conflict(
                f"an earlier attempt of this request succeeded, but its response was lost: rotate key {changed.key} "
                "to get a new secret"
            )
        return changed

    def _holder(self, text: str, call: _Call) -> Tenant:
        """Look up a tenant like :meth:`_tenant`, but reject the operator, which has no locks or sessions."""
        tenant = self._tenant(text, call)
        if tenant.number == OPERATOR:
            raise InvalidArgument("the operator has no locks or sessions: specify a tenant (--tenant NAME)")
        return tenant

    def _tenant(self, text: str, call: _Call) -> Tenant:
        return self._directory.visible(call.principal.tenant, text)

    def _numbered(self, number: int) -> Tenant:
        tenant = self._directory.tenants.get(number)
        if tenant is None:
            raise NotFound("this tenant was deleted while the request was in progress")
        return tenant


def _operator(call: _Call) -> None:
    if call.principal.tenant != OPERATOR:
        raise Forbidden("only the operator may make this request: use an operator key")


def _page(tenants: Iterable[Tenant], cursor: str, limit: int) -> tuple[list[Tenant], str]:
    """Return one page of ``tenants``, which must be sorted by id, and the cursor of the next page."""
    later = list(islice((tenant for tenant in tenants if tenant.id > cursor), limit + 1))
    return later[:limit], later[limit - 1].id if len(later) > limit else ""


def _limit(limit: int, most: int = LIST_PAGE_MAX) -> int:
    if not 1 <= limit <= most:
        raise InvalidArgument(f"limit must be between 1 and {most}, got {limit}")
    return limit


def _plan(name: str) -> Plan:
    if name not in PLANS:
        raise InvalidArgument(f"there is no plan {name!r}: plans are {', '.join(PLANS)}")
    return PLANS[name]


def _quotas(plan: Plan, named: dict[str, int]) -> Quotas:
    unknown = named.keys() - set(plan.quotas.__struct_fields__)
    if unknown:
        raise InvalidArgument(f"there is no quota {min(unknown)!r}: quotas are {', '.join(Quotas.__struct_fields__)}")
    return msgspec.structs.replace(plan.quotas, **_with_burst(named))


def _with_burst(named: dict[str, int]) -> dict[str, int]:
    """Add the default burst to quotas that have a rate but no burst."""
    if "rate" not in named or "burst" in named:
        return named
    return {**named, "burst": min(BURST_PER_RATE * named["rate"], QUOTA_MAX)}


def _has_default_burst(tenant: Tenant | None) -> bool:
    """Return whether the tenant's burst is the default for its rate or, as in earlier releases, for its plan."""
    if tenant is None:
        return False
    plan, quotas = PLANS.get(tenant.plan), tenant.quotas
    return quotas.burst == BURST_PER_RATE * quotas.rate or (plan is not None and quotas.burst == plan.quotas.burst)


def _now_ms() -> int:
    return int(time.time() * 1000)
