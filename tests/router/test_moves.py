"""Tests a router while slots move between groups."""

import asyncio
import itertools
import os

import pytest

from holdfast.errors import OutcomeUnknown
from holdfast.protocol.administration import BreakLock, ListSessions, ListUsage, ShowHistory
from holdfast.protocol.cluster import SetCluster, ShowCluster
from holdfast.protocol.levels import NEWEST
from holdfast.protocol.messages import Msg, decode_roles, decode_table
from holdfast_router.dispatch.groups import owners_of
from holdfast_router.operations.requests import Acquire, Check, CreateSession, KeepSession, Release
from tests.router.routers import Node


async def test_break_follows_a_name_that_has_moved_but_its_retry_does_not(node, router, monkeypatch):
    operations, lock_admin = router.operations, router.administration._lock_admin
    group, slot = router.directory.place(1, "moving")
    places = itertools.chain([(3 - group, slot)] * 3, itertools.repeat((group, slot)))
    monkeypatch.setattr(lock_admin, "_place", lambda tenant, name: next(places))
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


@pytest.mark.long
async def test_sessions_history_and_usage_outlast_added_and_drained_groups(own, monkeypatch):
    node, router = own
    names, sent = [f"name/{number}" for number in range(20)], []
    broadcast = router._listener.broadcast
    monkeypatch.setattr(router._listener, "broadcast", lambda *message: (sent.append(message), broadcast(*message)))

    def call(operation, request, key=""):
        return getattr(router.operations, operation)(node.caller(router, key), request)

    async def use_every_name_with(groups):
        shown = await call("administer", SetCluster(groups=groups), node.operator_key)
        async with asyncio.timeout(120):
            while not shown.settled:
                await asyncio.sleep(0.05)
                shown = await call("administer", ShowCluster(), node.operator_key)
        assert all(group.slots == group.wanted_slots for group in shown.groups)
        grants = [await call("acquire", Acquire(name=name, session=session.session)) for name in names]
        kept = await call("keep_session", KeepSession(session=session.session))
        assert {lock.name for lock in kept.locks} == set(names)
        for grant in grants:
            await call("release", Release(lock_id=grant.lock_id))
        return [grant.token for grant in grants]

    session = await call("create_session", CreateSession(ttl_ms=600_000))
    rounds = [await use_every_name_with(groups) for groups in (1, 2, 1)]

    for name, tokens in zip(names, zip(*rounds, strict=True), strict=True):
        assert [hold.token for hold in (await call("administer", ShowHistory(name))).past] == [*reversed(tokens)]
    assert (await call("administer", ListUsage())).tenants[0].grants == 3 * len(names)
    assert {part.group for part in (await call("administer", ListSessions())).sessions} == {1, 2}
    first = next(at for at, (kind, body) in enumerate(sent) if kind == Msg.TABLE and 2 in owners_of(decode_table(body)))
    assert sent[first + 1][0] == Msg.ROLES
    assert [(role.group, role.level) for role in decode_roles(sent[first + 1][1])] == [(2, NEWEST)]
