"""Bugs in how nodes and routers find a node that has changed its address."""

from __future__ import annotations

from holdfast.servers.address_book import AddressBook
from holdfast_shard.node import peers
from holdfast_shard.node.members import Members

from .mutant import Mutant, Promise, Selection, patch

_MOVES = Selection(("tests/simulation/test_moves.py",))
_MEMBERS = Selection(("tests/shard/node/test_members.py",))

MUTANTS = (
    Mutant("addresses: they are not stored", Promise.ANSWERED, patch(Members, "_store", lambda self: None), (_MOVES,)),
    Mutant("addresses: only the higher node dials", Promise.ANSWERED, patch(peers, "YIELD_S", 1e6), (_MOVES,)),
    Mutant(
        "addresses: an older report replaces a newer one", Promise.ANSWERED,
        patch(AddressBook, "_is_newer", lambda self, node, report: report != self._reported.get(node)), (_MEMBERS,),
    ),
    Mutant(
        "addresses: a replaced disk attracts routers", Promise.ANSWERED,
        patch(AddressBook, "merge_from", lambda self, sender, news: self.merge(news)), (_MEMBERS,),
    ),
)  # fmt: skip
