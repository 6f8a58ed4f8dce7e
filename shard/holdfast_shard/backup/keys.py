"""The keys of Redis clients in a backup.

A restore keeps them, because a holder without a TTL never asks again, and revokes them, because a key may have changed
hands after the backup.
"""

from __future__ import annotations

from holdfast.protocol.frames import Reason
from holdfast.protocol.redis_keys import FOREVER

from ..machine.move_records import MovedKey
from ..machine.rows import EXCLUSIVE, FREE, KEY_OWNER
from ..machine.snapshot import HoldRow, LeaseRow, LockRow
from ..machine.timers import NEVER


def live_keys(row: LockRow, slot: int, clock: int) -> list[MovedKey]:
    """Return the row's key as a move would export it, unless the row has none or it has ended by ``clock``."""
    return [
        MovedKey(
            row.tenant, slot, row.name, hold.key_type, hold.metadata, hold.token,
            FOREVER if deadline_of(hold) == NEVER else deadline_of(hold) - clock, clock - hold.since, hold.caller, None,
        )
        for hold in row.holders
        if hold.key_type and deadline_of(hold) > clock
    ]  # fmt: skip


def revoked(key: MovedKey, clock: int) -> HoldRow:
    """Return the revoked hold of a key in a restored group that starts at ``clock``. Its lease has no number yet."""
    deadline = NEVER if key.remaining_ms == FOREVER else clock + key.remaining_ms
    since, revocation = max(clock - key.held_ms, 0), (int(Reason.FORCED), deadline, "restored from a backup")
    return HoldRow(
        LeaseRow(KEY_OWNER, 0, (deadline, 0, 0)), seq=0, token=key.token, mode=EXCLUSIVE, permits=1, since=since,
        asked=since, count=1, metadata=key.value, lock_delay=0, why=FREE, revocation=revocation, request=b"",
        caller=key.caller, key_type=key.key_type,
    )  # fmt: skip


def deadline_of(key: HoldRow) -> int:
    return 0 if key.lease.plain is None else key.lease.plain[0]


def recency(key: HoldRow) -> tuple[int, int]:
    """Return the rank of a version of a key. A later grant has ended the earlier one, and of two versions of one grant
    the longer is safer."""
    return key.token, deadline_of(key)
