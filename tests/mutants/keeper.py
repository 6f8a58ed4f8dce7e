"""Bugs in the keeper, the thread that serves a blocking client between calls."""

from __future__ import annotations

from holdfast._transport.blocking import BlockingLink

from .mutant import Mutant, Promise, Selection, patch

_KEEPER = Selection(("tests/sdk/test_keeper.py",), children=True)


def _nothing(*_: object) -> None:
    return None


MUTANTS = (
    Mutant(
        "the keeper does not take the connection back after a call", Promise.ANSWERED,
        patch(BlockingLink, "_instruct_keeper", _nothing), (_KEEPER,),
    ),
)  # fmt: skip
