"""Decides which rows of the history a caller may read. Every query for a caller is built here."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from holdfast_common.protocol.errors import InvalidArgument
from holdfast_common.protocol.history import FindPoints, FindRecords, FoundRecord, Owner, Position, RecordKind
from holdfast_common.protocol.limits import NAME_BYTES_MAX
from holdfast_common.protocol.security.permissions import check_permission
from holdfast_common.protocol.tenants import OPERATOR, KeyRole, Principal, Tenant

from ..meta.directory import Directory


def owner_of(tenant: Tenant) -> Owner:
    return tenant.number, tenant.created_ms


def tenant_id_of(directory: Directory, found: FoundRecord) -> str:
    """Return the id of a record's tenant, or an empty string if that tenant no longer exists."""
    tenant = directory.tenants.get(found.record.tenant)
    return tenant.id if tenant is not None and tenant.created_ms == found.created_ms else ""


@dataclass(frozen=True, slots=True)
class Scope:
    """The rows that one request may read."""

    caller: int
    tenant: Tenant | None
    """The tenant, or None if the operator reads all tenants."""
    prefix: str
    sees_totals: bool
    """Whether the caller may see figures that cover all lock names: charts, usage and counts of dropped records."""

    def find_points(self, since_ms: int, until_ms: int, step_ms: int = 0) -> FindPoints:
        """Return the query for the tenant's points. Without a tenant, it finds only the steps and the gaps."""
        owner = (OPERATOR, 0) if self.tenant is None else owner_of(self.tenant)
        return FindPoints(self.caller, owner, since_ms, until_ms, step_ms, self.prefix)

    def find_records(
        self,
        kinds: Sequence[RecordKind],
        since_ms: int,
        until_ms: int,
        limit: int,
        *,
        key: str = "",
        after: Position | None = None,
        oldest_first: bool = False,
    ) -> FindRecords:
        owner = None if self.tenant is None else owner_of(self.tenant)
        return FindRecords(
            caller=self.caller,
            kinds=list(kinds),
            owner=owner,
            since_ms=since_ms,
            until_ms=until_ms,
            limit=limit,
            prefix=self.prefix,
            key=key,
            after=after,
            oldest_first=oldest_first,
        )


def scope_of(
    directory: Directory, principal: Principal, tenant_id: str, prefix: str = "", *, allow_all: bool = False
) -> Scope:
    """Return what a caller may read of a tenant, under ``prefix`` or else under the prefix of its API key.

    With ``allow_all``, an operator who names no tenant reads all of them, including deleted ones.
    Raises ``NotFound``, ``Forbidden`` or ``InvalidArgument``.
    """
    tenant = directory.visible_tenant(principal.tenant, tenant_id)
    if len(prefix.encode()) > NAME_BYTES_MAX:
        raise InvalidArgument(f"prefix must be at most {NAME_BYTES_MAX} bytes, got {len(prefix.encode())}")
    prefix = prefix or principal.prefix
    check_permission(principal, KeyRole.READ, prefix)
    if tenant.number == OPERATOR and not allow_all:
        raise InvalidArgument("the operator has no locks or sessions: specify a tenant (--tenant NAME)")
    return Scope(principal.tenant, None if tenant.number == OPERATOR else tenant, prefix, not principal.prefix)
