"""Real recorders with their nodes' watches and the controller's plan, on a clock that the test sets."""

from __future__ import annotations

import asyncio
import sqlite3
from collections.abc import AsyncIterator, Callable
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from holdfast_common.protocol import history
from holdfast_common.protocol.changes import RemoveNode, SetCluster
from holdfast_common.protocol.history import Record, RecordKind
from holdfast_common.protocol.limits import HISTORY_STALL_S
from holdfast_common.protocol.status import RecorderStatus
from holdfast_shard.node.control.voter_plan import MembershipPlan
from holdfast_shard.node.history.watch import LOSS_SHOWN_S, RecorderWatch
from holdfast_shard.node.telemetry.readiness import why_not_voting
from holdfast_shard.recorder import file
from holdfast_shard.recorder.channel import FILE
from tests.shard.node.control.model_cluster import ModelCluster

from .store import START_MS, Refused, Store


class Node:
    def __init__(self, store: Store, has_replica: Callable[[], bool]) -> None:
        self.store, self.is_hung = store, False
        self.watch = RecorderWatch(self, has_replica)

    def send(self, body: bytes, respond: Callable[[bytes], None]) -> None:
        self.store.replicas = 0 if self.watch.is_retired else 3
        if not self.is_hung:
            respond(self.store.recorder.handle(body, START_MS, self.store.replicas))

    async def close(self) -> None:
        self.watch.close()
        self.store.recorder.close()


class Cluster(ModelCluster):
    def __init__(self, root: Path, clock: list[float], nodes: int, voters: tuple[int, ...]) -> None:
        super().__init__(nodes, voters, voters)
        self._clock = clock
        self.nodes = {
            node: Node(Store(root / str(node)), lambda node=node: 0 in self.groups_of(node))
            for node in range(1, nodes + 1)
        }

    def reports(self) -> Any:
        return {
            node: replace(report, recorder=self.nodes[node].watch.report())
            for node, report in super().reports().items()
        }

    def rounds(self, seconds: float = 0) -> MembershipPlan:
        """Let time pass, and run enough rounds to finish a change that waits for nothing."""
        self._clock[0] += seconds
        for _ in range(25):
            for node in self.nodes.values():
                node.watch.start()
                node.watch.close()
            plan = self.step()
            steps = plan.history.steps(is_meta_group_waiting=plan.waits_for_history)
            for number in self.up:
                self.nodes[number].watch.execute(steps, number)
        return plan

    def write(self, node: int, count: int = 2000) -> None:
        self.nodes[node].store.add(Record(RecordKind.USAGE, 1, START_MS, b"") for _ in range(count))

    def copy_rows(self, source: int, target: int) -> None:
        self.nodes[target].store.copy_from(self.nodes[source].store)

    def status(self, node: int) -> RecorderStatus | None:
        return self.nodes[node].watch.status()


NewCluster = Callable[[int, tuple[int, ...]], Cluster]


@pytest.fixture
async def new_cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[NewCluster]:
    clock, made = [0.0], []

    def create(nodes: int, voters: tuple[int, ...]) -> Cluster:
        with monkeypatch.context() as patch:
            patch.setattr(asyncio.get_running_loop(), "time", lambda: clock[0])
            made.append(Cluster(tmp_path, clock, nodes, voters))
        made[0].write(1)
        return made[0]

    yield create
    for node in made[0].nodes.values():
        await node.close()


def details(plan: MembershipPlan) -> list[str]:
    return [each.detail for each in (*plan.history.waiting(), *plan.waiting)]


async def test_leaving_node_stays_until_its_last_rows_are_copied(new_cluster: NewCluster) -> None:
    cluster = new_cluster(2, (1,))
    cluster.meta.make(RemoveNode(1))
    plan = cluster.rounds()
    assert details(plan) == [
        "the history is being copied to node 2 (0 %)",
        "group 0 keeps node 1 until the history is copied",
    ]
    assert cluster.voters == [(1,), (2,)]
    assert why_not_voting(2, cluster.layout, is_meta_group_delayed=cluster.nodes[2].watch.is_meta_group_waiting) == ""
    cluster.copy_rows(1, 2)
    cluster.write(1, 1)
    cluster.rounds()
    assert cluster.voters[0] == (1,)
    with pytest.raises(Refused, match="no replica"):
        cluster.write(1, 1)
    cluster.copy_rows(1, 2)
    assert (details(cluster.rounds()), cluster.layout.is_removed(1)) == ([], True)


async def test_recorder_records_again_when_its_removal_is_cancelled(new_cluster: NewCluster) -> None:
    cluster = new_cluster(2, (1,))
    cluster.meta.make(RemoveNode(1))
    cluster.rounds()
    cluster.copy_rows(1, 2)
    cluster.write(1, 1)
    cluster.rounds()
    cluster.meta.make(RemoveNode(1, cancel=True))
    cluster.rounds()
    cluster.write(1, 1)


async def test_copy_is_awaited_only_while_it_advances(new_cluster: NewCluster) -> None:
    cluster = new_cluster(2, (1,))
    cluster.meta.make(RemoveNode(1))
    cluster.rounds()
    cluster.rounds(HISTORY_STALL_S)
    piece = cluster.nodes[1].store.ask(history.ExportRecords(RecordKind.USAGE), history.ExportedRecords)
    cluster.nodes[2].store.ask(history.ImportRecords(piece.rows))
    cluster.rounds()
    cluster.rounds(HISTORY_STALL_S)
    assert cluster.voters[0] == (1,)
    assert (details(cluster.rounds(1)), cluster.voters[0]) == ([], (2,))


async def test_meta_group_shrinks_only_when_the_remaining_voter_has_the_history(new_cluster: NewCluster) -> None:
    cluster = new_cluster(3, (1, 2, 3))
    cluster.meta.make(SetCluster(replicas=1))
    cluster.meta.make(RemoveNode(1))
    cluster.rounds()
    assert cluster.voters[0] == (1, 2, 3)
    cluster.copy_rows(1, 2)
    cluster.copy_rows(1, 3)
    assert (details(cluster.rounds()), len(cluster.voters[0])) == ([], 1)


async def test_voter_that_is_down_is_replaced_without_waiting_for_the_history(new_cluster: NewCluster) -> None:
    cluster = new_cluster(5, (1, 2, 3))
    cluster.down.add(2)
    cluster.meta.make(RemoveNode(1))
    cluster.meta.make(RemoveNode(2))
    assert "group 0 keeps node 1 until the history is copied" in details(cluster.rounds())
    assert (cluster.layout.is_removed(2), len(cluster.voters[0])) == (True, 3)


async def test_recorder_is_not_complete_once_another_returns_with_most_of_the_history(new_cluster: NewCluster) -> None:
    cluster = new_cluster(3, (1, 2, 3))
    cluster.down.add(1)
    cluster.rounds()
    cluster.write(2, 1)
    cluster.rounds()
    assert cluster.status(3) == RecorderStatus("complete", 100)
    cluster.down.clear()
    assert "node 3 (0 %)" in details(cluster.rounds(HISTORY_STALL_S + 1))[0]


async def test_copy_is_awaited_after_a_long_time_without_a_controller(new_cluster: NewCluster) -> None:
    cluster = new_cluster(3, (1, 2, 3))
    for node in cluster.nodes.values():
        node.watch.start()
        node.watch.close()
    assert details(cluster.rounds(HISTORY_STALL_S + 1)) == ["the history is being copied to node 2 (0 %), node 3 (0 %)"]


async def test_only_recorder_is_not_awaited_while_it_starts(new_cluster: NewCluster) -> None:
    cluster = new_cluster(1, (1,))
    cluster.nodes[1].is_hung = True
    assert details(cluster.rounds()) == []
    assert cluster.status(1) == RecorderStatus("starting")


async def test_stalled_and_hung_recorders_are_reported_and_not_awaited(new_cluster: NewCluster) -> None:
    cluster = new_cluster(3, (1, 2, 3))
    assert details(cluster.rounds()) == ["the history is being copied to node 2 (0 %), node 3 (0 %)"]
    assert cluster.status(2) == RecorderStatus("copying", 0)
    cluster.nodes[3].is_hung = True
    cluster.rounds()
    plan = cluster.rounds(HISTORY_STALL_S + 1)
    assert (details(plan), plan.history.warnings()) == (
        [],
        [
            "node 2 has only 0 % of the history: the rest is not being copied, which needs a router",
            "the history recorder of node 3 has stopped: it does not respond",
        ],
    )
    cluster.copy_rows(1, 2)
    cluster.write(1, 10)
    cluster.rounds()
    assert cluster.status(2) == RecorderStatus("complete", 100)


async def test_history_that_was_deleted_for_disk_space_stays_reported(new_cluster: NewCluster, monkeypatch) -> None:
    cluster = new_cluster(1, (1,))
    cluster.rounds()
    with monkeypatch.context() as patch:
        patch.setattr(file, "HISTORY_FREE_BYTES", 1 << 60)
        with pytest.raises(Refused):
            cluster.nodes[1].store.ask(None)
        cluster.rounds()
        assert cluster.status(1) == RecorderStatus("stopped", why=history.LOW_DISK)
    cluster.write(1)
    cluster.rounds(60)
    assert cluster.status(1) == RecorderStatus(
        "incomplete", 0, "its file was deleted, and no other recorder has the rest"
    )
    cluster.rounds(LOSS_SHOWN_S)
    assert cluster.status(1) == RecorderStatus("complete", 100)


def test_early_records_are_served_at_once_and_stored_once(new_store) -> None:
    source, target, third = new_store(), new_store(), new_store()
    source.add(Record(kind, 1, START_MS, bytes(2000), "a") for _ in range(300) for kind in (1, RecordKind.USAGE))
    after = (0, 0, 0)
    while after is not None:
        piece = source.ask(history.ExportRecords(RecordKind.USAGE, after), history.ExportedRecords)
        target.ask(history.ImportRecords(piece.rows))
        after = piece.last
    assert (target.ask(history.FindOwners(0, [RecordKind.USAGE], (0, 0), 9), list), target.marks) == ([[1, 5]], {})
    ((writer, _),) = source.marks.items()
    target.ask(history.Import(source.ask(history.Export(writer, 0), history.Exported).rows))
    third.copy_from(target)
    assert third.marks == target.marks != source.marks, "early records must not make a recorder seem complete"
    target.copy_from(source)
    assert stored(target) == stored(source)


def stored(store: Store) -> list[Any]:
    store.restart()
    with closing(sqlite3.connect(store.directory / FILE)) as db:
        return [db.execute(f"SELECT * FROM {table} ORDER BY 1, 2").fetchall() for table in ("records", "kind_sizes")]


def test_old_sqlite_is_named(store: Store, monkeypatch) -> None:
    monkeypatch.setattr(sqlite3, "sqlite_version_info", (3, 23, 1))
    with pytest.raises(Refused, match=r"SQLite must be 3\.24 or later"):
        store.ask(None)
