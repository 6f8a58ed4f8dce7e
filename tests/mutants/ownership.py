"""Bugs that let a caller end another caller's grant, or use its token."""

from holdfast._client.ownership import Ownership

from .mutant import Mutant, Promise, Selection, patch

_PROGRAMS = Selection(("tests/sdk/schedules/test_simulated.py",))

MUTANTS = (
    Mutant(
        "a caller whose acquire has failed releases the holder's grant", Promise.ONE_HOLDER,
        patch(Ownership, "failed_caller", lambda self: None),
        (_PROGRAMS, Selection(("tests/sdk/ownership/test_failed_callers.py",))), undoes_default=True,
    ),
    Mutant(
        "a late pool job gets the next holder's token", Promise.GATE,
        patch(Ownership, "has_had_other_grant", lambda self, grant: False),
        (_PROGRAMS, Selection(("tests/sdk/ownership/test_helpers.py",))), undoes_default=True,
    ),
)  # fmt: skip
