"""Tests for gRPC-specific behaviour of AdminService. The shared behaviour is tested in
tests/system/contract/test_administration.py."""

from __future__ import annotations

import asyncio
from typing import Any

import grpc
import pytest
import redis
from google.protobuf.duration_pb2 import Duration

from holdfast.cluster import LocalCluster
from holdfast.v1 import admin_pb2 as pb
from holdfast.v1 import sessions_pb2 as spb
from holdfast.v1.locks_pb2 import GetRequest
from tests.router.grpc.calling import Api, refused


@pytest.fixture
def operator(service: LocalCluster, channel: Any) -> Api:
    return Api(channel, service.operator_key)


async def test_retried_change_is_applied_once_but_a_different_change_may_reuse_its_id(operator: Api) -> None:
    asked = pb.CreateTenantRequest(id="twice", request_id="one")
    made = await operator.admin("CreateTenant", asked)
    again = await refused(operator.admin("CreateTenant", asked))
    assert (again.status, again.reason) == (grpc.StatusCode.FAILED_PRECONDITION, "CONFLICT")
    assert made.tenant.keys[0].id in again.message, "the error must name the key to rotate"
    await operator.admin("SuspendTenant", pb.SuspendTenantRequest(tenant="twice", request_id="one"))
    shown = await operator.admin("GetTenant", pb.GetTenantRequest(tenant="twice"))
    assert shown.tenant.state == pb.TENANT_STATE_SUSPENDED
    first, again = [
        await operator.admin("ResumeTenant", pb.ResumeTenantRequest(tenant="twice", request_id="two")) for _ in range(2)
    ]
    assert first.tenant.version == again.tenant.version


async def test_break_and_end_session_are_applied_once_per_request_id(operator: Api, api: Api) -> None:
    await api.acquire("broken")
    asked = pb.BreakTenantLockRequest(tenant="default", name="broken", now=True, request_id="break")
    await operator.admin("BreakTenantLock", asked)
    following = await api.acquire("broken")
    await operator.admin("BreakTenantLock", asked)
    assert await api.held(following)
    asked.request_id = "break it again"
    await operator.admin("BreakTenantLock", asked)
    assert not await api.held(following)
    session = await api.sessions("Create", spb.CreateRequest(ttl=Duration(nanos=500_000_000)))
    end = pb.EndTenantSessionRequest(tenant="default", session_id=session.id, request_id="end")
    await operator.admin("EndTenantSession", end)
    async with asyncio.timeout(10):
        while session.id in [part.id for part in (await api.sessions("ListSessions", spb.ListSessionsRequest())).parts]:
            await asyncio.sleep(0.01)
    await operator.admin("EndTenantSession", end)
    end.request_id = "end it again"
    answer = await refused(operator.admin("EndTenantSession", end))
    assert answer.status == grpc.StatusCode.NOT_FOUND


async def test_tenants_and_audit_records_are_paginated(operator: Api) -> None:
    for number in range(3):
        await operator.admin("CreateTenant", pb.CreateTenantRequest(id=f"page-{number}"))
    seen: list[str] = []
    token = ""
    while True:
        page = await operator.admin("ListTenants", pb.ListTenantsRequest(page_size=2, page_token=token))
        seen += [tenant.id for tenant in page.tenants]
        assert len(page.tenants) <= 2
        if not (token := page.next_page_token):
            break
    assert {"page-0", "page-1", "page-2", "default"} <= set(seen)
    assert seen == sorted(set(seen))
    first = await operator.admin("ListAuditRecords", pb.ListAuditRecordsRequest(page_size=1))
    second = await operator.admin(
        "ListAuditRecords", pb.ListAuditRecordsRequest(page_size=1, page_token=first.next_page_token)
    )
    assert second.records[0].sequence == first.records[0].sequence - 1
    for token in ("x", "-1", "²", "9" * 30):
        answer = await refused(operator.admin("ListAuditRecords", pb.ListAuditRecordsRequest(page_token=token)))
        assert answer.status == grpc.StatusCode.INVALID_ARGUMENT


async def test_quota_too_large_for_wire_format_is_rejected(operator: Api) -> None:
    for quotas in (pb.Quotas(ttl=Duration(seconds=2**63 - 1)), pb.Quotas(rate=2**64 - 1)):
        answer = await refused(operator.admin("UpdateTenant", pb.UpdateTenantRequest(tenant="default", quotas=quotas)))
        assert answer.status == grpc.StatusCode.INVALID_ARGUMENT


async def test_shape_of_the_cluster_is_shown_and_changed(operator: Api) -> None:
    shown = (await operator.admin("GetCluster", pb.GetClusterRequest())).cluster
    assert sum(group.slots for group in shown.groups) == 4096
    changed = await operator.admin("UpdateCluster", pb.UpdateClusterRequest(replicas=shown.wanted.replicas))
    assert changed.cluster.wanted == shown.wanted
    await operator.admin("UpdateCluster", pb.UpdateClusterRequest(leader_zone=""))
    empty = await refused(operator.admin("UpdateCluster", pb.UpdateClusterRequest()))
    assert empty.status == grpc.StatusCode.INVALID_ARGUMENT


async def test_pools_are_listed_and_named_in_requests(operator: Api) -> None:
    (pool,) = (await operator.admin("ListPools", pb.ListPoolsRequest())).pools
    assert (pool.name, pool.for_new_tenants) == ("default", True)
    shown = (await operator.admin("GetCluster", pb.GetClusterRequest())).cluster
    assert [group.stragglers for group in shown.groups[1:]] == [0] * len(pool.groups)
    for method, request, status in (
        ("CreatePool", pb.CreatePoolRequest(name="default", groups=1), grpc.StatusCode.FAILED_PRECONDITION),
        (
            "UpdateCluster",
            pb.UpdateClusterRequest(pause_ms=9, refuse_old_clients=True),
            grpc.StatusCode.INVALID_ARGUMENT,
        ),
        ("CreatePool", pb.CreatePoolRequest(name="EU", groups=1), grpc.StatusCode.INVALID_ARGUMENT),
        ("CreatePool", pb.CreatePoolRequest(name="eu"), grpc.StatusCode.INVALID_ARGUMENT),
        ("CreateTenant", pb.CreateTenantRequest(id="lost", pool="eu"), grpc.StatusCode.NOT_FOUND),
        ("UpdateCluster", pb.UpdateClusterRequest(groups=1, pool="eu"), grpc.StatusCode.NOT_FOUND),
        ("UpdateCluster", pb.UpdateClusterRequest(new_tenant_pool="eu"), grpc.StatusCode.NOT_FOUND),
    ):
        assert (await refused(operator.admin(method, request))).status == status


async def test_join_tokens_and_removals(operator: Api) -> None:
    for request, expires in (
        (pb.CreateJoinTokenRequest(), True),
        (pb.CreateJoinTokenRequest(never_expires=True), False),
    ):
        made = await operator.admin("CreateJoinToken", request)
        assert (made.id in made.token, made.HasField("expires_ms")) == (True, expires)
        await operator.admin("RevokeJoinToken", pb.RevokeJoinTokenRequest(id=made.id))
    zero = await refused(operator.admin("CreateJoinToken", pb.CreateJoinTokenRequest(ttl=Duration())))
    unknown = await refused(operator.admin("RemoveNode", pb.RemoveNodeRequest(node=99)))
    assert (zero.status, unknown.status) == (grpc.StatusCode.INVALID_ARGUMENT, grpc.StatusCode.NOT_FOUND)


async def test_redis_keys_are_shown_with_their_type_and_lack_of_a_ttl(
    service: LocalCluster, operator: Api, api: Api
) -> None:
    with redis.Redis.from_url(service.resp_url) as client:
        client.set("redis/string", "mine", ex=600)
        client.zadd("redis/set", {"mine": 1})
    for name, expected in (("redis/string", ("string", False)), ("redis/set", ("zset", True))):
        own = await api.locks("Get", GetRequest(name=name))
        shown = await operator.admin("GetTenantLock", pb.GetTenantLockRequest(tenant="default", name=name))
        assert [(each.redis_type, each.persistent) for each in (*own.lock.holders, *shown.lock.holders)] == [
            expected
        ] * 2


async def test_retried_suspension_records_its_reason_once(operator: Api) -> None:
    await operator.admin("CreateTenant", pb.CreateTenantRequest(id="unpaid"))
    for _ in range(2):
        await operator.admin("SuspendTenant", pb.SuspendTenantRequest(tenant="unpaid", reason="debt", request_id="a"))
    page = await operator.admin("ListAuditRecords", pb.ListAuditRecordsRequest(tenant="unpaid"))
    reason, suspension, _ = page.records
    assert (reason.after["reason"], reason.target_tenant, suspension.after["state"]) == ("debt", "unpaid", "suspended")
