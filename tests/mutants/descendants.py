"""Bugs with which ``holdfast lock`` passes its lock on while a process of its command still runs."""

from __future__ import annotations

from holdfast.cli.job import _orphans
from holdfast.cli.job.foreground import Foreground

from .mutant import Mutant, Promise, Selection, patch

_PR_GET_DUMPABLE = 3


def _caught_by(test: str) -> tuple[Selection, ...]:
    return (Selection((f"tests/system/integration/test_descendants.py::{test}",), children=True),)


MUTANTS = (
    Mutant(
        "a command's lock that is released after TERM before its descendants have ended",
        Promise.ONE_HOLDER,
        patch(Foreground, "_was_stopped", lambda self, status: False),
        _caught_by("test_sigterm_reaches_every_descendant_and_the_lock_is_held_until_they_exit[foreground_child]"),
    ),
    Mutant(
        "a command whose orphans are not adopted",
        Promise.ONE_HOLDER,
        patch(_orphans, "_PR_SET_CHILD_SUBREAPER", _PR_GET_DUMPABLE),
        _caught_by("test_losing_the_lock_kills_a_descendant_that_ignores_sigterm"),
    ),
    Mutant(
        "a command whose orphans escape when its parent is killed",
        Promise.ONE_HOLDER,
        patch(_orphans.Orphans, "start", lambda self: None),
        _caught_by("test_job_is_killed_when_the_commands_parent_is_killed[double_fork]"),
    ),
)
