"""Bugs in what a lock object does with its grant: guessing it, finishing it, cancelling it and handing it over."""

from __future__ import annotations

from typing import Any

from holdfast._client.recipes.base import BaseRecipe
from holdfast._client.sharing import SharedLockObject
from holdfast.core import finish
from holdfast.core.finish import Finish

from .mutant import Mutant, Promise, Selection, patch

_GRANTS = Selection(("tests/sdk/recipes/test_grants.py",))
_DONE = Selection(("tests/sdk/recipes/test_done.py",))
_MARKS = Selection(("tests/sdk/recipes/test_trees_and_gates.py", "tests/sdk/recipes/test_once.py"))

_SEND = Finish._send


def _releases_first(self: Finish) -> None:
    self._core.group_of(self._name).release_grant(self._name, self._token)
    _SEND(self)


def _nothing(*_: Any) -> None:
    pass


MUTANTS = (
    Mutant(
        "grant: a helper task gets any grant", Promise.WORK,
        patch(BaseRecipe, "_find_handle", SharedLockObject._find_handle), (_GRANTS,),
    ),
    Mutant(
        "grant: its object is used again", Promise.WORK,
        patch(BaseRecipe, "_handle_for", SharedLockObject._handle_for), (_GRANTS,),
    ),
    Mutant("grant: any response to done is success", Promise.WORK, patch(Finish, "_error_of", _nothing), (_DONE,)),
    Mutant("grant: the release overtakes the record", Promise.WORK, patch(Finish, "_send", _releases_first), (_DONE,)),
    Mutant("grant: marks have no allowance for drift", Promise.WINDOW, patch(finish, "DRIFT", 0.0), (_MARKS,)),
)  # fmt: skip
