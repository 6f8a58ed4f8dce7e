"""Bugs in how nodes notice an older copy of a data directory."""

from __future__ import annotations

from holdfast_shard.node.cluster.old_copies import WriteNumbers

from .mutant import Mutant, Promise, Selection, patch

_TESTS = Selection(("tests/shard/node/cluster/test_old_copies.py",))


def _mutant(name: str, method: str, replacement: object) -> Mutant:
    return Mutant(f"old copies: {name}", Promise.KEPT, patch(WriteNumbers, method, replacement), (_TESTS,))


MUTANTS = (
    _mutant(
        "a peer with a lower write number is accepted", "admit", lambda self, peer, identity, body: self.merge(body)
    ),
    _mutant("a restart forgets the write numbers", "_load", lambda self: {}),
)
