"""Bugs in how a node joins and leaves, and creates and deletes its replicas."""

from __future__ import annotations

from holdfast_shard.node import replica_manager
from holdfast_shard.node.cluster.joins import JoinServer
from holdfast_shard.node.process import Node
from holdfast_shard.raft.compaction import SnapshotTransfer

from .mutant import Apply, Mutant, Promise, Selection, patch

_COMPLETE = SnapshotTransfer._finish_receiving

_KEEPER = Selection(("tests/shard/node/test_replica_manager.py",))
_SIMULATED = Selection(("tests/simulation/test_changes.py",))


def _forgets_that_it_loads(self: SnapshotTransfer, *arguments: object) -> None:
    _COMPLETE(self, *arguments)
    self._replica.is_loading = False


def _mutant(name: str, apply: Apply, *first: Selection) -> Mutant:
    return Mutant(f"replicas: {name}", Promise.ANSWERED, apply, (*first, _KEEPER))


def _of_joining(name: str, apply: Apply, test: str) -> Mutant:
    return Mutant(
        f"joining: {name}", Promise.APART, apply, (Selection((f"tests/shard/node/cluster/test_joining.py::{test}",)),)
    )


MUTANTS = (
    Mutant(
        "replicas: the log changes while a snapshot is loaded",
        Promise.ALIKE,
        patch(SnapshotTransfer, "_finish_receiving", _forgets_that_it_loads),
        (Selection(("tests/shard/raft/test_loading.py",)),),
    ),
    _of_joining(
        "a node returns without its votes",
        patch(JoinServer, "_check_never_started", lambda *_: None),
        "test_node_that_has_lost_files_cannot_return_under_its_number",
    ),
    _of_joining(
        "a running node is replaced",
        patch(Node, "_down_nodes", lambda self: list(self.members.book.current)),
        "test_newcomer_replaces_the_node_at_its_address_only_if_that_is_down",
    ),
    _mutant(
        "an old layout deletes a replica",
        patch(replica_manager.ReplicaManager, "is_outdated", lambda *_: False),
        _SIMULATED,
    ),
)
