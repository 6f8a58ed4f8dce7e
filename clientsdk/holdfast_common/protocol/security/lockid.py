"""LockIDs: signed, opaque strings that identify one grant of a lock."""

from __future__ import annotations

from typing import Final

import msgspec

from holdfast_common.protocol.errors import InvalidLockID
from holdfast_common.protocol.limits import LOCK_ID_CHARACTERS_MAX, TOKEN_MAX
from holdfast_common.protocol.names import check_name
from holdfast_common.protocol.security.signing import sign, verify_signed

PREFIX: Final = "hf1_"
_PURPOSE: Final = b"lock id"


# Encoded by position. Callers keep LockIDs across upgrades, and routers reject unknown fields, so these never change.
class LockID(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """The identity of a grant: its tenant, lock name and fencing token."""

    tenant: int
    name: str
    token: int

    def text(self, key: bytes) -> str:
        """Return the LockID as a string, signed with the tenant's key so that it cannot be forged or altered."""
        return PREFIX + sign(key, _PURPOSE, msgspec.msgpack.encode(self))


def parse_lock_id(text: str, tenant: int, key: bytes) -> LockID:
    """Parse and verify a LockID of this tenant.

    Raises :class:`InvalidLockID` otherwise. A corrupted or forged LockID and one of another tenant give the same error.
    """
    if not isinstance(text, str):
        raise InvalidLockID(f"a LockID must be a string, such as lock.id, got {type(text).__name__}")
    if not text.startswith(PREFIX) or len(text) > LOCK_ID_CHARACTERS_MAX:
        raise InvalidLockID("a LockID must start with hf1_: pass the string exactly as the grant returned it")
    try:
        lock_id = msgspec.msgpack.decode(verify_signed(key, _PURPOSE, text[len(PREFIX) :]), type=LockID)
        check_name(lock_id.name)
    except (ValueError, msgspec.DecodeError):
        lock_id = None
    if lock_id is None or lock_id.tenant != tenant or not 0 < lock_id.token <= TOKEN_MAX:
        raise InvalidLockID(
            "this LockID is damaged or belongs to another tenant: pass the string exactly as the grant returned it"
        )
    return lock_id
