"""Bugs in what a client releases when it is closed, and a session when its block ends."""

from holdfast.core import base_hold
from holdfast.core.agent import hold as agent_hold
from holdfast.core.session import SessionPart

from .mutant import Mutant, Promise, Selection, patch

_KIT = Selection(("tests/sdk/kit/test_orderly_ends.py",))
_SESSIONS = Selection(("tests/sdk/core/test_ended_sessions.py",))

MUTANTS = (
    Mutant(
        "close() frees a lock that was passed on", Promise.ONE_HOLDER,
        patch(base_hold, "is_passed_on", lambda **grant: False), (_KIT,), undoes_default=True,
    ),
    Mutant(
        "close() frees a lock that was passed on through an agent", Promise.ONE_HOLDER,
        patch(agent_hold, "is_passed_on", lambda **grant: False),
        (Selection(("tests/agent/test_close.py",)),), undoes_default=True,
    ),
    Mutant(
        "an ended session keeps its locks after its block", Promise.NOTHING_LEFT,
        patch(SessionPart, "has_valid_number", False), (_SESSIONS,), undoes_default=True,
    ),
    Mutant(
        "a session's loss names the locks of one group", Promise.TOLD,
        patch(SessionPart, "share_loss", lambda self, reason, text: None), (_SESSIONS,), undoes_default=True,
    ),
)  # fmt: skip
