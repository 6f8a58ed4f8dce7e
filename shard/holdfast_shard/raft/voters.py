"""The list of a group's voters, in the form in which CONFIG entries and snapshots store it.

The binary layout is stored, so a change needs a new level and a new version of the snapshot file.
"""

from __future__ import annotations

import struct
from dataclasses import dataclass
from itertools import pairwise
from typing import Final

_HEAD: Final = struct.Struct("<QQ")
_VOTER: Final = struct.Struct("<I")


@dataclass(frozen=True, slots=True)
class VoterList:
    """The voters of a group from one log entry on."""

    voters: tuple[int, ...]
    """The node numbers in ascending order."""
    index: int
    """The index of the CONFIG entry, or 0 for the voters with which the group was formed."""
    version: int
    """The version of the meta group's record on which the change was planned, or 0 for the first voters."""

    def encode(self) -> bytes:
        return _HEAD.pack(self.index, self.version) + b"".join(map(_VOTER.pack, self.voters))

    @staticmethod
    def decode(data: bytes) -> VoterList:
        """Decode the result of `encode`. Raise ValueError if it is malformed."""
        if len(data) <= _HEAD.size or (len(data) - _HEAD.size) % _VOTER.size:
            raise ValueError(f"a voter list must have {_HEAD.size} bytes and {_VOTER.size} per voter, got {len(data)}")
        voters = tuple(voter for (voter,) in _VOTER.iter_unpack(data[_HEAD.size :]))
        if any(first >= second for first, second in pairwise(voters)):
            raise ValueError("a voter list must name each node once, in ascending order")
        return VoterList(voters, *_HEAD.unpack_from(data))
