"""Finds the grants of the ``holdfast lock`` commands that this process runs under."""

from __future__ import annotations

import contextlib
import os
from typing import Final

from holdfast._util.ancestry import ancestry
from holdfast.errors import InvalidLockID
from holdfast_common.protocol.security.lockid import LockID, parse_lock_id

VARIABLE: Final = "HOLDFAST_TEST_ANCESTRY"
"""The variable with an entry ``LOCK_ID:PID,`` for each enclosing command, outermost first.

:mod:`holdfast.cli._reaper` adds ``PID,``, the process id of the command that it runs, also without a lock. The name
starts with ``HOLDFAST_TEST_``, because the SDK warns of any other variable that is not a setting.
"""


def is_enclosed() -> bool:
    """Return whether this process was started under a ``holdfast`` command, which may have ended since."""
    return VARIABLE in os.environ


def variable_for_command(lock_id: str) -> dict[str, str]:
    """Return the environment variable for a command that runs under the grant ``lock_id``."""
    return {VARIABLE: f"{os.environ.get(VARIABLE, '')}{lock_id}:"}


def enclosing_grants(tenant: int, signing_key: bytes) -> list[LockID]:
    """Return the tenant's grants that are released only when an ancestor of this process, or the process itself, exits.

    A process that has outlived its parent does not descend from the innermost command any more. That command does not
    wait for it, and so neither do the commands further out.
    """
    if not is_enclosed():
        return []
    grants, ancestors = [], set(map(str, ancestry()))
    for entry in reversed(os.environ.get(VARIABLE, "").removesuffix(",").split(",")):
        lock_id, _, command_pid = entry.rpartition(":")
        if command_pid not in ancestors:
            break
        with contextlib.suppress(InvalidLockID):  # The command has no lock, or one of another tenant or cluster.
            grants.append(parse_lock_id(lock_id, tenant, signing_key))
    return grants
