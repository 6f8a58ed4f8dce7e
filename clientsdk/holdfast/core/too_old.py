"""Recognizes the routers, agents and shard groups that are too old for this SDK."""

from __future__ import annotations

from typing import Final

import msgspec

from holdfast.errors import VersionMismatch
from holdfast_common.protocol.levels import SERVING_LEVEL
from holdfast_common.protocol.messages import Welcome, decode_welcome
from holdfast_common.protocol.version import VERSION

WELCOME_FIELDS_MIN: Final = 19
"""The number of fields in the WELCOME of a router or agent that this SDK can work with. WELCOME names no release."""


def read_welcome(body: bytes, sender: str) -> Welcome:
    """Decode a WELCOME. Raise :class:`VersionMismatch` if its ``sender``, a router or an agent, is too old."""
    welcome = decode_welcome(body)
    if len(msgspec.msgpack.decode(body)) < WELCOME_FIELDS_MIN:
        raise VersionMismatch(
            f"the {sender} is too old for clients of {VERSION}: upgrade the servers first, then the agents and SDKs"
        )
    return welcome


def level_error(group: int, level: int) -> VersionMismatch:
    return VersionMismatch(
        f"shard group {group} is at level {level}, and clients of {VERSION} need level {SERVING_LEVEL}: "
        f'upgrade the cluster as "From a level below {SERVING_LEVEL}" in docs/operations/upgrading.md describes'
    )
