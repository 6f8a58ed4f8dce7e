"""Tests the limit on concurrent administrative requests, which all interfaces of a router share."""

from __future__ import annotations

import asyncio
from typing import cast

import pytest

from holdfast.errors import Overloaded
from holdfast_common.protocol.admin.requests import AuditList, ListAudit
from holdfast_common.protocol.changes import AuditFilter, AuditPage
from holdfast_common.protocol.tenants import OPERATOR, KeyRole, Principal
from holdfast_router.admin import service
from holdfast_router.admin.locks import LockAdmin
from holdfast_router.admin.service import Administration
from holdfast_router.admission.limiter import AdminLimiter
from holdfast_router.meta.client import MetadataClient
from holdfast_router.meta.directory import Directory
from tests.router.heartbeats import heartbeat
from tests.support.tenants import meta_of

TENANT, OPERATOR_ADMIN = (Principal(tenant, "key", KeyRole.ADMIN) for tenant in (1, OPERATOR))


class Slow:
    """A fake metadata client that responds only after the test sets its event."""

    def __init__(self) -> None:
        self.let = asyncio.Event()

    async def page(self, tenant: int, below: int, limit: int, wanted: AuditFilter) -> AuditPage:
        await self.let.wait()
        return AuditPage([], 0)


async def test_requests_above_limit_are_rejected_except_for_operator(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(service, "REQUESTS_MAX", 2)
    directory, slow = Directory(lambda: 0.0), Slow()
    directory.apply_record(meta_of())
    directory.on_beat(heartbeat())
    admin_limiter = AdminLimiter(directory.quotas, lambda: 0.0)
    asked = Administration(directory, cast(MetadataClient, slow), cast(LockAdmin, None), admin_limiter, *[None] * 6)
    in_flight = [asyncio.ensure_future(asked.execute(TENANT, ListAudit(), "here")) for _ in range(2)]
    await asyncio.sleep(0)
    with pytest.raises(Overloaded) as caught:
        await asked.execute(TENANT, ListAudit(), "here")
    assert caught.value.retry_after_ms > 0
    in_flight.append(asyncio.ensure_future(asked.execute(OPERATOR_ADMIN, ListAudit(), "here")))
    in_flight.pop(0).cancel()
    await asyncio.sleep(0)
    in_flight.pop(0).cancel()
    await asyncio.sleep(0)
    in_flight.append(asyncio.ensure_future(asked.execute(TENANT, ListAudit(), "here")))
    slow.let.set()
    assert await asyncio.gather(*in_flight) == [AuditList([], 0)] * 2
