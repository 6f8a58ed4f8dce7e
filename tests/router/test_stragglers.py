"""Every interface of a fresh router reaches the names that have stayed in group 1 when the cluster grew."""

import asyncio
import itertools
import json
import os
from contextlib import aclosing, asynccontextmanager, nullcontext
from unittest.mock import AsyncMock, Mock

import grpc
import pytest
from google.protobuf.duration_pb2 import Duration
from msgspec.structs import replace

import holdfast
from holdfast.errors import OutcomeUnknown, Unavailable
from holdfast.v1 import locks_pb2 as pb
from holdfast.v1.types_pb2 import GrantRef
from holdfast_common.protocol.admin import requests as admin
from holdfast_common.protocol.admin.cluster import SetCluster, ShowCluster
from holdfast_common.protocol.messages import SlotTable
from holdfast_common.protocol.text.addresses import split_address
from holdfast_router.operations import bulkheads
from holdfast_router.operations import recipe_requests as recipe
from holdfast_router.operations.redis_keys import procedure
from holdfast_router.operations.requests import (
    Acquire,
    Batch,
    Check,
    CreateSession,
    GetOne,
    HoldLock,
    KeepSession,
    ListLocks,
    Release,
    Watch,
)
from tests.router.grpc.calling import Api
from tests.router.http import raw_client as http
from tests.router.resp.raw_client import listening
from tests.router.routers import Node

pytestmark = pytest.mark.long

TTL_MS = 600_000
OLD, THIRD, SLOTS_GROUP = 1, 2, 3


class Grown:
    """A node that went from two groups to three, and the tags of group 1 whose slots went to group 3 without them."""

    def __init__(self, root):
        self.node = Node(root)
        self.holds = {}
        """The resumable hold on ``{tag}/pin`` of each unused tag, which keeps that tag in group 1."""

    async def grow(self):
        node, router = self.node, await self.node.router()
        operations = router.operations
        tags = (f"{{{number}}}/" for number in range(400))
        for tag in [tag for tag in tags if router.directory.locate(1, tag)[0] == OLD]:
            request = HoldLock(name=f"{tag}pin", ttl_ms=TTL_MS, resumable=True)
            self.holds[tag] = await operations.hold(node.caller(router), request, streams=False)
        operator = node.caller(router, node.operator_key)
        shown = await operations.administer(operator, SetCluster(groups=3))
        async with asyncio.timeout(100):
            while any(group.slots != group.wanted_slots for group in shown.groups) or len(shown.groups) < 3:
                await asyncio.sleep(0.1)
                shown = await operations.administer(operator, ShowCluster())
        self.holds = {
            tag: hold for tag, hold in self.holds.items() if router.directory.locate(1, tag)[0] == SLOTS_GROUP
        }
        await router.close()

    @asynccontextmanager
    async def router(self):
        router = await self.node.router()
        try:
            async with asyncio.timeout(30):
                yield Calls(self.node, router)
        finally:
            await router.close()


class Calls:
    def __init__(self, node, router):
        self.node, self.router = node, router

    def __call__(self, operation, request, request_id=b""):
        return getattr(self.router.operations, operation)(self.node.caller(self.router, request=request_id), request)

    def take_down(self, group):
        """Leave the router without a leader for the group, and with an open breaker."""
        groups = self.router._groups
        dispatch = groups.of_locks[group]
        dispatch.leader, dispatch.term = 0, 1 << 40  # The router ignores the roles of lower terms.
        dispatch.breaker.open = True
        groups.leaders[group] = 0
        groups._update_stalled(dispatch)

    def begin_second_move(self):
        """Make the table's owner of group 3's slots one that does not have them, as it is after an export."""
        directory = self.router.directory
        [pool] = directory.pools
        table = pool.table
        groups = table.groups.replace(bytes([SLOTS_GROUP]), bytes([THIRD]))
        directory.pools = (replace(pool, table=SlotTable(table.version + 1, groups, splits=True)),)
        self.router._announce_pool(directory.pools[0])

    @asynccontextmanager
    async def http(self):
        caller = http.Caller(
            *await asyncio.open_connection(*split_address(await http.listening(self.router))), self.node.key
        )
        try:
            yield caller
        finally:
            caller.writer.transport.abort()


@pytest.fixture(scope="module")
def grown(tmp_path_factory):
    grown = Grown(tmp_path_factory.mktemp("grown") / "cluster")
    try:
        asyncio.run(grown.grow())
        yield grown
    finally:
        assert grown.node.process.stop() == 0


@pytest.fixture
def straggler(grown):
    """A tag, and the hold that keeps it in group 1."""
    return grown.holds.popitem()


@pytest.fixture
async def call(grown):
    async with grown.router() as calls:
        yield calls


@pytest.fixture
async def fresh(grown):
    async with grown.router() as calls:
        yield calls


@pytest.fixture(params=["slot's group is down", "slot is between two groups"])
def cut_off(request, fresh, monkeypatch):
    """A router that gets no redirect from the slot's group, and has no room for calls that wait for a down group."""
    monkeypatch.setattr(bulkheads, "DOWN_CALLS_MAX", 0)
    if "down" in request.param:
        fresh.take_down(SLOTS_GROUP)
    else:
        fresh.begin_second_move()
    return fresh


async def post(caller, path, **body):
    caller.say(caller.post(path, json.dumps(body).encode()))
    status, _, result = await caller.answer()
    assert status == 200, result
    return result


# Holders.


@pytest.mark.parametrize("path", ["/v1/renew", "/v1/check", "/v1/release"])
async def test_http_holder_needs_only_the_group_of_its_lock(call, cut_off, straggler, path):
    grant = await call("acquire", Acquire(name=f"{straggler[0]}a"))
    async with cut_off.http() as caller:
        await post(caller, path, lock_id=grant.lock_id)
    assert (await call("check", Check(lock_id=grant.lock_id))).held == (path != "/v1/release")


async def test_http_batch_renews_a_straggler_together_with_other_locks(call, cut_off, straggler):
    names = (os.urandom(8).hex() for _ in itertools.count())
    in_old_slot = next(name for name in names if call.router.directory.locate(1, name)[0] == OLD)
    grants = [await call("acquire", Acquire(name=name)) for name in (f"{straggler[0]}a", in_old_slot)]
    async with cut_off.http() as caller:
        for kind in ("renew", "release"):
            batch = await post(
                caller, "/v1/batch", operations=[{"op": kind, "lock_id": each.lock_id} for each in grants]
            )
            assert [result["status"] for result in batch["results"]] == [200, 200]


async def test_resumed_hold_needs_only_the_group_of_its_lock(cut_off, straggler):
    _, hold = straggler
    async with cut_off.http() as caller:
        caller.say(
            caller.post("/v1/hold/resume", json.dumps({"lock_id": hold.lock_id, "secret": hold.secret}).encode())
        )
        assert b" 200 OK" in await caller.reader.readuntil(b"\r\n\r\n")
        assert b"event: kept" in await caller.reader.readuntil(b"\n\n")


async def test_leader_and_worker_need_only_the_groups_of_their_locks(grown, call, cut_off):
    (first, _), (second, _) = grown.holds.popitem(), grown.holds.popitem()
    leader = await call("campaign", recipe.Campaign(name=f"{first}leader", value="old"))
    await call("offer", recipe.Offer(names=[f"{second}item"]))
    claimed = await call("claim", recipe.Claim(prefix=second))
    await cut_off("proclaim", recipe.Proclaim(lock_id=leader.lock_id, value="new"))
    await cut_off("finish", recipe.Finish(receipt=claimed.receipt))
    assert (await call("withdraw", recipe.Withdraw(names=[claimed.name]))).count == 0


async def test_grpc_holder_needs_only_the_group_of_its_lock(call, cut_off, straggler):
    grant = await call("acquire", Acquire(name=f"{straggler[0]}a"))
    await cut_off.router.listen_grpc("127.0.0.1", 0, None)
    async with grpc.aio.insecure_channel(cut_off.router.grpc.address) as channel:
        api = Api(channel, call.node.key)
        await api.locks("Renew", pb.RenewRequest(grant=GrantRef(lock_id=grant.lock_id), ttl=Duration(seconds=60)))
        assert await api.held(grant)
        await api.release(grant)
        assert not await api.held(grant)


async def test_sdk_renews_by_lock_id_through_a_router_that_cannot_help(call, cut_off, straggler):
    grant = await call("acquire", Acquire(name=f"{straggler[0]}a"))
    await cut_off.router.listen("127.0.0.1", 0, None)
    async with holdfast.connect(f"holdfast://{cut_off.router.address}", call.node.key) as client:
        assert await client.renew(grant.lock_id, 60) > 50
        await client.release(grant.lock_id)
        assert not await client.check(grant.lock_id)


@pytest.mark.parametrize(("command", "reply"), [("PEXPIRE {} 60000", ":1"), ("GET {}", "mine"), ("DEL {}", ":1")])
async def test_redis_holder_needs_only_the_group_of_its_key(call, cut_off, straggler, command, reply):
    name = f"{straggler[0]}key"
    async with listening(call.router, call.node.key) as dial, listening(cut_off.router, call.node.key) as dial_fresh:
        assert await (await dial()).call(f"SET {name} mine NX PX 30000") == "+OK"
        assert await (await dial_fresh()).call(command.format(name)) == reply


async def test_redis_holder_needs_no_group_whose_outage_the_router_has_yet_to_notice(
    call, fresh, straggler, monkeypatch
):
    name = f"{straggler[0]}key"
    fresh.take_down(SLOTS_GROUP)
    monkeypatch.setattr(fresh.router.operations._bulkheads, "_groups", Mock(has_stalled=False))
    async with listening(call.router, call.node.key) as dial, listening(fresh.router, call.node.key) as dial_fresh:
        assert await (await dial()).call(f"SET {name} mine NX PX 30000") == "+OK"
        assert await (await dial_fresh()).call(f"PEXPIRE {name} 60000") == ":1"


async def test_redis_holder_passes_its_extension_that_is_stuck_in_the_slots_group(call, fresh, straggler, monkeypatch):
    name, groups = f"{straggler[0]}key", fresh.router._groups
    names = (f"other/{number}" for number in itertools.count())
    in_slots_group = next(each for each in names if call.router.directory.locate(1, each)[0] == SLOTS_GROUP)
    submit, is_stuck = groups.submit, asyncio.Event()

    def submit_unless_hung(group, batch, **options):
        return is_stuck.set() if group == SLOTS_GROUP else submit(group, batch, **options)

    async with listening(call.router, call.node.key) as dial, listening(fresh.router, call.node.key) as dial_fresh:
        assert await (await dial()).call(f"SET {name} mine NX PX 30000") == "+OK"
        first, second = await dial_fresh(), await dial_fresh()
        assert await first.call(f"DEL {in_slots_group}") == ":0"
        monkeypatch.setattr(procedure, "may_ask_wrong_group", lambda *_: False)  # The group has just responded.
        monkeypatch.setattr(groups, "submit", submit_unless_hung)
        first.send(f"PEXPIRE {name} 60000")
        await is_stuck.wait()
        assert await second.call(f"PEXPIRE {name} 60000") == ":1"
        assert (await second.call(f"PEXPIRE {name} 90000")).startswith("-TRYAGAIN"), "the first could shorten it"
        assert await second.call(f"DEL {name}") == ":1"


async def test_http_session_holds_a_straggler_while_the_slots_group_is_down(call, fresh, straggler):
    name = f"{straggler[0]}a"
    session = (await call("create_session", CreateSession(ttl_ms=TTL_MS))).session
    grant = await call("acquire", Acquire(name=name, session=session))
    fresh.take_down(SLOTS_GROUP)
    assert [lock.name for lock in (await fresh("keep_session", KeepSession(session=session))).locks] == [name]
    await fresh("release", Release(lock_id=grant.lock_id))
    assert not (await call("check", Check(lock_id=grant.lock_id))).held


async def test_stale_redirect_to_a_down_group_refuses_no_request(call, fresh, monkeypatch):
    monkeypatch.setattr(bulkheads, "DOWN_CALLS_MAX", 0)
    name = next(f"stale/{n}" for n in itertools.count() if call.router.directory.locate(1, f"stale/{n}")[0] == THIRD)
    core = fresh.router.operations._key_core(1)
    core.expect(name, core.group(OLD))
    fresh.take_down(OLD)
    await fresh("release", Release(lock_id=(await fresh("acquire", Acquire(name=name))).lock_id))


async def test_batch_does_not_wait_for_a_straggler_whose_own_group_is_down(fresh, straggler):
    healthy = next(name for name in map(str, itertools.count()) if fresh.router.directory.locate(1, name)[0] == THIRD)
    batch = Batch(operations=[GetOne(name=f"{straggler[0]}pin"), GetOne(name=healthy)])
    await fresh("batch", batch)
    fresh.take_down(OLD)
    refused, read = await asyncio.wait_for(fresh("batch", batch), 3)
    assert isinstance(refused, Unavailable)
    assert not read.held


# Lists, watches and administration.


@pytest.mark.parametrize("order", [None, "", "name", "age"], ids=["http", "admin", "by name", "by age"])
async def test_each_page_of_a_straggling_tag_may_come_from_a_fresh_router(grown, call, straggler, order):
    tag, _ = straggler
    names = [f"{tag}pin", *[(await call("acquire", Acquire(name=f"{tag}x{number}"))).name for number in range(5)]]
    listed, cursor = [], ""
    async with grown.router() as first, grown.router() as second:
        for router in (first, first, second):  # Only for the second page does a router know the tag's group.
            if order is None:
                page = await router("list_locks", ListLocks(prefix=tag, limit=2, cursor=cursor))
            else:
                page = await router("administer", admin.ListLocks(prefix=tag, limit=2, cursor=cursor, order=order))
            listed, cursor = listed + [lock.name for lock in page.locks], page.cursor
    assert listed == names


async def test_administrator_sees_a_straggler_and_its_tree(call, fresh, straggler):
    tag, _ = straggler
    past = await call("acquire", Acquire(name=f"{tag}a"))
    await call("release", Release(lock_id=past.lock_id))
    await call("acquire", Acquire(name=f"{tag}a/b", tree=True))
    waiter = asyncio.ensure_future(call("acquire", Acquire(name=f"{tag}a", tree=True, wait_ms=20_000)))
    await http.waiters(call.router, call.node, f"{tag}a", 1)
    assert (await fresh("administer", admin.ShowLock(f"{tag}a/b"))).holders
    history = await fresh("administer", admin.ShowHistory(f"{tag}a"))
    assert ([hold.token for hold in history.past], len(history.waiters)) == ([past.token], 1)
    tenant = fresh.router.directory.tenants[1]
    conflicts = await fresh.router._auditor.related_locks.in_tree(tenant, f"{tag}a", "", charged=False)
    assert [lock.name for lock in conflicts.blockers] == [f"{tag}a/b"]
    assert (await fresh.router.deadlocks._read_locks(1, {f"{tag}a"}, {f"{tag}a"}))[f"{tag}a"].view.waiters == 1
    waiter.cancel()


async def until_followed(call, name):
    core = call.router.operations._core_of(1)
    while await call("batch", Batch(operations=[GetOne(name=name)])) and core.group_of(name).number != SLOTS_GROUP:
        await asyncio.sleep(0.05)


@pytest.mark.parametrize("first_finds_group", [True, False])
async def test_repeated_break_spares_the_next_holder_after_the_straggler_has_left(
    call, fresh, straggler, monkeypatch, first_finds_group
):
    name = f"{straggler[0]}pin"
    request, request_id = admin.BreakLock(name, now=True), os.urandom(16)
    with monkeypatch.context() as patch:
        if not first_finds_group:  # It then goes to the slot's group, and follows that group's redirect.
            patch.setattr(call.router._auditor._prior_state_reader, "lock_by_route", AsyncMock(return_value={}))
        await call("administer", request, request_id)
    await until_followed(call, name)
    following = await call("acquire", Acquire(name=name))
    with nullcontext() if first_finds_group else pytest.raises(OutcomeUnknown, match="moved to another group"):
        await fresh("administer", request, request_id)
    assert (await call("check", Check(lock_id=following.lock_id))).held


@pytest.mark.parametrize("kind", ["name", "tag", "prefix"])
async def test_watch_and_scan_follow_a_redis_key_that_leaves_with_its_tag(call, fresh, straggler, kind):
    tag, hold = straggler
    name = f"{tag}key"
    request = Watch(name=name) if kind == "name" else Watch(prefix=tag if kind == "tag" else tag[:-2])
    async with listening(fresh.router, call.node.key) as dial:
        client = await dial()
        assert await client.call(f"SET {name} first NX") == "+OK"
        assert sorted(await client.call(f"KEYS {tag}*")) == [name, f"{tag}pin"]
        async with aclosing(await fresh("watch", request)) as watch:

            async def next_state():
                while (state := await anext(watch)).name != name:
                    pass
                return state

            assert (await next_state()).held
            await call("release", Release(lock_id=hold.lock_id, secret=hold.secret))
            await until_followed(call, name)
            assert await client.pipeline(f"KEYS {tag}*", f"SET {name} second") == [[name], "+OK"]
            assert (await next_state()).held
            assert await client.call(f"DEL {name}") == ":1"
            assert not (await next_state()).held
