"""Bugs in freeing ended holds: the order between tenants, their state in snapshots, and how long a loss is listed."""

from __future__ import annotations

from collections import deque

from holdfast_shard.machine.snapshots import reader
from holdfast_shard.machine.table.lock_table import LockTable
from holdfast_shard.machine.table.rows import Hold, Lease, Session, Waiter

from .mutant import Mutant, Promise, Selection, patch

_REPLICAS = Selection(("tests/shard/machine/test_replicas.py",))
_MODEL = Selection(("tests/shard/machine/test_model.py",))
_LOST = Selection(("tests/shard/machine/handlers/test_locks.py::test_session_losses_are_listed_until_acknowledged",))
_SIMULATED = Selection(("tests/simulation/test_turns.py",))
_RELEASED = Selection(("tests/system/released/test_logs.py",))


def _in_one_queue(self: LockTable, item: Lease | Hold | Waiter) -> None:
    self.pending_frees.setdefault(0, deque()).append(item)


def _by_tenant_at_every_level(self: LockTable, item: Lease | Hold | Waiter) -> None:
    tenant = item.client.tenant if isinstance(item, Lease) else item.lock.tenant
    self.pending_frees.setdefault(tenant.number, deque()).append(item)


def _forgets_every_loss(self: LockTable, lease: Session, change: int) -> None:
    lease.lost_holds = []


class _KnowsNoneThatAreOver(LockTable):
    def has_wait_ended(self, waiter: Waiter) -> bool:
        return False


MUTANTS = (
    Mutant(
        "one queue for what is over of all tenants", Promise.IN_TURN, patch(LockTable, "schedule_free", _in_one_queue),
        (_MODEL, _SIMULATED),
    ),
    Mutant(
        "a rule of level 2 at level 1", Promise.ALIKE, patch(LockTable, "schedule_free", _by_tenant_at_every_level),
        (_RELEASED,),
    ),
    Mutant(
        "a keepalive that acknowledges losses of which it knows nothing", Promise.TOLD,
        patch(LockTable, "acknowledge_losses", _forgets_every_loss), (_LOST,),
    ),
    Mutant(
        "a restored replica takes waiters that are over for waiting ones", Promise.ALIKE,
        patch(reader, "LockTable", _KnowsNoneThatAreOver), (_REPLICAS,),
    ),
)  # fmt: skip
