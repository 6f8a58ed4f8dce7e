"""A discarded state is freed without the garbage collector, which sees neither frozen nor compiled rows."""

from __future__ import annotations

import gc
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import chain, islice

import pytest

from holdfast_common.protocol.frames import Kind, encode
from holdfast_common.servers.process import collector_paused
from holdfast_shard.machine import Genesis, LockMachine
from holdfast_shard.machine.snapshots import reader
from holdfast_shard.machine.snapshots.format import HISTORY
from holdfast_shard.machine.table.lock_table import LockTable
from holdfast_shard.machine.table.rows import Tenant
from tests.shard.machine.driver import Client, Cluster, Op
from tests.system.released.record import LOGS
from tests.system.released.replay import limits_set_to, machine_for, read

NO_TENANTS = Genesis("cluster", 1, ())
EMPTY = list(LockMachine(NO_TENANTS).export())


def tenants(generation: int = 0) -> list[Tenant]:
    """Return the tenants in one of the collector's generations, by default those that it has not scanned yet.

    Every row refers to its tenant, so this also reveals the rows of a compiled table, which the collector cannot list.
    """
    return [each for each in gc.get_objects(generation) if type(each) is Tenant]


def references_to_tenants() -> int:
    return sum(map(sys.getrefcount, tenants()))


@contextmanager
def leaving_no_rows() -> Iterator[list[Iterator[None]]]:
    """Yield a list for the steps of discarded states. Run them afterwards, and check that no new row is left."""
    discarded: list[Iterator[None]] = []
    with collector_paused():
        gc.collect(0)
        yield discarded
        for _ in chain.from_iterable(discarded):
            pass
        assert not tenants()


@pytest.fixture
def snapshot(cluster: Cluster, one: Client) -> list[bytes]:
    session = one.open(b"s" * 16)
    one.batch([Op(Kind.ACQUIRE, name=f"lock/{number}", lease=session * (number % 2)) for number in range(400)])
    cluster.client().acquire("lock/0", wait=5000)
    assert (cluster.machine.counts()["held"], cluster.machine.counts()["waiters"]) == (400, 1)
    return list(cluster.machine.export())


def test_replaced_state_is_freed_in_small_steps(snapshot: list[bytes]) -> None:
    machine = LockMachine(NO_TENANTS)
    with leaving_no_rows() as discarded:
        machine.restore(snapshot)
        machine.on_discard = discarded.append
        machine.restore(EMPTY)
        before = references_to_tenants()
        list(islice(discarded[0], 200))
        assert 100 < before - references_to_tenants() < 300


def test_abandoned_load_is_freed(snapshot: list[bytes]) -> None:
    machine = LockMachine(NO_TENANTS)
    pieces = len(list(LockMachine(NO_TENANTS).load(snapshot)))
    with leaving_no_rows() as discarded:
        machine.on_discard = discarded.append
        list(islice(machine.load(snapshot), pieces - 100))
        assert references_to_tenants() > 100


def test_dropped_table_is_freed_without_the_collector(snapshot: list[bytes]) -> None:
    tables: list[LockTable] = []
    with leaving_no_rows():
        list(reader.read(snapshot, lambda table, head: tables.append(table), tables.append))
        assert references_to_tenants() > 400
        tables.clear()


def test_failed_load_is_freed_without_a_callback(snapshot: list[bytes]) -> None:
    machine = LockMachine(NO_TENANTS)
    unknown_tenant = encode((HISTORY, 99, []))  # The history is loaded after the locks.
    with leaving_no_rows(), pytest.raises(ValueError, match="refers to tenant 99"):
        machine.restore([*snapshot, unknown_tenant])


def test_collected_machine_leaves_no_rows(snapshot: list[bytes]) -> None:
    with collector_paused():
        gc.collect(1)
        machine = LockMachine(NO_TENANTS)
        machine.restore(snapshot)
        machine.restore(snapshot)
        assert tenants()
        del machine
        gc.collect(0)
        assert not tenants(generation=1)


def test_export_keeps_the_rows_of_a_collected_machine(snapshot: list[bytes]) -> None:
    machine = LockMachine(NO_TENANTS)
    machine.restore(snapshot)
    whole, chunks = list(machine.export()), machine.export()
    del machine
    gc.collect()
    assert list(chunks) == whole


@pytest.mark.long
@pytest.mark.parametrize("file", ["level-5.xz", "level-5-cases.xz", "level-7.xz", "level-7-cases.xz"])
def test_every_recorded_state_is_freed(file: str) -> None:
    """This also fails if a row has left the table in a cycle."""
    for known in read(LOGS / file)["locks"]:
        with leaving_no_rows() as discarded, limits_set_to(known.get("limits", {})):
            machine = machine_for("locks", known)
            for entry in known["log"]:
                machine.apply(*entry)
            machine.on_discard = discarded.append
            machine.restore(EMPTY)
