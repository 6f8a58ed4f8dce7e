"""Bugs in the replacement of lost disks while the cluster is stopped."""

from __future__ import annotations

from holdfast_shard.node.process import Node
from holdfast_shard.replacement import Replacement

from .mutant import Mutant, Promise, Selection, patch

_TESTS = (Selection(("tests/shard/node/test_replacing.py",)),)

MUTANTS = (
    Mutant(
        "replacing: a node of a changed cluster starts from the genesis", Promise.ELECTED,
        patch(Replacement, "write_tombstones", lambda self, disk: None), _TESTS,
    ),
    Mutant(
        "replacing: a disk that was replaced counts as a survivor", Promise.KEPT,
        patch(Replacement, "_check_survivor", lambda self, disk, record, formations: None), _TESTS,
    ),
    Mutant(
        "replacing: an outdated layout is used", Promise.KEPT,
        patch(Replacement, "_check_layout", lambda self: None), _TESTS,
    ),
    Mutant(
        "replacing: a node counts as caught up under an outdated layout", Promise.KEPT,
        patch(Node, "_has_caught_up", lambda self: all(each.may_vote for each in self.engine.host.replicas.values())),
        (Selection(("tests/shard/node/cluster/test_joining.py",)),),
    ),
)  # fmt: skip
