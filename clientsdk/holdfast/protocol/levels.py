"""Levels: how the entries of a group's log are applied, and in which formats its state is written.

A group's state has a level, which only an entry of its own log raises, so that replicas of two releases agree on what
every entry does. Releases know all levels from ``OLDEST`` to ``NEWEST`` (``docs/operations/upgrading.md``).
"""

from __future__ import annotations

from typing import Final

OLDEST: Final = 1
"""Entries, snapshots and structures of the first release, which said nothing of levels."""
REVOKING: Final = 2
"""The level that adds token floors and the revocation of ``SDK_HELD`` holds, and that keeps lost holds, cleanup
work and audit records separately for each tenant."""
DELEGATING: Final = 3
"""The level that adds delegated holds."""
COORDINATING: Final = 4
"""Marks, claims, tree locks, metadata that changes; who holds, history, and the usage of tenants and keys."""
HARDENED: Final = 5
"""FINISH, sealed sessions, releases that say on whose behalf they come, remembered request ids, a budget for all work
of an entry, and labels whose validity does not depend on the interpreter."""
NEWEST: Final = HARDENED

KNOWN: Final = (OLDEST, NEWEST)

EPOCH_S: Final = 1_577_836_800
"""Unix time from which stamps count seconds: the beginning of 2020."""
STAMP_MIN: Final = 219_715_200
"""No group of level 2 existed before 18 December 2026: an earlier stamp is of a clock that is wrong."""
STAMP_MAX: Final = (1 << 32) - 1
"""Tokens of a later stamp would leave no room below 2^53."""
TOKENS_PER_SECOND_BITS: Final = 20
CLIENTS_PER_SECOND_BITS: Final = 14
"""No tenant gets so many tokens, or numbers of clients, from a group in one second: what was given before a stamp was
taken is below the stamp. Client numbers rise more slowly, for SDKs of the first release multiply them as floats."""


def stamp_of(unix_s: float) -> int:
    """Seconds since ``EPOCH_S``; 0 for a time that no working clock shows."""
    stamp = int(unix_s) - EPOCH_S
    return stamp if STAMP_MIN <= stamp <= STAMP_MAX else 0


def is_lifted(token: int) -> bool:
    """Whether a group gave this token at level 2 or later: no tenant counts so far from 1 on."""
    return token >= STAMP_MIN << TOKENS_PER_SECOND_BITS
