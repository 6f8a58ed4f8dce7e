"""Bugs of fenced files and of the web middleware."""

from __future__ import annotations

from typing import Any

from holdfast.fencing._guard_file import Admission
from holdfast.fencing._wsgi import WSGIExchange

from .mutant import Mutant, Promise, Selection, patch

_FILES = (Selection(("tests/sdk/fencing/test_file_faults.py",)),)
_WEB = (Selection(("tests/sdk/fencing/test_web_behaviour.py",)),)


def _nothing(self: Any, *arguments: Any, **options: Any) -> None:
    pass


MUTANTS = (
    Mutant(
        "a stopped file write is not revoked by a newer token", Promise.KEPT,
        patch(Admission, "_delete_temp_files", _nothing), _FILES,
    ),
    Mutant(
        "a forked child joins its parent's file guard", Promise.ONE_HOLDER,
        patch(Admission, "is_inherited", False), _FILES,
    ),
    Mutant(
        "a newer token does not wait for an older request's background task", Promise.ONE_HOLDER,
        patch(Admission, "_check_sharers", _nothing), _WEB,
    ),
    Mutant(
        "a WSGI stream continues outside its guard", Promise.ONE_HOLDER,
        patch(WSGIExchange, "_resume_app", _nothing), _WEB,
    ),
)  # fmt: skip
