"""Bugs in how nodes and routers find a node that has changed its address."""

from __future__ import annotations

from holdfast_shard.node.cluster import peers
from holdfast_shard.node.cluster.members import Members

from .mutant import Mutant, Promise, Selection, patch

_MOVES = Selection(("tests/simulation/test_moves.py",))

MUTANTS = (
    Mutant("addresses: they are not stored", Promise.ANSWERED, patch(Members, "_store", lambda self: None), (_MOVES,)),
    Mutant("addresses: only the higher node dials", Promise.ANSWERED, patch(peers, "DIAL_DELAY_S", 1e6), (_MOVES,)),
)  # fmt: skip
