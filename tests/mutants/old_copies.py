"""Bugs in how nodes notice an older copy of a data directory."""

from __future__ import annotations

from holdfast_shard.node.cluster.known_tokens import KnownTokens, _TokensFile
from holdfast_shard.node.cluster.late_start import LateStart
from holdfast_shard.node.cluster.old_copies import WriteNumbers

from .mutant import Mutant, Promise, Selection, patch

_TESTS = Selection(("tests/shard/node/cluster/test_old_copies.py",))
_LATE_TESTS = Selection(("tests/shard/node/cluster/test_late_start.py",))


def _mutant(name: str, method: str, replacement: object) -> Mutant:
    return Mutant(f"old copies: {name}", Promise.KEPT, patch(WriteNumbers, method, replacement), (_TESTS,))


MUTANTS = (
    _mutant(
        "a peer with a lower write number is accepted", "admit", lambda self, peer, identity, body: self.merge(body)
    ),
    _mutant("a restart forgets the write numbers", "_load", lambda self: {}),
    Mutant(
        "old copies: a late directory votes before it has heard every founder",
        Promise.KEPT,
        patch(LateStart, "why_waiting", lambda self: ""),
        (_LATE_TESTS,),
    ),
    Mutant(
        "old copies: peers learn of the first writes only after a minute",
        Promise.KEPT,
        patch(WriteNumbers, "after_turn", lambda self: None),
        (_LATE_TESTS,),
    ),
    Mutant(
        "old copies: a restart forgets which join tokens were revoked",
        Promise.KEPT,
        patch(KnownTokens, "_load", lambda self: _TokensFile()),
        (Selection(("tests/shard/node/cluster/test_credentials.py",)),),
    ),
)
