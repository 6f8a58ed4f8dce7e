"""Locks, claims, lists and watches reach a name that has stayed in its group when its slot left."""

from __future__ import annotations

import asyncio
from contextlib import aclosing, asynccontextmanager

import pytest

import holdfast
from holdfast.core import search, watch_merge
from holdfast.core.redirects import GENERATION_MS
from holdfast_common.protocol.errors import Code
from holdfast_common.protocol.frames import Kind
from holdfast_common.protocol.messages import Refusal
from holdfast_common.protocol.names import slot_of
from tests.sdk.moving import NEW, MovingService, SplittingService
from tests.sdk.service import KEY, TENANT, name_in
from tests.sdk.test_moves import soon, waiters_in, waiting
from tests.sdk.watching import until_shows
from tests.support.polling import until
from tests.support.steady_clock import steady_clocks

A = name_in(1, "jobs/a")
TAG = f"{{{A}}}/"
"""A prefix in the slot of ``A``, and with its hash."""
ONE, TWO = f"{TAG}1", f"{TAG}2"


@pytest.fixture
async def service(monkeypatch):
    monkeypatch.setattr(search, "SEARCH_AFTER_MS", 20.0)
    monkeypatch.setattr(watch_merge, "ARRIVAL_MS", 20.0)
    with steady_clocks():
        service = SplittingService()
        await service.start()
        yield service
        await service.stop()


def fresh_client(service):
    return holdfast.connect(service.url, KEY, timeout=2.0)


def group_of(client, name):
    return client._transport.core.group_of(name).number


async def move(service, name, group, *clients):
    """Move the name's slot, and wait until the clients have the table."""
    service.move(name, group)
    await until(lambda: all(each._transport.core.table_version == service.table.version for each in clients))


def reads(service):
    return sum(kind in (Kind.GET, Kind.CHECK, Kind.LIST) for kind in service.kinds())


# Holders.


async def test_throttled_client_renews_a_straggler_while_the_slots_group_is_down(service):
    def refuse(group, kinds):
        if group == NEW:
            return Refusal(Code.UNAVAILABLE, "no leader")
        return Refusal(Code.THROTTLED, "rate", 1000) if Kind.CHECK in kinds else None

    async with fresh_client(service) as holder:
        lock = await holder.lock(A).acquire()
        service.move(A, NEW)
        service.refuse = refuse
        async with fresh_client(service) as client:
            assert await client.renew(lock.id, 60) > 59
            service.refuse = lambda *_: None


async def test_throttled_client_renews_a_straggler_in_a_group_that_has_forgotten_the_client(service):
    def refuse(group, kinds):
        if group == NEW:
            return Refusal(Code.UNAVAILABLE, "no leader")
        return Refusal(Code.THROTTLED, "rate", 10_000) if Kind.CHECK in kinds else None

    async with fresh_client(service) as holder, fresh_client(service) as client:
        lock = await holder.lock(A).acquire()
        await client.renew(lock.id, 60)
        table = service.leaders[1].machine._lock_table
        table.forget_client(table.client(TENANT, client._transport.core.group(1).writes.client))
        await move(service, A, NEW, client)
        service.refuse = refuse
        try:
            assert await client.renew(lock.id, 60) > 59
        finally:
            service.refuse = lambda *_: None


async def test_write_that_is_stuck_in_the_slots_group_does_not_block_the_holder(service):
    other = name_in(2, "jobs/other")
    async with fresh_client(service) as client:
        await client.offer(A)
        claim = await client.claim_any([A]).acquire()
        await move(service, A, NEW, client)
        await move(service, other, NEW, client)
        await client.offer(other)  # The client registers in the new group.
        service.refuse = lambda group, _: Refusal(Code.OUTCOME_UNKNOWN, "leader lost") if group == NEW else None
        with pytest.raises(holdfast.OutcomeUnknown):
            await client.offer(A)
        await claim.done()
        service.refuse = lambda *_: None
    assert service.count(1, Kind.FINISH) == 1


async def test_write_that_is_stuck_in_the_slots_group_stays_ahead_of_a_later_one(service, other):
    await other.lock(ONE).acquire()
    async with holdfast.connect(service.url, KEY, timeout=20.0) as client:
        await move(service, A, NEW, client)
        await move(service, name_in(2, "jobs/other"), NEW, client)
        await client.offer(name_in(2, "jobs/other"))  # The client registers in the new group.
        service.refuse = lambda group, _: Refusal(Code.OUTCOME_UNKNOWN, "leader lost") if group == NEW else None
        offering = asyncio.ensure_future(client.offer(TWO))
        await until(lambda: group_of(client, TWO) == 1)
        withdrawing = asyncio.ensure_future(client.withdraw(TWO))
        await client.get(TWO)
        assert (offering.done(), service.count(1, Kind.WITHDRAW)) == (False, 0)
        service.refuse = lambda *_: None
        assert await soon(asyncio.gather(offering, withdrawing)) == [1, 1]


async def test_write_does_not_fail_because_a_search_ends_while_a_healthy_group_has_it(service, monkeypatch):
    monkeypatch.setattr(search, "SEARCH_AFTER_MS", 200.0)
    async with fresh_client(service) as client:
        await client.get(name_in(2, "other"))
        service.hand_over(A, 2)  # The client does not get the table, and keeps asking group 1.
        apply, checks, writes = service._operations, [], []

        def delay(connection, kind, group, *rest):
            if group == 2 or checks:
                (checks if group == 2 else writes).append((connection, kind, group, *rest))
            else:
                apply(connection, kind, group, *rest)

        service._operations = delay
        offering = asyncio.ensure_future(client.offer(A))
        await until(lambda: writes)
        service._operations = apply
        for each in checks + writes:
            apply(*each)
        assert await soon(offering) == 1


async def test_writes_keep_their_order_if_only_the_search_of_the_later_one_succeeds(service, other):
    await other.lock(ONE).acquire()
    service.move(A, NEW)
    refusals = [Refusal(Code.OVERLOADED, "not now", 300)]

    def refuse(group, kinds):
        if group == NEW:
            return Refusal(Code.UNAVAILABLE, "no leader")
        return refusals.pop() if refusals and group == 1 and Kind.CHECK in kinds else None

    service.refuse = refuse
    async with holdfast.connect(service.url, KEY, timeout=20.0) as client:
        offering = asyncio.ensure_future(client.offer(TWO))
        await until(lambda: not refusals)
        assert await soon(asyncio.gather(offering, client.withdraw(TWO))) == [1, 1]
        service.refuse = lambda *_: None


async def test_search_that_has_left_out_the_group_of_a_lock_does_not_delay_its_renewal(service, other):
    lock = await other.lock(A).acquire()
    service.move(A, NEW)
    service.take_down(NEW)
    async with fresh_client(service) as client:
        await client.get(name_in(2, "other"))
        core, ended = client._transport.core, []
        search.Search(core, A, search.NO_TOKEN, [core.group(2)], ended.append)  # As a router does while 1 elects.
        await until(lambda: ended)
        assert await client.renew(lock.id, 60) > 59


async def test_throttled_client_asks_each_other_group_once_with_a_renewal(service):
    def refuse(group, kinds):
        if group == 1:
            return Refusal(Code.UNAVAILABLE, "no leader")
        return Refusal(Code.THROTTLED, "rate", 10_000) if Kind.CHECK in kinds else None

    async with fresh_client(service) as holder, holdfast.connect(service.url, KEY, timeout=0.5) as client:
        lock = await holder.lock(A).acquire()
        service.refuse = refuse
        with pytest.raises(holdfast.Unavailable):
            await client.renew(lock.id, 60)
        service.refuse = lambda *_: None
    assert service.count(2, Kind.RENEW) == 1


async def test_search_that_has_found_nothing_is_not_repeated_for_each_call(service):
    async with holdfast.connect(service.url, KEY, timeout=0.2) as client:
        await client.get(name_in(2, "other"))
        service.take_down(1)
        for _ in range(3):
            with pytest.raises(holdfast.Unavailable):
                await client.get(A)
        assert service.count(2, Kind.CHECK) == 1


@pytest.fixture(params=["slot's group is down", "slot is between two groups"])
def cut_off(request, service):
    """A function after which the group ``NEW`` does not say where the straggler ``A`` is."""
    return lambda: service.take_down(NEW) if "down" in request.param else service.export(A, NEW, 2)


async def test_own_lock_needs_only_its_group(service, client, cut_off):
    lock = await client.lock(A).acquire()
    await move(service, A, NEW, client)
    cut_off()
    await lock.renew()
    assert await client.check(lock.id)
    await lock.release()
    assert not (await client.get(A)).held


async def test_rejected_release_is_repeated_in_the_group_of_the_lock(service, client):
    lock = await client.lock(A).acquire()
    await move(service, A, NEW, client)
    refusals = [Refusal(Code.FORBIDDEN, "not now")]
    service.refuse = lambda group, kinds: refusals.pop() if refusals else None
    with pytest.raises(holdfast.Rejected):
        await lock.release()
    await until(lambda: service.count(1, Kind.RELEASE))
    assert not service.count(NEW, Kind.RELEASE)


async def use_lock_id(client, operation, lock):
    if operation == "renew":
        assert await client.renew(lock.id, 60) > 50
    elif operation == "check":
        assert await client.check(lock.id)
    elif operation == "get":
        assert (await client.get(A)).held
    else:
        await client.release(lock.id)
        assert not (await client.get(A)).held


@pytest.mark.parametrize("operation", ["renew", "check", "get", "release"])
async def test_lock_id_needs_only_the_group_of_the_lock(service, other, cut_off, operation):
    lock = await other.lock(A).acquire()
    service.move(A, NEW)
    cut_off()
    async with fresh_client(service) as client:
        await use_lock_id(client, operation, lock)


@asynccontextmanager
async def client_with_stale_redirect(service, other):
    """Yield a client that is redirected for ``A`` to group 1, which no longer has the name and is down."""
    async with fresh_client(service) as client:
        async with other.lock(A):
            await move(service, A, NEW, client, other)
            await client.get(A)
        service.follow(A, 1, NEW)
        assert group_of(client, A) == 1
        service.take_down(1)
        yield client


@pytest.mark.parametrize("operation", ["renew", "check", "get", "release"])
async def test_lock_id_works_despite_a_stale_redirect_to_a_down_group(service, other, operation):
    async with client_with_stale_redirect(service, other) as client:
        await use_lock_id(client, operation, await other.lock(A).acquire())


async def test_watch_starts_despite_a_stale_redirect_to_a_down_group(service, other):
    async with client_with_stale_redirect(service, other) as client, other.lock(A):
        await until_shows(client.watch(A), held=True)


async def test_done_needs_only_the_group_of_the_lock(service, client, cut_off):
    await client.offer(A)
    claim = await client.claim_any([A]).acquire()
    await move(service, A, NEW, client)
    cut_off()
    await claim.done()
    assert not (await client.get(A)).marks


async def test_proclaim_needs_only_the_group_of_the_lock(service, client, cut_off):
    election = client.election(A)
    async with election.campaign("first") as leadership:
        await move(service, A, NEW, client)
        cut_off()
        await leadership.proclaim("second")
        assert (await client.get(A)).holders[0].metadata == b"second"


async def test_checkpoint_needs_only_the_group_of_the_lock(service, client, cut_off):
    async with client.lock(A) as lock:
        await move(service, A, NEW, client)
        cut_off()
        await lock.save_checkpoint("7")
        assert await lock.load_checkpoint() == b"7"


async def test_new_waiter_joins_the_queue_of_a_straggler(service, client, other):
    lock = await other.lock(A).acquire()
    await move(service, A, NEW, client)
    async with client.session() as session:
        acquiring = await waiting(service, session.lock(A), 1)
        await lock.release()
        assert (await soon(acquiring)).held


# Redirects.


@pytest.fixture
async def redirected(service, client, other):
    """A client that knows that the straggler ``A`` is in group 1."""
    await other.lock(A).acquire()
    await move(service, A, NEW, client)
    await client.get(A)
    assert group_of(client, A) == 1
    return client


@pytest.mark.parametrize(("code", "group"), [(Code.THROTTLED, 1), (Code.OVERLOADED, 1), (Code.UNAVAILABLE, NEW)])
async def test_only_a_failure_of_its_group_ends_a_redirect(service, redirected, code, group):
    refusals = [Refusal(code, "not now", 1)]
    service.refuse = lambda *_: refusals.pop() if refusals else None
    await redirected.get(name_in(1, "another"))
    assert not refusals
    assert group_of(redirected, A) == group


@pytest.mark.parametrize(("is_used", "group"), [(True, 1), (False, NEW)])
async def test_redirect_is_forgotten_unless_it_is_used(redirected, is_used, group):
    core = redirected._transport.core
    clock = core.clock
    for generation in (1, 2, 3):
        core.clock = lambda generation=generation: clock() + generation * GENERATION_MS
        core.advance()
        if is_used:
            core.group_of(A)
    core.clock = clock
    assert group_of(redirected, A) == group


@pytest.mark.parametrize("has_followed", [False, True])
@pytest.mark.parametrize("in_one_batch", [False, True])
async def test_writes_keep_their_order_across_a_redirect(service, client, other, has_followed, in_one_batch):
    lock = await other.lock(ONE).acquire()
    await move(service, A, NEW, client)
    if has_followed:
        await client.get(TWO)
        await lock.release()
        service.follow(A, 1, NEW)
    service.hold()
    writes = []
    for write in (client.offer, client.withdraw, client.offer, client.withdraw):
        writes.append(asyncio.ensure_future(write(TWO)))
        if not in_one_batch:
            await until(lambda: service.holding)
    service.deliver()
    assert await soon(asyncio.gather(*writes)) == [1, 1, 1, 1]


# Claims.


async def test_waiting_worker_follows_a_tag_that_moves_with_its_slot(service, client, other):
    claiming = await waiting(service, client.claim_any(prefix=TAG), 1)
    service.move(A, NEW)
    await until(lambda: (waiters_in(service, 1), waiters_in(service, NEW)) == (0, 1))
    await other.offer(ONE)
    assert (await soon(claiming)).name == ONE


@pytest.mark.parametrize("starts_after_the_move", [False, True])
async def test_waiting_worker_follows_a_tag_that_leaves_later(service, client, other, starts_after_the_move):
    async with other.lock(ONE):
        if starts_after_the_move:
            await move(service, A, NEW, client)
        claiming = await waiting(service, client.claim_any(prefix=TAG), 1)
        if not starts_after_the_move:
            await move(service, A, NEW, client)
    service.follow(A, 1, NEW)
    await until(lambda: (waiters_in(service, 1), waiters_in(service, NEW)) == (0, 1))
    await other.offer(TWO)
    assert (await soon(claiming)).name == TWO


async def test_waiting_worker_follows_a_move_of_whole_slots_that_was_open_when_splitting_began(service, client, other):
    claiming = await waiting(service, client.claim_any(prefix=TAG), 1)
    MovingService.hand_over(service, A, NEW)
    service.announce_table()
    await other.offer(ONE)
    assert (await soon(claiming)).name == ONE


async def test_waiting_worker_follows_a_move_of_whole_slots_after_a_search_for_its_tag(service, client, other):
    claiming = await waiting(service, client.claim_any(prefix=TAG), 1)
    MovingService.hand_over(service, A, NEW)
    reading = asyncio.ensure_future(client.get(ONE))
    await until(lambda: service.count(2, Kind.CHECK))
    await client.get(name_in(2, "other"))
    service.announce_table()
    await other.offer(ONE)
    assert (await soon(claiming)).name == ONE
    await reading


@pytest.mark.parametrize("choice", [{"prefix": TAG}, {"names": [ONE]}])
async def test_waiting_claim_keeps_its_place_when_its_slot_leaves(service, client, other, choice):
    lock = await other.lock(ONE).acquire()
    await other.offer(ONE)
    claiming = await waiting(service, client.claim_any(**choice), 1)
    await move(service, A, NEW, client)
    await client.get(ONE)
    await lock.release()
    assert (await soon(claiming)).name == ONE
    assert service.kinds().count(Kind.CLAIM) == 1


async def test_claim_splits_its_names_between_a_slot_and_its_straggler(service, client, other):
    sibling = next(name for name in map(str, range(100_000)) if slot_of(TENANT, name) == slot_of(TENANT, A))
    lock = await other.lock(A).acquire()
    await move(service, A, NEW, client, other)
    await other.lock(sibling).acquire()
    claiming = await waiting(service, client.claim_any([A, sibling]), 1, NEW)
    await lock.release()
    assert (await soon(claiming)).name == A


# Lists and watches.


async def test_fresh_client_pages_through_a_tag_that_straggles_and_then_follows(service, other):
    names = [f"{TAG}{number}" for number in range(6)]
    await other.offer(*names)
    lock = await other.lock(names[0]).acquire()
    service.move(A, NEW)
    async with fresh_client(service) as client:
        listing = aiter(client.list(TAG, page=2))
        listed = [(await anext(listing)).name for _ in range(4)]
        await lock.release()
        service.follow(A, 1, NEW)
        assert listed + [info.name async for info in listing] == names


async def test_new_watch_and_list_cost_as_many_reads_after_a_growth_as_before(service, other):
    names = [name_in(1, f"jobs/{number}") for number in range(20)]
    for name in names:
        await other.lock(name).acquire()

    async def count_reads():
        before = reads(service)
        async with fresh_client(service) as client:
            assert {info.name async for info in client.list("jobs/")} == set(names)
            watch = client.watch(prefix="jobs/")
            assert {info.name for _ in names if (info := await soon(anext(watch))).held} == set(names)
            await until(lambda: not client._transport.core.busy)
        return reads(service) - before

    before = await count_reads()
    for name in names:
        service.move(name, 2)
    assert await count_reads() == before


@pytest.mark.parametrize("target", [{"name": ONE}, {"prefix": TAG}, {"prefix": "{"}], ids=["name", "tag", "prefix"])
@pytest.mark.parametrize("starts_after_the_move", [False, True])
async def test_watch_follows_a_straggler_and_reports_each_state_once(
    service, client, other, target, starts_after_the_move
):
    lock = await other.lock(ONE).acquire()
    if starts_after_the_move:
        await move(service, A, NEW, client)
    watch = client.watch(**target)
    assert (await soon(anext(watch))).held
    if not starts_after_the_move:
        await move(service, A, NEW, client)
    await lock.release()
    assert not (await soon(anext(watch))).held
    service.follow(A, 1, NEW)
    async with other.lock(ONE) as again:
        assert (await soon(anext(watch))).holders[0].token == again.token
    assert not (await soon(anext(watch))).held


@pytest.mark.parametrize("target", [{"name": TWO}, {"prefix": TAG}, {"prefix": "{"}], ids=["name", "tag", "prefix"])
@pytest.mark.parametrize("is_slow", [False, True])
async def test_watch_never_shows_a_mark_as_gone_that_follows_its_slot(service, client, other, target, is_slow):
    await other.offer(TWO)
    async with other.lock(ONE):
        await move(service, A, NEW, client)
    watch = client.watch(**target)
    assert (await soon(anext(watch))).marks
    before = service.count(1, Kind.LIST) + service.count(NEW, Kind.GET)
    service.export(A, 1, NEW)
    if is_slow:  # The watch finds the name in neither group.
        service.elect(1)
        await until(lambda: service.count(1, Kind.LIST) + service.count(NEW, Kind.GET) > before + 1)
    service.import_from(1, NEW)
    async with other.lock(TWO):
        info = await soon(anext(watch))
        assert (info.name, info.held, len(info.marks)) == (TWO, True, 1)
    await other.withdraw(TWO)
    await until_shows(watch, name=TWO, held=False, marks=())


def delay_operations(service, connection, group):
    """Hold back a connection's operations for a group. Return the function that lets them pass."""
    apply, delayed = service._operations, []
    service._operations = lambda *each: (
        delayed.append(each) if (each[0], each[2]) == (connection, group) else apply(*each)
    )

    def resume():
        service._operations = apply
        for each in delayed:
            apply(*each)

    return resume, delayed


@pytest.mark.parametrize("event", ["lost push", "dropped redirect"])
async def test_election_during_the_lookup_of_a_straggler_does_not_make_it_look_free(service, event):
    async with fresh_client(service) as other, fresh_client(service) as client:
        await other.lock(TWO).acquire()
        held = {}

        async def follow():
            async for state in client.watch(prefix="{"):
                held[state.name] = state.held

        watching = asyncio.create_task(follow())
        await until(lambda: TWO in held)
        [(connection, _)] = service.leaders[1].asked
        await move(service, A, NEW, client, other)
        client._transport.core.on_group_failed(1)  # The watch must look the next name up.
        resume, delayed = delay_operations(service, connection, 1)
        lock = await other.lock(ONE).acquire()
        await until(lambda: delayed)
        if event == "lost push":
            await lock.release()
            tell, service._tell_watchers = service._tell_watchers, lambda leader: None
            await other.lock(ONE).acquire()
            service.leaders[1].watches.take_notices(service.leaders[1].term, lambda _: True)
            service._tell_watchers = tell
            service.elect(1)
            await until(lambda: len(delayed) > 1)
        else:
            client._transport.core.on_group_failed(1)
        resume()
        await until(lambda: held.get(ONE))
        lists = service.count(NEW, Kind.LIST)
        service.elect(NEW)
        await until(lambda: service.count(NEW, Kind.LIST) > lists)
        await client.get(name_in(2, "other"))
        assert held[ONE]
        watching.cancel()


async def test_watch_needs_no_reads_for_offers_that_have_moved_unchanged(service):
    names = [f"{TAG}{number}" for number in range(20)]
    async with fresh_client(service) as other, fresh_client(service) as client:
        await move(service, name_in(2, "other"), NEW, client, other)
        await other.offer(*names)
        marked = {}

        async def follow():
            async for state in client.watch(prefix="{"):
                marked[state.name] = bool(state.marks)

        watching = asyncio.create_task(follow())
        await until(lambda: len(marked) == len(names))
        await move(service, A, NEW, client, other)
        await other.withdraw(*names)
        await until(lambda: not any(marked.values()))
        assert Kind.GET not in service.kinds()
        watching.cancel()


async def test_prefix_watch_does_not_report_a_lock_without_the_mark_that_it_took_along(service, client, other):
    lock = await other.lock(A).acquire()
    async with aclosing(client.watch(prefix="jobs/")) as watch:
        await until_shows(watch, held=True)
        for connection in service.welcomed:
            for leader in service.leaders.values():
                leader.forget(connection)
        await other.gate(A, 5)
        await lock.release()
        service.hand_over(A, 2)
        service.refuse = lambda group, kinds: (
            Refusal(Code.UNAVAILABLE, "busy") if Kind.LIST in kinds and group == 2 else None
        )
        service.cut()
        assert [mark.value for mark in (await until_shows(watch, held=False)).marks] == [5]
        service.refuse = lambda *_: None
