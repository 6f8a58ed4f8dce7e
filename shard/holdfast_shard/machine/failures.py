"""Attributes an error that a log entry raises to the tenant whose work raised it.

An entry has the batches of several tenants, and also expires their rows. The tenant travels with the error, so that
an entry that succeeds records nothing.
"""

from __future__ import annotations

from typing import Final

_TENANT: Final = "failed_tenant"


def attribute(error: Exception, tenant: int) -> None:
    """Record whose work raised the error. The first call counts, because a batch can do work for another tenant."""
    if not hasattr(error, _TENANT):
        setattr(error, _TENANT, tenant)


def tenant_of(error: BaseException) -> int | None:
    """Return the number of the tenant whose work raised the error, or None if it was the service's own work."""
    tenant: int = getattr(error, _TENANT, 0)
    return tenant if tenant > 0 else None
