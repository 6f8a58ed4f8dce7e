"""The arguments and responses of CREATE and UPDATE, which store the keys of Redis clients as holds (level 5 and up).

``docs/internals/server-protocol.md`` (Redis keys) describes the columns.
"""

from __future__ import annotations

import enum
from hashlib import blake2b
from typing import Final

from msgspec import Struct

from .frames import LockView

FOREVER: Final = 2**53 - 1
"""The TTL and the deadline of a key that never expires."""
DIGEST_BYTES: Final = 16


# The numbers are stored. Never change or reuse one. A new member needs a new level.
class KeyType(enum.IntEnum):
    """The state of a lock name as a Redis client sees it."""

    FOREIGN = 0
    """The name is held through another interface or by a revoked key, or is closed by a lock delay or a queue."""
    STRING = 1
    SORTED_SET = 2
    FREE = 3


TYPE_NAMES: Final[dict[int, str]] = {KeyType.STRING: "string", KeyType.SORTED_SET: "zset"}
"""The names that Redis has for the types of keys."""
HASH_PREFIX: Final = b"hash"
"""The start of the value of a ``SORTED_SET`` key that holds a hash."""


def redis_type_name(key_type: int, value: bytes) -> str:
    """Return the name that Redis has for the type of a key, or an empty string if the hold is not a key."""
    return "hash" if key_type == KeyType.SORTED_SET and value.startswith(HASH_PREFIX) else TYPE_NAMES.get(key_type, "")


# Part of the responses to writes, by position. Any change to the fields needs a new level.
class KeyView(Struct, array_like=True, frozen=True, gc=False):
    """The detail of a BUSY response to CREATE or UPDATE. A foreign name has only a remaining time."""

    type: int
    value: bytes | None = b""
    """The value, or None if it has more than ``KEY_VALUE_SHOWN_MAX`` bytes and must be read with GET."""
    remaining_ms: int = 0
    """The remaining TTL, or ``FOREVER``. It is 0 only for a free name."""
    deadline: int = 0
    """The end of the key on its group's clock, or ``FOREVER``. Callers use it only as the condition of an UPDATE."""
    token: int = 0


def key_digest(key_type: int, value: bytes) -> bytes:
    """Return the ``Options.request`` of an UPDATE that expects a key with this type and value."""
    return blake2b(bytes([key_type]) + value, digest_size=DIGEST_BYTES).digest()


def key_view(lock: LockView, *, show_revoked: bool = False) -> KeyView:
    """Convert the result of GET, or a row of LIST, to the state that a Redis client sees.

    ``closed_ms`` is the remaining lock delay, and ``leaving`` is set for a revoked hold.

    A revoked key is foreign, unless ``show_revoked`` is set.
    """
    if not lock.holders:
        is_closed = lock.closed_ms or lock.waiters
        return KeyView(KeyType.FOREIGN, b"", max(lock.closed_ms, 1)) if is_closed else KeyView(KeyType.FREE)
    holder = lock.holders[0]
    remaining_ms = FOREVER if holder.deadline == FOREVER else holder.remaining_ms
    if not holder.key_type or (holder.leaving and not show_revoked):
        return KeyView(KeyType.FOREIGN, b"", remaining_ms)
    return KeyView(holder.key_type, holder.metadata, remaining_ms, holder.deadline, holder.token)
