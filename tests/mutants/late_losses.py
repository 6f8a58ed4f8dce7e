"""Bugs between the loss of a lock and its release."""

from holdfast.core.lock import Hold
from holdfast.core.session import SessionPart

from .mutant import Mutant, Promise, Selection, patch

MUTANTS = (
    Mutant(
        "a release of a stolen lock reports success", Promise.TOLD,
        patch(Hold, "_on_late_release", lambda self, reason, text: self._finish_release()),
        (Selection(("tests/sdk/test_late_loss.py",)),),
    ),
    Mutant(
        "a session ends its lease while the holder of a stolen lock cleans up", Promise.ONE_HOLDER,
        patch(SessionPart, "needs_renewal", property(lambda self: bool(self._active_holds) and not self._ending)),
        (Selection(("tests/sdk/core/test_races.py",)),),
    ),
)  # fmt: skip
