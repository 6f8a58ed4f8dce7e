"""Tests a router while slots move between groups."""

import asyncio
import itertools
import os
from unittest.mock import AsyncMock

import pytest
from msgspec.structs import replace

from holdfast.errors import OutcomeUnknown
from holdfast_common.protocol.admin.cluster import SetCluster, ShowCluster
from holdfast_common.protocol.admin.requests import BreakLock, ListSessions, ListUsage, ShowHistory
from holdfast_common.protocol.levels import NEWEST
from holdfast_common.protocol.limits import SLOTS
from holdfast_common.protocol.messages import GroupRecord, GroupRole, MetaDelta, Msg, SlotTable, decode_roles
from holdfast_router.operations import requests
from holdfast_router.operations.requests import Acquire, Check, CreateSession, EndSession, KeepSession, Release
from holdfast_router.operations.sessions import service as session_service
from tests.router.resp.raw_client import listening
from tests.router.routers import Node

pytestmark = pytest.mark.suite("test-integration")


@pytest.fixture
def sent(router, monkeypatch):
    """The kinds and bodies of the router's announcements to the default pool."""
    messages = []

    def broadcast(kind, body_by_pool):
        messages.extend((kind, body) for body in body_by_pool.values())

    monkeypatch.setattr(router._listener, "_broadcast", broadcast)
    return messages


async def test_role_of_a_new_group_is_announced_once_its_pool_is_known(router, sent):
    record = router.directory.record
    router._on_roles(1, [GroupRole(3, 1, 1, True, NEWEST)])
    assert not sent
    router._on_meta(MetaDelta(record.version, record.version + 1, groups=(*record.groups, GroupRecord(3, (1,)))))
    assert [(kind, [role.group for role in decode_roles(body)]) for kind, body in sent] == [(Msg.ROLES, [3])]


async def test_table_with_a_new_group_is_followed_by_its_role(router, sent):
    both = router.directory.record.table.groups
    for table_version, groups in enumerate([b"\1\0" * SLOTS, both, both], 2):
        version = router.directory.record.version
        router._on_meta(MetaDelta(version, version + 1, table=SlotTable(table_version, groups)))
    assert [kind for kind, _ in sent] == [Msg.TABLE, Msg.TABLE, Msg.ROLES, Msg.TABLE]
    assert [(role.group, role.level) for role in decode_roles(sent[2][1])] == [(2, NEWEST)]


async def test_break_follows_a_name_that_has_moved_but_its_retry_does_not(node, router, monkeypatch):
    operations, lock_admin = router.operations, router.administration._lock_admin
    group, slot = router.directory.locate(1, "moving")
    places = itertools.chain([(3 - group, slot)] * 3, itertools.repeat((group, slot)))
    monkeypatch.setattr(lock_admin, "_locate", lambda tenant, name: next(places))
    monkeypatch.setattr(lock_admin._prior_state_reader, "lock_by_route", AsyncMock(return_value={}))
    caller, request = node.caller(router, request=os.urandom(16)), BreakLock("moving", now=True)
    await operations.acquire(node.caller(router), Acquire(name="moving"))
    await operations.administer(caller, request)
    following = await operations.acquire(node.caller(router), Acquire(name="moving"))
    with pytest.raises(OutcomeUnknown, match="moved to another group"):
        await operations.administer(caller, request)
    assert (await operations.check(node.caller(router), Check(lock_id=following.lock_id))).held


@pytest.fixture
async def own(tmp_path):
    """A node with one lock group, and its router."""
    node = Node(tmp_path / "cluster", 1)
    router = await node.router()
    yield node, router
    await router.close()
    assert node.process.stop() == 0


async def leave_unsealed(parts, last_group, opened, *, is_idempotent):
    """Finish opening a session as routers did below level 5. Such sessions outlive the raise."""
    incarnation = session_service._compute_incarnation(await session_service._read_initial_views(parts))
    parts.key = replace(parts.key, incarnation=incarnation)
    return await parts.call_groups(parts.renew, opened.answers, wait_longer=True)


@pytest.mark.long
async def test_sessions_history_and_usage_outlast_added_and_drained_groups(own, monkeypatch):
    node, router = own
    names = [f"name/{number}" for number in range(20)]

    def call(operation, request, key="", request_id=b""):
        return getattr(router.operations, operation)(node.caller(router, key, request_id), request)

    async def use_every_name_with(groups):
        shown = await call("administer", SetCluster(groups=groups), node.operator_key)
        async with asyncio.timeout(120):
            while not shown.settled or any(group.slots != group.wanted_slots for group in shown.groups):
                await asyncio.sleep(0.05)
                shown = await call("administer", ShowCluster(), node.operator_key)
        owners = zip(names, itertools.cycle(sessions))
        grants = [await call("acquire", Acquire(name=name, session=session)) for name, session in owners]
        for at, session in enumerate(sessions):
            kept = await call("keep_session", KeepSession(session=session))
            assert {lock.name for lock in kept.locks} == set(names[at::2])
        for grant in grants:
            await call("release", Release(lock_id=grant.lock_id))
        return [grant.token for grant in grants]

    async def new_session():
        return (await call("create_session", CreateSession(ttl_ms=600_000), request_id=os.urandom(16))).session

    with monkeypatch.context() as patch:
        patch.setattr(session_service, "_seal", leave_unsealed)
        sessions = [await new_session()]
    sessions.append(await new_session())
    rounds = [await use_every_name_with(groups) for groups in (1, 2, 1)]

    for name, tokens in zip(names, zip(*rounds, strict=True), strict=True):
        assert [hold.token for hold in (await call("administer", ShowHistory(name))).past] == [*reversed(tokens)]
    assert (await call("administer", ListUsage())).tenants[0].grants == 3 * len(names)
    assert {part.group for part in (await call("administer", ListSessions())).sessions} == {1, 2}
    for session in sessions:
        await call("end_session", EndSession(session=session))
    assert not (await call("list_sessions", requests.ListSessions())).sessions


@pytest.mark.long
async def test_redis_keys_stay_usable_and_a_scan_continues_while_their_slots_move(own):
    node, router = own
    names = [f"key/{number}" for number in range(60)]

    def administer(request):
        return router.operations.administer(node.caller(router, node.operator_key), request)

    async with listening(router, node.key) as dial, asyncio.timeout(120):
        client = await dial()
        assert set(await client.pipeline(*(f"SET {name} mine NX" for name in names))) == {"+OK"}
        tokens = await client.pipeline(*(f"HOLDFAST.TOKEN {name} mine" for name in names))
        cursor, found = await client.call("SCAN 0 COUNT 5")
        shown = await administer(SetCluster(groups=2))
        while not shown.settled:
            replies = await client.pipeline("KEYS *", *(f"SET {name} other NX" for name in names[:10]))
            assert "+OK" not in replies
            assert isinstance(replies[0], str) or len(replies[0]) == len(set(replies[0]))
            await asyncio.sleep(0.05)
            shown = await administer(ShowCluster())
        while cursor != "0":
            cursor, more = await client.call(f"SCAN {cursor} COUNT 5")
            found += more
        assert sorted(found) == sorted(names)
        assert await client.pipeline(*(f"HOLDFAST.TOKEN {name} mine" for name in names)) == tokens
