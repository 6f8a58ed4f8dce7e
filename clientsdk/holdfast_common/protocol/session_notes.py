"""The notes that each part of a session keeps about the session's parts in other groups (level 5 and later).

Routers write and read the notes, so that they can serve a session while one of its groups is down. See
``docs/internals/server-protocol.md``, Session notes.
"""

from __future__ import annotations

from collections.abc import Mapping
from struct import Struct as Layout
from typing import Final, NamedTuple

from msgspec import Struct

from holdfast_common.protocol.limits import TOKEN_MAX

PART_VIEW_FLAG: Final = 2
"""The value in the token column of a HOLDS by session id that requests a :class:`PartView`."""
NOTES_MAX: Final = 4096
"""The highest group number that a note can describe."""
OWN_PART: Final = 0
"""The group number of a note that is about the receiving part itself. Such a note is not stored."""
UNCOUNTED: Final = TOKEN_MAX
"""The value in the token column of an OPEN whose session counts against the quota in another group. Routers lower it to
the number of such parts that a group may keep for the tenant."""

_MAGIC: Final = b"\xff"
# Groups store the notes in this binary layout, in the order of the fields of Note. A change needs a new level.
_NOTE: Final = Layout("<HQ??")


class Note(NamedTuple):
    """The last known state of a session's part in one group."""

    change: int = 0
    """The part's change number at the time of the note."""
    holds: bool = False
    """Whether the part held any lock at that change number."""
    is_excused: bool = False
    """Whether the session has continued without the part. The session then survives if the part is missing."""


# Sent by position, also between releases. Only append fields, each with a default.
class PartView(Struct, array_like=True, frozen=True):
    """The state of a session's part, without its locks."""

    change: int
    holds: bool
    opened_by: tuple[int, int]
    incarnation: bytes
    metadata: bytes
    notes: bytes
    is_announced: bool
    """Whether the part holds locks, and another part has noted that since the part was last empty."""
    process: str = ""
    is_counted: bool = True
    """Whether the part counts against the tenant's quota. Below level 6, every part does."""
    can_count: bool = False
    """Whether the group's share of that quota has room for another session."""


def pack_notes(notes: Mapping[int, Note]) -> bytes:
    """Encode the last known state of a session's part in each group, by group number."""
    return _MAGIC + b"".join(_NOTE.pack(group, *notes[group]) for group in sorted(notes))


def unpack_notes(packed: bytes) -> dict[int, Note]:
    """Decode the last known state of a session's part in each group, or return nothing for other data.

    A part is excused if the session survives without it.
    """
    if not packed.startswith(_MAGIC) or (len(packed) - len(_MAGIC)) % _NOTE.size:
        return {}
    rows = _NOTE.iter_unpack(packed[len(_MAGIC) :])
    return {group: Note(change, holds, excused) for group, change, holds, excused in rows if group <= NOTES_MAX}


def later_note(first: Note, second: Note, *, is_excused: bool) -> Note:
    """Return the later of two known states of a session's part. ``is_excused`` lets the session survive without it."""
    return Note(*max(first[:2], second[:2]), is_excused)
