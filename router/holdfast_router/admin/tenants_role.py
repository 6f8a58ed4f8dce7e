"""Limits the operator's keys that have the role ``tenants``. Routers refuse whatever this module does not list.

The meta group also refuses their changes to the operator's own tenant, to which the cluster and its keys belong.
"""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from holdfast_common.protocol.errors import Forbidden
from holdfast_common.protocol.tenants import OPERATOR, KeyRole, Principal, Tenant

_ALLOWED: Final = frozenset(
    (
        *("tenant.create", "tenant.list", "tenant.show", "tenant.set", "tenant.suspend", "tenant.resume"),
        *("tenant.delete", "key.create", "key.rotate", "key.revoke", "key.usage", "usage.list", "usage.days"),
        "pool.list",  # A new tenant can name its pool.
        *("/v1/admin", "/console/admin", "/console/session", "/console/plans", "/console/tenants"),
        *("/console/totals", "/console/activity", "/console/usage.csv"),
    )
)


def check_allowed(principal: Principal, request: str) -> None:
    """Raise :class:`Forbidden` if the role ``tenants`` excludes this type of administrative request or HTTP path."""
    if principal.role == KeyRole.TENANTS and request not in _ALLOWED:
        raise Forbidden(
            "this API key has the role tenants, which only manages tenants and their keys and reads their usage: "
            "use another key"
        )


def with_visible_keys(tenant: Tenant, viewer: Principal) -> Tenant:
    """Return the tenant without the keys that the viewer must not see."""
    if viewer.role == KeyRole.TENANTS and tenant.number == OPERATOR:
        return replace(tenant, keys=tuple(key for key in tenant.keys if key.id == viewer.key))
    return tenant
