"""Quota shares stay within their pool and their total, and come to rest after any change of groups."""

from __future__ import annotations

from collections import Counter
from itertools import count, islice
from random import Random

import pytest
from msgspec.structs import replace

from holdfast_common.protocol.levels import HARDENED_LEVEL, NEWEST
from holdfast_common.protocol.tenants import PLANS
from holdfast_shard.machine.meta_state.quota_shares import PoolMembership, QuotaShares, Report, Usage
from holdfast_shard.machine.meta_state.share_rules import ZERO_AMOUNTS, even_split
from tests.support.sampling import mostly_long

FREE = PLANS["free"].quotas
ROUNDS_MAX = 200


def amounts_of(quotas):
    return quotas.held, quotas.waiters, quotas.sessions


class World:
    """Groups whose usage is constant, behind a network that loses, duplicates and reorders messages."""

    def __init__(self, rng, sizes, level=NEWEST, lossy=0.2):
        self.rng, self.level, self.lossy = rng, level, lossy
        numbers = count(1)
        self.pool_of = {next(numbers): pool for pool, size in enumerate(sizes) for _ in range(size)}
        self.meta = QuotaShares(self.pool_of, {}, pools=PoolMembership(self.pool_of))
        self.quotas, self.pools, self.known, self.used, self.network = {}, {}, {}, {}, []

    def groups(self, pool):
        return [group for group, each in self.pool_of.items() if each == pool]

    def add_tenant(self, quotas, pool=0):
        tenant = len(self.quotas) + 1
        self.quotas[tenant], self.pools[tenant] = quotas, pool
        self.meta.set_quotas(tenant, quotas, pool)
        return tenant

    def use(self, tenant, fraction_in_group):
        for group in self.groups(self.pools[tenant]):
            share = amounts_of(self.known[tenant, group])
            self.used[tenant, group] = tuple(int(amount * fraction_in_group()) for amount in share)
            self.meta.report(self.report(tenant, group), self.level)

    def report(self, tenant, group):
        used = self.used.get((tenant, group), ZERO_AMOUNTS)
        return Report(group, [Usage(tenant, self.known[tenant, group].version, used, ZERO_AMOUNTS)])

    def grow(self, pool, more):
        added = dict.fromkeys(range(len(self.pool_of) + 1, len(self.pool_of) + 1 + more), pool)
        self.pool_of |= added
        self.meta.add_groups(added)
        self.meta.set_empty_groups(self.meta.groups_awaiting_slots | added.keys(), self.meta.drained_groups)

    def drain(self, group):
        for tenant in self.quotas:
            self.used[tenant, group] = (0, 0, self.used.get((tenant, group), ZERO_AMOUNTS)[2])
        self.meta.set_empty_groups(self.meta.groups_awaiting_slots - {group}, self.meta.drained_groups | {group})

    def refill(self, group):
        self.meta.set_empty_groups(self.meta.groups_awaiting_slots | {group}, self.meta.drained_groups - {group})

    def give_slots(self):
        waiting = {group for group in self.meta.groups_awaiting_slots if not self.meta.has_initial_shares(group)}
        self.meta.set_empty_groups(waiting, self.meta.drained_groups)

    def restart(self):
        old, pools = self.meta, PoolMembership(self.pool_of, self.pools)
        self.meta = QuotaShares.from_rows(self.pool_of, self.quotas, len(self.quotas) + 1, old.export(), pools)
        self.meta.restore_empty_groups(old.groups_awaiting_slots, old.drained_groups)

    def exchange(self, window=None):
        """Send up to ``window`` unconfirmed shares to each group, and deliver reports. Return whether any were due."""
        rng = self.rng
        due = [(group, each) for group in self.pool_of for each in islice(self.meta.unconfirmed_shares(group), window)]
        for group, share in due:
            assert self.pool_of[group] == self.pools[share.tenant]
            if rng.random() >= self.lossy:
                self.known[share.tenant, group] = share
                self.network += [self.report(share.tenant, group)] * (1 + (rng.random() < self.lossy))
        rng.shuffle(self.network)
        late = [report for report in self.network if rng.random() < self.lossy]
        for report in self.network:
            if rng.random() >= self.lossy:
                self.meta.report(report, self.level)
        self.network = late
        self.check()
        return bool(due or late)

    def settle(self):
        assert any(not self.exchange() for _ in range(ROUNDS_MAX)), "the shares do not come to rest"

    def check(self):
        reserved = Counter()
        for row in self.meta.export():
            assert self.pool_of[row.group] == self.pools[row.tenant]
            known = self.known.get((row.tenant, row.group))
            used = self.used.get((row.tenant, row.group), ZERO_AMOUNTS)
            for resource, allowed in enumerate(amounts_of(known) if known else ZERO_AMOUNTS):
                assert max(allowed, used[resource]) <= row.reserved[resource]
                reserved[row.tenant, resource] += row.reserved[resource]
        for (tenant, resource), amount in reserved.items():
            assert amount <= amounts_of(self.quotas[tenant])[resource]

    def held_shares(self, tenant):
        return [self.known[tenant, group].held for group in self.groups(self.pools[tenant])]


@pytest.mark.parametrize("seed", mostly_long(range(60), fast=4))
def test_shares_come_to_rest_after_random_changes_of_groups(seed):
    rng = Random(seed)
    sizes = [rng.randint(1, 4) for _ in range(rng.randint(1, 3))]
    world = World(rng, sizes)
    for _ in range(4):
        tiny = replace(FREE, held=rng.randint(0, 30), waiters=rng.randint(0, 300), sessions=rng.randint(0, 9))
        world.add_tenant(rng.choice([tiny, *(plan.quotas for plan in PLANS.values())]), rng.randrange(len(sizes)))
    world.settle()
    for tenant in world.quotas:
        fraction = rng.choice([0, 0.55, 1, rng.random()])
        world.use(tenant, rng.choice([rng.random, lambda fraction=fraction: fraction]))
    for _ in range(6):
        pool = rng.randrange(len(sizes))
        group = rng.choice(world.groups(pool))
        if group in world.meta.drained_groups:
            world.refill(group)
        elif group != world.groups(pool)[0] and rng.random() < 0.6:
            world.drain(group)
        else:
            world.grow(pool, rng.randint(1, 6))
        for _ in range(rng.randrange(6)):
            rng.choice([world.exchange, world.exchange, world.give_slots, world.restart, world.settle])()
    world.settle()
    assert all(map(world.meta.has_initial_shares, world.pool_of))


@pytest.mark.parametrize("percent", mostly_long([55, 0, 45, 65, 90], fast=2))
@pytest.mark.parametrize("gets_slots_early", [False, True])
def test_new_groups_get_a_part_of_the_spare_quota_without_demand(percent, gets_slots_early):
    world = World(Random(1), [2], lossy=0)
    tenant = world.add_tenant(FREE)
    world.settle()
    world.use(tenant, lambda: percent / 100)
    world.settle()
    world.grow(0, 6)
    world.exchange()
    if gets_slots_early:
        world.give_slots()
        assert not world.meta.groups_awaiting_slots
    world.settle()
    even_part = even_split(FREE.held * (100 - percent) // 100, 8)[-1]
    assert min(world.held_shares(tenant)) >= even_part // 3


@pytest.mark.parametrize("level", [HARDENED_LEVEL, NEWEST])
def test_new_groups_become_ready_while_tenants_are_created_and_shares_keep_changing(level):
    world = World(Random(1), [2], level, lossy=0)
    for _ in range(6):
        world.add_tenant(FREE)
    world.settle()
    for tenant in world.quotas:
        world.use(tenant, lambda: 0.55)
    world.grow(0, 6)
    for _ in range(6):
        world.exchange(window=4)
        for _ in range(4):
            world.add_tenant(FREE)
    assert all(map(world.meta.has_initial_shares, range(3, 9)))


def test_groups_confirm_a_deletion_while_other_shares_keep_changing():
    world = World(Random(1), [2], lossy=0)
    deleted = world.add_tenant(FREE)
    world.settle()
    world.meta.remove(deleted)
    for _ in range(4):
        world.add_tenant(FREE)
    world.exchange(window=4)
    assert all(map(world.meta.knows_all_deletions, world.pool_of)), "no slot can move to a group until it does"


def test_group_of_another_pool_can_neither_get_nor_confirm_a_share():
    world = World(Random(1), [2, 2], lossy=0)
    tenant = world.add_tenant(FREE, pool=1)
    before, usage = world.meta.export(), Usage(tenant, 1, (5, 0, 0), (5, 0, 0))
    assert not world.meta.would_change(1, usage)
    world.meta.report(Report(1, [usage]), NEWEST)
    world.grow(0, 1)
    assert world.meta.export() == before
    assert [group for group in world.pool_of if list(world.meta.unconfirmed_shares(group))] == [3, 4]


def test_snapshot_rows_show_the_state_at_their_start():
    world = World(Random(1), [2], lossy=0)
    tenants = [world.add_tenant(FREE) for _ in range(3)]
    world.meta.remove(tenants[0])
    world.grow(0, 1)
    before, (row_count, rows) = world.meta.export(), world.meta.rows()
    world.grow(0, 1)
    world.drain(2)
    world.meta.remove(tenants[1])
    world.meta.report(Report(1, [Usage(tenants[2], 1, (500, 0, 0), (9, 0, 0))]), NEWEST)
    assert (row_count, list(rows)) == (len(before), before)
