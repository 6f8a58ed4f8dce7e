"""Reads tables that other threads may be changing, without a mutex.

A table that a signal handler, a finalizer or a fork hook uses is *lock-free*, because a mutex could deadlock there.
Each access is one operation of a built-in container, which is atomic with or without the GIL. A loop runs over a copy:
``table.copy()``, ``list(table)``, ``list(table.values())``, ``valuerefs()`` or :func:`members_of`, but not ``tuple``.
"""

from __future__ import annotations

import sys
from contextlib import suppress
from itertools import chain, islice
from typing import Any, TypeVar
from weakref import WeakSet

T = TypeVar("T")


def newest_keys(table: dict[T, Any], count: int) -> list[T]:
    """Return up to ``count`` keys, newest first."""
    if "free-threading" in sys.version:
        return list(table)[::-1][:count]
    # Threads can switch between two calls. With the lazy ``map``, ``list`` both creates and consumes the iterator.
    return list(islice(chain.from_iterable(map(reversed, (table,))), count))


def members_of(table: WeakSet[T]) -> list[T]:
    """Return the members of a weak set. It iterates in Python code, so even its ``copy`` can fail."""
    while True:
        with suppress(RuntimeError):  # Another thread has added a member.
            return list(table)
