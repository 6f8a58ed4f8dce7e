"""Bugs that make watches miss changes, especially during a leader change, or report changes to the wrong watcher."""

from __future__ import annotations

from collections.abc import Iterator

from holdfast_shard.node.serving import watches as node

from .mutant import Mutant, Promise, Selection, patch

_NODE = Selection(("tests/shard/node/serving/test_watches.py",))


# A router.


# A leader.


def _tells_all_tenants(self: node.Watches, tenant: int, name: str) -> Iterator[node._Watch]:
    for number in {key[0] for key in self._names} | set(self._prefixes):
        yield from _WATCHING(self, number, name)


_WATCHING = node.Watches._matching_watches


# The SDK.


MUTANTS = (
    Mutant(
        "a watcher hears of other tenants' locks", Promise.APART,
        patch(node.Watches, "_matching_watches", _tells_all_tenants),
        (_NODE,),
    ),
)  # fmt: skip
