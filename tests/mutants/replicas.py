"""Bugs in how a node creates and deletes its replicas."""

from __future__ import annotations

from holdfast_shard.node import keeper
from holdfast_shard.node.engine_loop import EngineLoop

from .mutant import Apply, Mutant, Promise, Selection, patch


def _mutant(name: str, apply: Apply) -> Mutant:
    return Mutant(f"replicas: {name}", Promise.ANSWERED, apply, (Selection(("tests/shard/node/test_keeper.py",)),))


MUTANTS = (
    _mutant("an old layout deletes a replica", patch(keeper.ReplicaKeeper, "is_outdated", lambda *_: False)),
    _mutant("the version of the layout is not stored", patch(keeper, "note_layout_version", lambda *_: None)),
    _mutant("an unwanted replica accepts a snapshot", patch(EngineLoop, "_remove_empty", lambda _: None)),
)
