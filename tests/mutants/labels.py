"""Bugs that make the meaning of the log depend on the version of Python."""

from __future__ import annotations

from holdfast.protocol import _tenant_rules
from holdfast_router.meta.client import MetadataClient
from holdfast_shard.machine.meta_state import tenancy
from holdfast_shard.machine.meta_state.text_rules import TextRules
from holdfast_shard.node.serving import service

from .mutant import Mutant, Promise, Selection, patch, patches

_VERSIONS = "tests/system/released/test_python_versions.py"
_MACHINE = Selection((_VERSIONS,))
_NODE = Selection((f"{_VERSIONS}::test_leader_below_level_5_does_not_propose_an_ambiguous_label",), children=True)
_ROUTER = Selection(("tests/router/meta/test_metadata_client.py",))


def _asks_the_interpreter(self: TextRules, text: str, *, stored: bool = False) -> bool:
    return text.isprintable()


def _guesses_the_oldest(self: TextRules, text: str, versions: tuple[str, ...]) -> bool:
    return (self.python or "3.11") in versions


MUTANTS = (
    Mutant(
        "labels: the interpreter decides", Promise.ALIKE,
        patches(
            patch(TextRules, "is_label", _asks_the_interpreter),
            patch(_tenant_rules, "has_control_character", lambda text: not text.isprintable()),
        ),
        (_MACHINE,),
    ),
    Mutant(
        "labels: a node guesses the earlier Python", Promise.ALIKE,
        patch(TextRules, "_is_accepted", _guesses_the_oldest),
        (_MACHINE,),
    ),
    Mutant("labels: an answer has a repr", Promise.ALIKE, patch(tenancy, "quoted", repr), (_MACHINE,)),
    Mutant(
        "labels: a router sends a disputed one", Promise.ALIKE, patch(MetadataClient, "_check_level", lambda *_: None),
        (_ROUTER,),
    ),
    Mutant(
        "labels: a leader proposes a disputed one", Promise.ALIKE, patch(service, "refusal_of_labels", lambda *_: None),
        (_NODE,),
    ),
)  # fmt: skip
