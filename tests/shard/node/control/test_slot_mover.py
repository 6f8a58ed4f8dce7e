"""The controller's moves of slots between real state machines, which it reaches without a network."""

from __future__ import annotations

import asyncio
import itertools
import random
from functools import partial

import pytest
from msgspec.structs import replace

from holdfast_common.protocol.batches import internal_request
from holdfast_common.protocol.changes import DeleteTenant, SetCluster, SetClusterWithSplits, SuspendTenant
from holdfast_common.protocol.frames import DELETED_VERSION, Kind, MarkKind, Options, QuotaShare, Status
from holdfast_common.protocol.limits import CLIENT_IDLE_MS, KEY_TTL_MS_MAX, SLOTS, TTL_MS_MAX
from holdfast_common.protocol.messages import SlotTable, slot_owners
from holdfast_common.protocol.names import slot_of
from holdfast_shard.formation import pack_slots
from holdfast_shard.machine import Genesis, LockMachine, build_entry
from holdfast_shard.machine.meta_state.quota_shares import Report
from holdfast_shard.machine.move_records import MoveStatus
from holdfast_shard.machine.moves.search import PAUSE_AGAIN_MS
from holdfast_shard.node.control import moves
from holdfast_shard.node.control.messages import MoveReply
from holdfast_shard.node.control.moves import RETRY_SLOT_S, SEARCH_INTERVAL_S, SlotMover
from holdfast_shard.node.control.whole_slots import TABLE_PROPAGATION_S
from tests.shard.machine.driver import Cluster
from tests.shard.machine.key_driver import create as create_key
from tests.shard.machine.meta_driver import Meta, record_with

NAMES = [f"name-{number}" for number in range(40)]


@pytest.fixture(autouse=True)
def without_delays(monkeypatch):
    for name in ("POLL_S", "REPEAT_S"):
        monkeypatch.setattr(moves, name, 0.0)


class World:
    """Two lock groups, of which the second has the slots of ``NAMES`` and is being drained."""

    def __init__(self, splits=False):
        drained = {slot_of(1, name) for name in NAMES}
        owners = [2 if slot in drained else 1 for slot in range(SLOTS)]
        self.meta = Meta(replace(record_with(1, (1,), (1,), (1,)), table=SlotTable(1, pack_slots(owners))))
        self.meta.make((SetClusterWithSplits if splits else SetCluster)(groups=1))
        share = (QuotaShare(1, 1, 1000, 1000, 1000),)
        self.groups = {
            group: Cluster(
                LockMachine(Genesis("c", group, tuple(at for at in range(SLOTS) if owners[at] == group), share))
            )
            for group in (1, 2)
        }
        client = self.groups[2].client()
        for name in NAMES:
            client.mark(name, MarkKind.GATE, 9)
        self.now = self.round_trip_s = 0.0
        self.unreached = set()
        self.on_message = lambda deliver: deliver()
        self.mover = self.new_mover()

    def new_mover(self):
        machine = self.meta.machine
        return SlotMover(machine, send=self.ask, propose=self.propose, on_idle=lambda: None, now=lambda: self.now)

    def propose(self, body):
        machine = self.meta.machine
        self.on_message(lambda: machine.apply(machine.applied_index + 1, 1, build_entry(1, 10, [body])))

    async def ask(self, _node, request):
        group = self.groups[request.group]
        if request.group in self.unreached:
            return None
        if request.step:
            self.on_message(lambda: group.entry(internal_request(Kind.MOVE, [Options(change=request.step)])))
        group.pass_time(20)
        return MoveReply(group.machine.move_status(), group.machine.exported if request.wants_export else b"")

    def review(self):
        statuses = {number: each.machine.move_status() for number, each in self.groups.items()}
        reached = {number: status for number, status in statuses.items() if number not in self.unreached}
        waiting = self.mover.on_survey(dict.fromkeys(reached, 1), reached, self.round_trip_s)
        return {each.group: each.reason for each in waiting}

    async def run(self):
        """Let the mover work until it rests. Return the reasons for which it then waits, by group."""
        for _ in range(2000):
            waiting = self.review()
            if not self.mover.is_moving:
                return waiting
            await asyncio.sleep(0)
        self.mover.close()
        raise AssertionError("the mover never rests")

    async def search(self):
        """Let the leaders search for stragglers, and the mover act on what they find."""
        self.now += SEARCH_INTERVAL_S
        survey = self.mover.survey()
        found = {group: self.groups[group].machine.ready_slots(survey.pause_ms) for group in survey.scanned_groups}
        self.mover.on_ready_slots(found)
        return await self.run()

    def stragglers(self):
        return self.groups[2].machine.move_status().stragglers

    def check(self, left=0):
        owners = slot_owners(self.meta.machine.table)
        assert (owners.count(2), self.meta.machine.move) == (left, None)
        for number, group in self.groups.items():
            assert [slot for slot in range(SLOTS) if group.machine.owns(slot) != (owners[slot] == number)] == []
        client = self.groups[1].client()
        moved = [name for name in NAMES if self.groups[1].machine.has_name(1, slot_of(1, name), name)]
        assert moved == [name for name in NAMES if not self.groups[2].machine.has_name(1, slot_of(1, name), name)]
        assert {client.mark(name, MarkKind.GATE, 8).status for name in moved} <= {Status.BUSY}


@pytest.mark.parametrize("splits", [False, True])
async def test_next_controller_finishes_a_move_that_was_interrupted_after_any_message(splits):
    for last in range(1, 7):  # The five messages of one move, and the first of the next.
        world, count = World(splits), itertools.count(1)

        def interrupt(deliver, world=world, count=count, last=last):
            deliver()
            if next(count) == last:
                world.mover.close()
                world.mover = world.new_mover()

        world.on_message = interrupt
        assert await world.run() == {}
        world.check()


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("splits", [False, True])
async def test_messages_may_be_lost_late_or_repeated(splits, seed):
    world, rng, sent = World(splits), random.Random(seed), []
    client = world.groups[2].client()
    tokens = {name: client.acquire(name, ttl=600_000).token for name in NAMES[: 10 * splits]}

    def unreliably(deliver):
        sent.append(deliver)
        for each in [deliver] * (rng.random() < 0.5) + rng.choices(sent, k=2):
            each()

    world.on_message = unreliably
    assert await world.run() == {}
    for name, token in tokens.items():
        assert client.release(name, token).status == Status.OK
    assert [await world.search() for _ in range(2)] == [{}, {}]
    world.check()


async def test_pause_still_lasts_when_the_export_step_reaches_a_distant_source():
    world, left_ms = World(), []
    world.round_trip_s, source = 0.2, world.groups[2]

    def after_two_round_trips(deliver):
        if source.machine.move_status().paused:
            source.pass_time(400)
            left_ms.append(source.machine.move_status().pause_left_ms)
        deliver()

    source.client().acquire(min(NAMES, key=lambda name: slot_of(1, name)), ttl=60_000)
    world.on_message = after_two_round_trips
    await world.run()
    assert min(left_ms) > 0


async def test_pinned_slot_is_tried_once_a_minute():
    world = World()
    client = world.groups[2].client()
    token = client.acquire(NAMES[0], ttl=60_000).token
    assert (await world.run())[2] == "pinned"
    client.release(NAMES[0], token)
    world.now += RETRY_SLOT_S - 1
    assert (await world.run())[2] == "pinned"
    world.check(left=1)
    world.now += 1
    assert await world.run() == {}
    world.check()


async def test_slots_stay_available_if_the_target_fails_before_the_export():
    world = World()

    def fail_after_the_pause(deliver):
        deliver()
        if world.groups[2].machine.move_status().paused:
            world.unreached.add(1)

    world.on_message = fail_after_the_pause
    assert (await world.run())[1] == "no_leader"
    world.check(left=len({slot_of(1, name) for name in NAMES}))


@pytest.mark.parametrize("is_move_open", [False, True])
@pytest.mark.parametrize("splits", [False, True])
async def test_no_slot_moves_to_a_group_that_could_grant_the_key_of_a_deleted_tenant(splits, is_move_open):
    world, name = World(splits), min(NAMES, key=lambda name: slot_of(1, name))
    source, target = world.groups[2], world.groups[1]
    assert create_key(source.client(), name, ttl=KEY_TTL_MS_MAX).status == Status.OK

    def tell(group):
        group.entry(internal_request(Kind.ALLOT, [Options(quota_share=QuotaShare(1, DELETED_VERSION, 0, 0, 0))]))

    def delete_in_source(deliver=lambda: None):
        deliver()
        world.on_message, tenant = lambda deliver: deliver(), world.meta.tenant(1).id
        assert [world.meta.code(action(tenant)) for action in (SuspendTenant, DeleteTenant)] == [0, 0]
        tell(source)
        while source.machine.has_backlog:
            source.entry()
        source.pass_time(TTL_MS_MAX + CLIENT_IDLE_MS)
        assert not source.machine.has_tenant(1)

    if is_move_open:
        world.on_message = delete_in_source
    else:
        delete_in_source()
    waiting = await world.run()
    assert create_key(target.client(), name).status == Status.MOVED
    assert (world.meta.machine.move, source.machine.owns(slot_of(1, name))) == (None, True)
    assert waiting == {1: "catching_up", 2: "catching_up"}
    tell(target)
    world.meta.write(Kind.REPORT, Report(1, [target.machine.take_usage(1)]))
    assert await world.run() == {}
    assert target.machine.owns(slot_of(1, name))


async def test_held_mover_finishes_the_open_move_and_begins_no_other():
    world = World()

    def hold(deliver):
        deliver()
        world.mover.suspended_until = 10.0

    world.on_message = hold
    assert (await world.run(), world.meta.machine.last_move, world.meta.machine.move) == ({2: "catching_up"}, 1, None)
    world.now = 10.0
    assert await world.run() == {}


async def test_old_claims_are_ended_only_when_routers_have_had_time_to_learn_the_table():
    world = World()
    await world.run()
    world.mover.on_survey({2: 1}, {2: MoveStatus(claims_to_end=1)})
    assert world.mover.claims_to_end() == {}
    world.now += TABLE_PROPAGATION_S
    assert world.mover.claims_to_end() == {2: 1}


# Moves that leave busy names behind.

FIRST, SECOND = sorted(NAMES, key=lambda name: slot_of(1, name))[:2]


async def drained_with(*names):
    """Return a world whose second group is down to one slot, and the releases of the names that it still holds."""
    world = World(splits=True)
    client = world.groups[2].client()
    tokens = {name: client.acquire(name, ttl=600_000).token for name in names}
    world.groups[2].pass_time(1000)
    assert (await world.run(), world.stragglers()) == ({}, len(names))
    world.check(left=1)
    return world, [partial(client.release, name, token) for name, token in tokens.items()]


async def test_stragglers_follow_when_they_are_free_and_the_last_slot_follows_them():
    world, releases = await drained_with(FIRST, SECOND)
    moves, version = world.meta.machine.last_move, world.meta.machine.version
    assert (await world.search(), world.meta.machine.last_move) == ({}, moves), "a long hold causes no move"
    for left, release in zip((1, 0), releases, strict=True):
        release()
        assert (await world.search(), world.stragglers(), world.meta.machine.version) == ({}, left, version)
        world.check(left=1)
    assert await world.search() == {}
    world.check()
    world.now += SEARCH_INTERVAL_S
    assert world.mover.survey().scanned_groups == ()


async def test_cluster_stays_settled_while_stragglers_and_the_last_slot_follow():
    world, (release,) = await drained_with(FIRST)
    seen = []

    def review_after(deliver):
        deliver()
        seen.append(world.review())

    world.on_message = review_after
    release()
    await world.search()
    await world.search()
    world.check()
    assert seen == [{}] * len(seen)


async def test_pause_that_has_failed_is_repeated_after_a_minute_but_a_free_straggler_leaves_at_once():
    world, (release,) = await drained_with(FIRST)
    source, client = world.groups[2], world.groups[2].client()

    async def moves_for_a_young_hold(token):
        before = world.meta.machine.last_move
        client.release(FIRST, token)
        token = client.acquire(FIRST, ttl=600_000).token
        await world.search()
        return token, world.meta.machine.last_move - before

    release()
    token, first = await moves_for_a_young_hold(0)
    source.pass_time(PAUSE_AGAIN_MS - 1000)
    token, early = await moves_for_a_young_hold(token)
    source.pass_time(1000)
    token, due = await moves_for_a_young_hold(token)
    assert (first, early, due, world.stragglers()) == (1, 0, 1, 1)
    client.release(FIRST, token)
    await world.search()
    assert world.stragglers() == 0


async def test_straggler_that_is_never_free_leaves_in_a_pause():
    world, (release,) = await drained_with(FIRST)
    source, client = world.groups[2], world.groups[2].client()
    release()
    token = client.acquire(FIRST).token

    def cycle(deliver):
        nonlocal token
        deliver()
        client.release(FIRST, token)
        token = client.acquire(FIRST).token

    world.on_message = cycle
    await world.search()
    assert source.machine.move_status().stragglers == 0


async def test_no_straggler_follows_while_a_backup_holds_the_moves():
    world, (release,) = await drained_with(FIRST)
    release()
    world.mover.suspended_until = world.now + 10
    assert (await world.search(), world.stragglers()) == ({}, 1)
    world.now += 10
    assert (await world.search(), world.stragglers()) == ({}, 0)


async def test_pinned_slots_move_at_once_when_the_pool_begins_to_split():
    world = World()
    client = world.groups[2].client()
    for name in (FIRST, SECOND):
        client.acquire(name, ttl=600_000)
    assert (await world.run())[2] == "pinned"
    world.meta.make(SetClusterWithSplits(groups=1))
    assert (await world.run(), world.stragglers()) == ({}, 1)
    world.check(left=1)
