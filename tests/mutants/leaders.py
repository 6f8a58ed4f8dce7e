"""Bugs of a leader that is stopped by a signal, and of windows with a time zone."""

from __future__ import annotations

import time
from math import inf

from holdfast._client.recipes import election, sigterm
from holdfast._steps import windows
from holdfast._steps.windows import Windows
from holdfast._transport import after_exit, exit_handlers

from .mutant import Mutant, Promise, Selection, patch


def _signalled(test: str) -> tuple[Selection]:
    return (Selection((f"tests/sdk/recipes/test_sigterm.py::{test}",), children=True),)


async def _does_not_wait(*_: object) -> None:
    """Let the client close at once."""


def _never_skips() -> bool:
    """Pause as the test's slow exit handler would. That one runs too early, because a mutant imports the SDK first."""
    time.sleep(0.3)
    return False


_FINISHED = _signalled("test_interrupted_leader_resigns_after_its_threads_have_finished")
_WINDOWS = (Selection(("tests/sdk/recipes/test_windows.py",)),)

MUTANTS = (
    Mutant(
        "leader: resigns while its threads work",
        Promise.LEADER,
        patch(election, "must_delay_resignation", lambda *_: False),
        _FINISHED,
    ),
    Mutant(
        "leader: closing ignores its threads",
        Promise.LEADER,
        patch(election, "wait_for_threads", _does_not_wait),
        _FINISHED,
    ),
    Mutant(
        "leader: exit handlers ignore its threads",
        Promise.LEADER,
        patch(exit_handlers, "_reasons_to_skip", [_never_skips]),
        _signalled("test_exit_handlers_release_nothing_while_a_daemon_thread_works"),
    ),
    Mutant(
        "leader: the last release precedes the end of the process",
        Promise.LEADER,
        patch(after_exit, "_SENDER", after_exit._SENDER.replace("read -r _;", "")),
        _signalled("test_leader_with_a_daemon_thread_releases_once_its_process_has_ended"),
    ),
    Mutant(
        "leader: outlives its lease after SIGTERM",
        Promise.LEADER,
        patch(sigterm, "ms_until_succession", lambda: inf),
        _signalled("test_leader_whose_work_never_ends_dies_before_its_lease_ends[a blocked event loop]"),
    ),
    Mutant(
        "window: the mark ends within a long day", Promise.WINDOW, patch(windows, "CLOCK_CHANGE_MS_MAX", 0), _WINDOWS
    ),
    Mutant(
        "window: the mark hides a run from hosts in UTC",
        Promise.WINDOW,
        patch(Windows, "mark_for_call", Windows.start_for_call),
        _WINDOWS,
    ),
)
