"""The serialized state of a client, from which the next run of the same program resumes after a reload.

The structs are stored by position, and the next run may be of another release. Only append fields, each with a default.
"""

from __future__ import annotations

from msgspec import Struct

from holdfast_common.protocol.frames import Options
from holdfast_common.protocol.messages import SlotTable
from holdfast_common.protocol.redact import redacted_repr


class SavedGroup(Struct, array_like=True):
    """The client's registration with a group."""

    group: int
    client: int
    next_seq: int


class SavedClient(Struct, array_like=True):
    tenant: int
    signing_key: bytes
    table: SlotTable | None
    """The slot table, or None if the client had not received one."""
    groups: list[SavedGroup]
    ahead_ms: float
    """The offset of the wall clock from the lease clock."""

    def __repr__(self) -> str:
        return redacted_repr(self, "signing_key")


class SavedHold(Struct, array_like=True):
    """A lock with its own lease that is held, queued, held back, or lost but not yet released."""

    name: str
    ttl_ms: int
    wait_ms: int
    options: Options | None
    renews: bool
    group: int
    seq: int
    """The sequence number of the acquire, or 0 if it is held back."""
    token: int
    """The fencing token, or 0 if the lock is still queued."""
    wait_until_ms: float
    until_ms: float
    renewed_ms: float
    change: int
    reason: int = 0
    """The reason why the lock was lost, or 0."""
    text: str = ""
    last_token: int = 0
    """The last token of the range, if the hold is delegated."""
    is_recalled: bool = False
    confirmed_ms: float = 0.0
    """The time up to which a delegated hold is known not to have been recalled."""
    place: int = 0
    """The position of a held-back acquire among those of its client."""
