"""Bugs in how the meta group, the controller and backups keep pools apart."""

from __future__ import annotations

from msgspec.structs import replace

from holdfast.protocol.layout import Layout, PoolLayout
from holdfast_shard.backup import contents
from holdfast_shard.backup.restore import Restore
from holdfast_shard.machine import meta
from holdfast_shard.machine.meta_state import layout, pools, tenancy
from holdfast_shard.node.control import leader_plan

from .mutant import Mutant, Promise, Selection, patch

_META = (Selection(("tests/shard/machine/meta_state/test_pools.py",)),)
_CONTROLLER = (Selection(("tests/shard/node/control/test_pools.py",)),)
_BACKUP = (Selection(("tests/shard/backup/test_pools.py",)),)
_is_valid_move = meta.is_valid_move
_with_new_version = tenancy.Tenancy._with_new_version
_init_contents = contents.BackupContents.__init__
_newer_table = Restore._newer_table


def _accepts_any_target(move, table, groups):
    return _is_valid_move(move, table, (*groups, move.target))


def _follows_the_pool_for_new_tenants(self, tenant, context):
    return replace(_with_new_version(self, tenant, context), pool=context.layout.current.new_tenant_pool)


def _forgets_drained_groups(current, pool, original=layout.with_pool):
    return original(current, replace(pool, groups=pool.groups[: pool.size]))


def _takes_all_snapshots(self, backup, owners, snapshots):
    parts = [part for part in backup.parts.values() if part.group]
    _init_contents(self, backup, owners, [contents.SnapshotIndex(backup, part) for part in parts])


def _renews_only_the_default_table(self, table):
    return _newer_table(self, table) if table == self._meta.table else table


MUTANTS = (
    Mutant(
        "pools: a move leaves its pool", Promise.ONE_HOLDER, patch(meta, "is_valid_move", _accepts_any_target), _META
    ),
    Mutant(
        "pools: a tenant changes its pool",
        Promise.ONE_HOLDER,
        patch(tenancy.Tenancy, "_with_new_version", _follows_the_pool_for_new_tenants),
        _META,
    ),
    Mutant(
        "pools: a drained group changes its pool",
        Promise.APART,
        patch(layout, "with_pool", _forgets_drained_groups),
        _META,
    ),
    Mutant(
        "pools: a tenant joins a pool without a table",
        Promise.ANSWERED,
        patch(layout, "find_founded_pool", pools.find_pool),
        _META,
    ),
    Mutant(
        "pools: each first group has all slots",
        Promise.ONE_HOLDER,
        patch(Layout, "first_slots", lambda *_: tuple(range(4096))),
        _META,
    ),
    Mutant(
        "pools: drained groups keep their slots", Promise.NOTHING_LEFT, patch(PoolLayout, "drained_groups", ()), _META
    ),
    Mutant(
        "pools: only the totals of leaders are even",
        Promise.STEADY,
        patch(
            leader_plan._LeaderPlan,
            "balance",
            lambda self, _: self._balance_groups(self._groups_by_leader, self._replicas),
        ),
        _CONTROLLER,
    ),
    Mutant(
        "pools: a restore mixes the pools' snapshots",
        Promise.APART,
        patch(contents.BackupContents, "__init__", _takes_all_snapshots),
        _BACKUP,
    ),
    Mutant(
        "pools: a newer group counts for the default pool",
        Promise.KEPT,
        patch(contents, "_pool_by_tenants", lambda *_: 0),
        _BACKUP,
    ),
    Mutant(
        "pools: a restore keeps a pool's table version",
        Promise.ANSWERED,
        patch(Restore, "_newer_table", _renews_only_the_default_table),
        _BACKUP,
    ),
    Mutant(
        "pools: a pool is open at once after a restore",
        Promise.ONE_HOLDER,
        patch(layout.LayoutState, "_guards_at", lambda *_: None),
        _BACKUP,
    ),
)
