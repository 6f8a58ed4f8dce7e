"""The detail of a ``MOVED`` that tells a client where to ask for some names (level 11 and later).

Groups store it with their responses. Any change to the format needs a new level.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable
from itertools import starmap
from typing import Final

SLOT_OWNER: Final = 0
"""In place of a group: the one that the slot table names."""

Redirect = tuple[int, int]
"""The hash of a name (``names.hash_of``), and the group that serves it."""

_REDIRECT: Final = struct.Struct("<IH")
REDIRECT_BYTES: Final = _REDIRECT.size


def pack_redirects(redirects: Iterable[Redirect]) -> bytes:
    return b"".join(starmap(_REDIRECT.pack, redirects))


def redirects_in(detail: object) -> list[Redirect]:
    """Return the redirects in the detail of a ``MOVED``. One that only postpones its operation has none."""
    return list(_REDIRECT.iter_unpack(detail)) if isinstance(detail, bytes) else []


def names_groups(detail: object) -> bool:
    """Return whether a ``MOVED`` says which groups to ask instead, so that a retry need not wait for a move."""
    redirects = redirects_in(detail)
    return bool(redirects) and all(group != SLOT_OWNER for _, group in redirects)
