"""Bugs with a loss of which the holder can learn only from the response to its release."""

from holdfast.core.lock import Hold

from .mutant import Mutant, Promise, Selection, patch

MUTANTS = (
    Mutant(
        "a release of a stolen lock reports success", Promise.TOLD,
        patch(Hold, "_released_too_late", lambda self, reason, text: self._released()),
        (Selection(("tests/sdk/test_late_loss.py",)),),
    ),
)  # fmt: skip
