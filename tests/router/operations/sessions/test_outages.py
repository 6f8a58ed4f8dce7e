"""Tests for sessions over HTTP and gRPC while the routers cannot reach a shard group."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import itertools
import os
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

import holdfast
from holdfast.errors import LockTimeout, OutcomeUnknown, SessionLost, Unavailable
from holdfast.v1 import sessions_pb2 as pb
from holdfast_common.protocol.admin.requests import EndSession as AdminEndSession
from holdfast_common.protocol.errors import Forbidden
from holdfast_common.protocol.frames import Kind, Options
from holdfast_common.protocol.session_notes import Note, pack_notes
from holdfast_router.grpc.sessions import SessionService
from holdfast_router.operations.local_transport import ask
from holdfast_router.operations.requests import (
    Acquire,
    Check,
    CreateSession,
    EndSession,
    KeepSession,
    ListSessions,
    Release,
)
from holdfast_router.operations.sessions import parts as session_parts
from holdfast_router.operations.sessions import service as sessions
from holdfast_router.operations.signed_text import SESSION_PREFIX, SessionKey
from tests.router.routers import Node

TTL_MS = 60_000
NUMBERS = itertools.count()


@pytest.fixture(scope="module")
def nodes(tmp_path_factory):
    started = []

    @functools.cache
    def node_with(groups):
        started.append(Node(tmp_path_factory.mktemp("outages") / "cluster", groups))
        return started[-1]

    yield node_with
    assert [node.process.stop() for node in started] == [0] * len(started)


class Cluster:
    """Two routers that take turns. Their session operations do not reach the groups in ``down``."""

    def __init__(self, node, routers):
        self.node, self.routers = node, routers
        self.down = set()
        self.serving = None
        """The number of groups that the session operations find in the slot table, if not all."""
        self._turns = itertools.cycle(routers)
        self.core = routers[0].operations._core_of(1)
        self.signer = routers[0].operations._sessions._signer

    async def ask(self, core, kind, *given, group, **named):
        if group.number in self.down:
            raise Unavailable("no leader")
        return await ask(core, kind, *given, group=group, **named)

    def serving_groups(self, core):
        return range(1, 1 + (self.serving or len(core.all_groups())))

    async def call(self, operation, asked, request=b""):
        router = next(self._turns)
        return await getattr(router.operations, operation)(self.node.caller(router, request=request), asked)

    async def session(self, request=b""):
        return Session(self, await self.call("create_session", CreateSession(ttl_ms=TTL_MS, metadata="me"), request))


class Session:
    def __init__(self, cluster, made):
        self.cluster, self.text, self.id, self.seen = cluster, made.session, made.id, made.seen

    async def acquire(self, group):
        names = (f"name/{number}" for number in NUMBERS)
        name = next(name for name in names if self.cluster.core.group_of(name).number == group)
        self.last_name = name
        return await self.cluster.call("acquire", Acquire(name=name, session=self.text))

    async def keep(self, **fields):
        kept = await self.cluster.call("keep_session", KeepSession(session=self.text, seen=self.seen, **fields))
        self.seen = kept.seen
        return kept

    async def end(self):
        await self.cluster.call("end_session", EndSession(session=self.text))

    async def parts(self):
        listed = await self.cluster.call("list_sessions", ListSessions(limit=1000))
        return {part.group: part for part in listed.sessions if part.id == self.id}

    async def in_group(self, group, kind, ttl_ms=0):
        core = self.cluster.core
        options = Options(session=bytes.fromhex(self.id), now=True)
        await ask(core, kind, options=options, group=core.group(group), ttl_ms=ttl_ms)

    async def expire_in(self, group):
        await self.in_group(group, Kind.END)

    def rewrite(self, **fields):
        """Change the session's handle, to get one that another router could have issued."""
        signer = self.cluster.signer
        self.text = signer.sign(
            1, SESSION_PREFIX, replace(signer.verify(1, SESSION_PREFIX, self.text, SessionKey), **fields)
        )


@pytest.fixture(params=[2, pytest.param(3, marks=pytest.mark.long)], ids=["two groups", "three groups"])
async def cluster(request, nodes, monkeypatch):
    node = nodes(request.param)
    cluster = Cluster(node, [await node.router(), await node.router()])
    monkeypatch.setattr(session_parts, "PATIENCE_MS_MAX", 60_000)
    for module in (session_parts, sessions):
        monkeypatch.setattr(module, "ask", cluster.ask)
        monkeypatch.setattr(module, "serving_groups", cluster.serving_groups)
    yield cluster
    for router in cluster.routers:
        await router.close()


def names(locks):
    return {lock.name for lock in locks}


@pytest.mark.parametrize("is_recent", [True, False])
async def test_listing_that_overtakes_its_keepalive_does_not_hide_a_loss(cluster, monkeypatch, is_recent):
    session = await cluster.session()
    grant = await session.acquire(1)
    await asyncio.sleep(1.0)  # The keepalive moves the deadline by this much.
    is_released = asyncio.Event()

    async def ask_late(core, kind, *given, group, **named):
        if kind == Kind.KEEPALIVE:
            await is_released.wait()
        answer = await ask(core, kind, *given, group=group, **named)
        if kind == Kind.HOLDS and group.number == 1 and not is_released.is_set():
            await ask(core, Kind.RELEASE, grant.name, grant.token)
            is_released.set()
        return answer

    for module in (session_parts, sessions):
        monkeypatch.setattr(module, "ask", ask_late)
    if not is_recent:
        monkeypatch.setattr(session_parts, "EARLY_LISTING_LAG_DIVISOR", TTL_MS)
    kept = await session.keep()
    if grant.name in names(kept.locks):
        assert is_recent
        assert kept.expires_in_ms < grant.expires_in_ms
    else:
        assert kept.expires_in_ms > TTL_MS / 2


@pytest.mark.parametrize(("down", "up", "has_id"), [(1, 2, False), (2, 1, True)])
async def test_session_is_opened_used_and_ended_while_a_group_is_down(cluster, down, up, has_id):
    cluster.down = {down}
    session = await cluster.session(os.urandom(16) if has_id else b"")
    grant = await session.acquire(up)
    for _ in range(2):
        kept = await session.keep()
        assert (names(kept.locks), kept.partial) == ({grant.name}, False)
        assert kept.expires_in_ms > TTL_MS / 2
    await session.end()
    assert not (await cluster.call("check", Check(lock_id=grant.lock_id))).held
    for cluster.down in ({down}, set()):
        with pytest.raises(SessionLost):
            await session.keep()
        with pytest.raises(SessionLost):
            await session.acquire(down)


async def test_slow_opening_of_a_missing_part_continues_after_the_keepalive(cluster, monkeypatch):
    cluster.down = {2}
    session = await cluster.session()
    cluster.down = set()
    has_responded, is_open, reopen = asyncio.Event(), asyncio.Event(), session_parts.SessionParts.reopen

    async def reopen_slowly(parts, groups):
        await has_responded.wait()
        await reopen(parts, groups)
        is_open.set()

    run_upkeep = sessions._run_upkeep
    monkeypatch.setattr(sessions, "_run_upkeep", lambda work, respond_at: run_upkeep(work, 0))
    monkeypatch.setattr(session_parts.SessionParts, "reopen", reopen_slowly)
    await session.keep()
    has_responded.set()
    await is_open.wait()
    assert 2 in await session.parts()


@pytest.mark.parametrize("is_late", [False, True])
async def test_keepalive_fails_if_the_session_has_a_lock_in_the_group_that_is_down(cluster, is_late):
    cluster.down = {2} if is_late else set()
    session = await cluster.session()
    cluster.down = set()
    grants = [await session.acquire(group) for group in (1, 2)]
    assert (await session.parts())[2].metadata == "me"
    for cluster.down in ({1}, {2}):
        with pytest.raises(Unavailable) as raised:
            await session.keep()
        assert not raised.value.definite, "the other parts were extended"
    kept = await session.keep(allow_partial=True)
    assert (kept.partial, names(kept.locks), kept.lost) == (True, {grants[0].name}, [])
    cluster.down = set()
    kept = await session.keep(allow_partial=True)
    assert (kept.partial, names(kept.locks)) == (False, names(grants))


async def test_group_is_needed_only_while_the_session_holds_a_lock_there(cluster):
    session = await cluster.session()
    for _ in range(2):
        grant = await session.acquire(2)
        cluster.down = {2}
        with pytest.raises(Unavailable):
            await session.keep()
        cluster.down = set()
        await cluster.call("release", Release(lock_id=grant.lock_id))
        unacknowledged = session.seen
        assert names((await session.keep()).lost) == {grant.name}
        cluster.down = {2}
        await session.keep()
        with pytest.raises(Unavailable):
            await cluster.call("keep_session", KeepSession(session=session.text, seen=unacknowledged))
        cluster.down = set()


@pytest.mark.parametrize("has_id", [False, True])
@pytest.mark.parametrize("home", [1, 2])
async def test_keepalive_fails_after_a_grant_in_one_outage_if_that_group_fails_next(cluster, home, has_id):
    other = 3 - home
    cluster.down = {1} if home == 2 else set()
    session = await cluster.session(os.urandom(16) if has_id else b"")
    cluster.down = set()
    await session.keep()
    cluster.down = {other}
    await session.acquire(home)
    cluster.down = {home}
    for seen in (session.seen, ""):
        with pytest.raises(Unavailable):
            await cluster.call("keep_session", KeepSession(session=session.text, seen=seen))
    await session.expire_in(home)
    cluster.down = set()
    with pytest.raises(SessionLost):
        await session.keep()


async def test_part_that_gets_its_first_lock_learns_of_a_grant_that_it_missed(cluster):
    session = await cluster.session()
    cluster.down = {2}
    await session.acquire(1)
    cluster.down = set()
    await session.acquire(2)
    cluster.down = {1}
    with pytest.raises(Unavailable):
        await session.keep()


@pytest.mark.parametrize(("held_in", "wanted"), [(2, 1), (0, 2)])
async def test_grant_that_a_later_keepalive_could_miss_is_taken_back(cluster, held_in, wanted):
    session = await cluster.session()
    if held_in:
        await session.acquire(held_in)
    cluster.down = {1, 2, 3} - {wanted}
    with pytest.raises(Unavailable) as raised:
        await session.acquire(wanted)
    assert raised.value.definite
    cluster.down = set()
    grant = await cluster.call("acquire", Acquire(name=session.last_name, wait_ms=TTL_MS // 2))
    await cluster.call("release", Release(lock_id=grant.lock_id))


async def test_keepalive_without_a_group_promises_the_full_ttl(cluster):
    for up, down in ((1, 2), (2, 1)):
        cluster.down = set()
        session = await cluster.session()
        await session.acquire(up)
        cluster.down = {down}
        kept = await session.keep()
        assert not kept.more_lost
        assert kept.expires_in_ms > 0.8 * TTL_MS


async def test_session_without_notes_needs_every_group(cluster):
    session = await cluster.session()
    session.rewrite(last_group=0, is_sealed=False, incarnation=b"")
    grant = await session.acquire(1)
    cluster.down = {2}
    with pytest.raises(Unavailable):
        await session.keep()
    kept = await session.keep(allow_partial=True)
    assert (kept.partial, names(kept.locks)) == (True, {grant.name})


async def test_empty_part_that_expired_during_an_outage_is_opened_again(cluster):
    session = await cluster.session()
    grant = await session.acquire(1)
    cluster.down = {2}
    await session.keep()
    await session.expire_in(2)
    cluster.down = set()
    assert names((await session.keep()).locks) == {grant.name}
    assert 2 in await session.parts()
    cluster.down = {1}
    with pytest.raises(Unavailable):
        await session.keep()


async def test_part_that_expired_with_a_lock_is_not_replaced(cluster):
    session = await cluster.session()
    healthy = await session.acquire(1)
    await session.acquire(2)
    cluster.down = {2}
    await session.keep(allow_partial=True)
    await session.expire_in(2)
    await session.in_group(2, Kind.OPEN, TTL_MS)  # A copy of the first OPEN arrives late.
    cluster.down = set()
    with pytest.raises(SessionLost):
        await session.acquire(2)
    with pytest.raises(SessionLost):
        await session.keep()
    kept = await session.keep(allow_partial=True)
    assert (kept.partial, names(kept.locks)) == (True, {healthy.name})


async def test_session_that_was_ended_during_an_outage_stays_ended(cluster):
    session = await cluster.session()
    grant = await session.acquire(2)
    cluster.down = {1}
    # This keepalive notes in group 2 that the session may continue without group 1. If that note outlasted the outage,
    # group 2 would keep the session alive after its end in group 1.
    await session.keep()
    cluster.down = set()
    await cluster.call("release", Release(lock_id=grant.lock_id))
    await session.keep()
    cluster.down = {2}
    await session.end()
    cluster.down = set()
    assert set(await session.parts()) == {2}
    for attempt in (session.keep(), session.keep(allow_partial=True), session.acquire(1), session.acquire(2)):
        with pytest.raises(SessionLost):
            await attempt


async def test_ending_a_session_with_a_lock_in_the_group_that_is_down_frees_the_others(cluster):
    session = await cluster.session()
    grants = [await session.acquire(group) for group in (1, 2)]
    cluster.down = {2}
    with pytest.raises(OutcomeUnknown):
        await session.end()
    assert [(await cluster.call("check", Check(lock_id=grant.lock_id))).held for grant in grants] == [False, True]


async def test_end_is_uncertain_if_the_home_part_may_have_a_lock_without_a_note(cluster):
    session = await cluster.session()
    cluster.down = {2}
    await session.acquire(1)
    cluster.down = {1}
    with pytest.raises(OutcomeUnknown):
        await session.end()


async def test_session_that_an_administrator_ended_gets_no_new_part(cluster):
    cluster.down = {2}
    session = await cluster.session()
    cluster.down = set()
    await cluster.call("administer", AdminEndSession(session.id))
    for attempt in (session.acquire(2), session.keep()):
        with pytest.raises(SessionLost, match="session_ended"):
            await attempt


async def test_retry_after_an_outage_gets_the_session_that_was_created_during_it(cluster):
    request, cluster.down = os.urandom(16), {1}
    session = await cluster.session(request)
    grant = await session.acquire(2)
    cluster.down = set()
    assert names((await (await cluster.session(request)).keep()).locks) == {grant.name}
    assert names((await session.keep()).locks) == {grant.name}


async def test_page_of_sessions_ends_before_a_group_without_a_leader(cluster, monkeypatch):
    await cluster.session()
    for router in cluster.routers:
        monkeypatch.setattr(router.operations._sessions, "_leaders", lambda: {2: 0})
    page = await cluster.call("list_sessions", ListSessions(limit=1000))
    assert {part.group for part in page.sessions} == {1}
    following = await cluster.call("list_sessions", ListSessions(limit=1000, cursor=page.cursor))
    assert following.sessions[0].group == 2


async def test_client_may_not_store_notes(cluster):
    session, router = await cluster.session(), cluster.routers[0]
    await router.listen("127.0.0.1", 0, None)
    options = Options(session=bytes.fromhex(session.id), metadata=pack_notes({2: Note(1 << 40)}))
    async with holdfast.connect(f"holdfast://{router.address}", cluster.node.key) as client:
        with pytest.raises(Forbidden, match="only routers"):
            await ask(client._core, Kind.KEEPALIVE, options=options, group=client._core.group(1), ttl_ms=TTL_MS)


@pytest.mark.parametrize("allow_partial", [False, True])
async def test_attach_reports_a_partial_renewal_only_if_the_client_allows_it(cluster, allow_partial):
    session = await cluster.session()
    healthy = await session.acquire(1)
    await session.acquire(2)
    messages = asyncio.Queue()

    async def read():
        while True:
            yield await messages.get()

    router = cluster.routers[0]
    stream = SessionService(router.operations).attach(cluster.node.caller(router), read())
    messages.put_nowait(pb.AttachRequest(session=session.text, allow_partial=allow_partial))
    first = await anext(stream)
    cluster.down = {2}
    messages.put_nowait(pb.AttachRequest(number=1))
    second = await anext(stream)
    assert (first.partial, second.partial) == (False, allow_partial)
    if allow_partial:
        assert names(second.held.locks) == {healthy.name}
        cluster.down = {1, 2, 3}
        messages.put_nowait(pb.AttachRequest(number=2))
        third = await anext(stream)
        assert (third.partial, third.HasField("held")) == (True, False)
    else:
        assert second.expires_in.ToMilliseconds() <= first.expires_in.ToMilliseconds()
    await stream.aclose()


with_four_groups = pytest.mark.parametrize("cluster", [4], indirect=True)


async def session_from_before_growth(cluster, groups, *, has_notes=True):
    """Create a session while the cluster seems to have only some of its groups, which it still does afterwards."""
    cluster.serving = groups
    session = await cluster.session()
    if not has_notes:
        session.rewrite(last_group=0, is_sealed=False, incarnation=b"")
        for router in cluster.routers:
            router.operations._sessions._formed_groups = router.operations._locks._formed_groups = groups
    assert set(await session.parts()) == set(range(1, groups + 1))
    return session


@with_four_groups
@pytest.mark.parametrize(("groups", "has_notes"), [(1, True), (3, True), (2, False)])
async def test_router_with_an_old_table_keeps_and_ends_a_lock_in_a_new_group(cluster, groups, has_notes):
    session = await session_from_before_growth(cluster, groups, has_notes=has_notes)
    grant = await session.acquire(4)
    assert names((await session.keep()).locks) == {grant.name}
    cluster.down = {4}
    with pytest.raises(Unavailable):
        await session.keep()
    cluster.down = set()
    await session.end()
    assert not await session.parts()


@with_four_groups
async def test_lock_in_a_new_group_is_not_overlooked_while_the_only_part_that_noted_it_is_down(cluster, monkeypatch):
    session = await session_from_before_growth(cluster, 3)
    announce = session_parts.SessionParts.announce

    async def announce_to_group_1(parts, group):
        cluster.down = {2, 3}
        return await announce(parts, group)

    monkeypatch.setattr(session_parts.SessionParts, "announce", announce_to_group_1)
    grant = await session.acquire(4)
    cluster.down = {1}
    assert names((await session.keep()).locks) == {grant.name}


@with_four_groups
@pytest.mark.parametrize("has_notes", [True, False])
async def test_session_grows_with_the_cluster_and_survives_an_outage_of_a_new_or_drained_group(cluster, has_notes):
    session = await session_from_before_growth(cluster, 2, has_notes=has_notes)
    grant = await session.acquire(2)
    cluster.serving, cluster.down = 4, {3, 4}
    await session.keep()
    cluster.down = set()
    await session.keep()
    assert set(await session.parts()) == {1, 2, 3, 4}
    for cluster.serving, cluster.down in ((4, {3}), (2, {4})):
        assert names((await session.keep()).locks) == {grant.name}
    cluster.down = {1}
    with contextlib.nullcontext() if has_notes else pytest.raises(Unavailable):
        await session.keep()


@with_four_groups
@pytest.mark.parametrize("has_notes", [True, False])
async def test_session_is_lost_with_a_later_part_that_held_a_lock(cluster, has_notes):
    session = await session_from_before_growth(cluster, 2, has_notes=has_notes)
    await session.acquire(3)
    await session.expire_in(3)
    await session.in_group(3, Kind.OPEN, TTL_MS)  # A copy of the OPEN arrives late.
    for attempt in (session.keep(), session.acquire(3)):
        with pytest.raises(SessionLost):
            await attempt


async def open_part_without_a_lock(cluster, session, group):
    """Make the session open its part in this group for an acquire that fails."""
    other = await cluster.session()
    grant = await other.acquire(group)
    with pytest.raises(LockTimeout):
        await cluster.call("acquire", Acquire(name=grant.name, session=session.text, wait_ms=0))
    assert group in await session.parts()


@with_four_groups
async def test_lock_in_a_new_group_is_not_granted_if_only_another_new_part_can_note_it(cluster):
    session = await session_from_before_growth(cluster, 2, has_notes=False)
    await open_part_without_a_lock(cluster, session, 4)
    cluster.serving = 4
    cluster.down = {1, 2}  # These parts excuse both others, so they would not notice if both expired.
    with pytest.raises(Unavailable):
        await session.acquire(3)


@with_four_groups
@pytest.mark.parametrize(
    ("groups", "holder", "witness", "excused_by"),
    [(4, 1, 2, "partial keepalive"), (4, 1, 2, "late write"), (3, 4, 1, "late write"), (3, 1, 4, "partial keepalive")],
)
async def test_session_is_lost_with_a_part_and_the_only_part_that_noted_its_lock(
    cluster, groups, holder, witness, excused_by
):
    session = await session_from_before_growth(cluster, groups)
    cluster.serving = 4
    await session.keep()
    pair = {holder, witness}
    others = {1, 2, 3, 4} - pair
    if excused_by == "partial keepalive":
        cluster.down = pair
        await session.keep(allow_partial=True)
    else:  # The excuses from two earlier outages arrive after they were withdrawn.
        parts = cluster.routers[0].operations._sessions._parts(cluster.node.caller(cluster.routers[0]), session.text)
        await parts.write_notes(dict.fromkeys(pair, Note(is_excused=True)), others)
    cluster.down = others
    await session.acquire(holder)
    cluster.down = set()
    for group in pair:
        await session.expire_in(group)
    for attempt in (session.keep, lambda: session.acquire(witness), lambda: session.acquire(holder), session.keep):
        with pytest.raises(SessionLost):
            await attempt()
    assert (await session.keep(allow_partial=True)).partial


@with_four_groups
async def test_end_is_uncertain_if_the_only_note_about_the_group_that_is_down_has_expired(cluster):
    session = await cluster.session()
    cluster.down = {2}
    await session.keep()
    cluster.down = {3, 4}
    await session.acquire(1)
    await session.expire_in(2)
    cluster.down = {1}
    with pytest.raises(OutcomeUnknown):
        await session.end()


@with_four_groups
@pytest.mark.parametrize("by_acquire", [False, True])
async def test_session_that_was_created_during_an_outage_survives_growth(cluster, by_acquire):
    cluster.serving, cluster.down = 2, {2}
    session = await cluster.session()
    grants = [await session.acquire(1)]
    cluster.serving, cluster.down = 4, set()
    if by_acquire:
        grants.append(await session.acquire(4))
    assert names((await session.keep()).locks) == names(grants)
    assert set(await session.parts()) == {1, 2, 3, 4}


def before_next_seal(monkeypatch, action):
    """Delay the next SEAL until ``action`` has run."""
    seal, actions = session_parts.SessionParts.seal, [action]

    async def seal_late(*given):
        if actions:
            await actions.pop()()
        return await seal(*given)

    monkeypatch.setattr(session_parts, "OPENING_MS", TTL_MS)
    monkeypatch.setattr(session_parts.SessionParts, "seal", seal_late)


@with_four_groups
async def test_session_survives_growth_that_fails_before_the_new_parts_are_sealed(cluster, monkeypatch):
    session = await session_from_before_growth(cluster, 2)
    grant = await session.acquire(2)

    async def fail_new_groups():
        cluster.down = {3, 4}

    before_next_seal(monkeypatch, fail_new_groups)
    with pytest.raises(Unavailable):
        await session.acquire(4)
    cluster.down = set()
    assert names((await session.keep()).locks) == {grant.name}
    assert (await session.acquire(4)).token


@with_four_groups
async def test_part_that_is_about_to_be_sealed_learns_of_a_group_that_another_router_enters(cluster, monkeypatch):
    session, grants = await session_from_before_growth(cluster, 2), []

    async def enter_group_4():
        grants.append(await session.acquire(4))

    before_next_seal(monkeypatch, enter_group_4)
    grants.append(await session.acquire(3))
    cluster.serving, cluster.down = 3, {1, 2}
    assert names((await session.keep(allow_partial=True)).locks) == names(grants)


@with_four_groups
async def test_session_without_notes_seals_the_part_in_which_it_got_a_lock(cluster):
    session = await session_from_before_growth(cluster, 2, has_notes=False)
    await session.in_group(3, Kind.OPEN, TTL_MS)  # Another router has opened the part, but has not sealed it yet.
    grant = await session.acquire(3)
    assert names((await session.keep()).locks) == {grant.name}
    cluster.down = {3}
    with pytest.raises(Unavailable):
        await session.keep()


@with_four_groups
@pytest.mark.parametrize(("first", "second"), [(2, 4), (4, 2)])
async def test_retry_after_the_groups_have_changed_gets_the_same_session(cluster, first, second):
    request, cluster.serving = os.urandom(16), first
    session = await cluster.session(request)
    cluster.serving = second
    retried = await cluster.session(request)
    grant = await session.acquire(4)
    cluster.serving = 2
    assert names((await retried.keep()).locks) == {grant.name}


@with_four_groups
async def test_retry_that_sees_fewer_groups_does_not_take_the_others_for_later_ones(cluster):
    request = os.urandom(16)
    session = await cluster.session(request)
    cluster.serving = 2
    retried = await cluster.session(request)
    cluster.down = {3, 4}
    await session.keep(allow_partial=True)
    cluster.down = {1, 2}
    await session.acquire(3)
    cluster.down = set()
    for group in (3, 4):
        await session.expire_in(group)
    with pytest.raises(SessionLost):
        await retried.keep()


@pytest.mark.long
@pytest.mark.parametrize(("owners", "serving"), [((1, 2, 3), 3), ((1, 2, 4, 5), 2)])
def test_new_session_skips_the_groups_after_one_without_slots(owners, serving):
    core = SimpleNamespace(all_groups=lambda: [SimpleNamespace(number=number) for number in owners])
    assert session_parts.serving_groups(core) == range(1, serving + 1)
