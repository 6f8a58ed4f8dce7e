"""Levels, which determine how a group applies its log entries and in which format it writes its state.

Only an entry in a group's own log raises its level, so replicas that run different releases agree on the effect of
every entry. This release supports all levels from ``OLDEST`` to ``NEWEST`` (``docs/operations/upgrading.md``).
"""

from __future__ import annotations

from typing import Final

OLDEST: Final = 1
"""The level of the first release, whose entries and snapshots do not mention levels."""
REVOKING: Final = 2
"""The level that adds token floors and the revocation of ``SDK_HELD`` holds, and that keeps lost holds, cleanup
work and audit records separately for each tenant."""
DELEGATING: Final = 3
"""The level that adds delegated holds."""
COORDINATING: Final = 4
"""The level that adds marks, claims, tree locks, mutable metadata, caller identities, history and usage."""
HARDENED: Final = 5
"""The level that adds FINISH, sealed sessions, releases that state on whose behalf they are made, remembered request
ids, a work budget per entry, and label checks that do not depend on the interpreter."""
NEWEST: Final = HARDENED

KNOWN: Final = (OLDEST, NEWEST)

EPOCH_S: Final = 1_577_836_800
"""The Unix time from which stamps count seconds: the start of 2020."""
STAMP_MIN: Final = 219_715_200
"""The earliest valid stamp. Level 2 did not exist before 18 December 2026, so an earlier one means a wrong clock."""
STAMP_MAX: Final = (1 << 32) - 1
"""The latest valid stamp. Tokens based on a later one would not fit below 2^53."""
TOKENS_PER_SECOND_BITS: Final = 20
CLIENTS_PER_SECOND_BITS: Final = 14
"""The bits by which a stamp is shifted to get the floor for client numbers (``TOKENS_PER_SECOND_BITS``: for tokens).

A group never issues that many per second to one tenant, so everything issued before a stamp is below its floor. Client
numbers grow more slowly, because SDKs of the first release multiply them as floats.
"""


def stamp_of(unix_s: float) -> int:
    """Return the seconds since ``EPOCH_S``, or 0 if the time is implausible."""
    stamp = int(unix_s) - EPOCH_S
    return stamp if STAMP_MIN <= stamp <= STAMP_MAX else 0


def is_lifted(token: int) -> bool:
    """Return whether a token was issued at level 2 or later. A counter that started at 1 never gets this high."""
    return token >= STAMP_MIN << TOKENS_PER_SECOND_BITS
