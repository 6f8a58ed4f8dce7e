"""Bugs in how a node creates and deletes its replicas."""

from __future__ import annotations

from holdfast_shard.node import keeper
from holdfast_shard.node.engine_loop import EngineLoop

from .mutant import Apply, Mutant, Promise, Selection, patch

_KEEPER = Selection(("tests/shard/node/test_keeper.py",))
_SIMULATED = Selection(("tests/simulation/test_changes.py",))


def _mutant(name: str, apply: Apply, *first: Selection) -> Mutant:
    return Mutant(f"replicas: {name}", Promise.ANSWERED, apply, (*first, _KEEPER))


MUTANTS = (
    _mutant(
        "an old layout deletes a replica", patch(keeper.ReplicaKeeper, "is_outdated", lambda *_: False), _SIMULATED
    ),
    _mutant("the version of the layout is not stored", patch(keeper, "note_layout_version", lambda *_: None)),
    _mutant("an unwanted replica accepts a snapshot", patch(EngineLoop, "_remove_empty", lambda _: None)),
)
