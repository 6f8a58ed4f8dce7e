"""Session handles, cursors, receipts and passes as signed strings, which callers cannot modify or use with another
tenant.

The structs are encoded by position, and routers of other releases read them. Only append fields, each with a default.
"""

from __future__ import annotations

from functools import lru_cache, partial
from typing import Annotated, Final, TypeVar

import msgspec

from holdfast.errors import InvalidArgument
from holdfast_common.protocol.frames import MarkKind, decoder, encode
from holdfast_common.protocol.limits import INCARNATION_BYTES, MARK_TTL_MS_MAX, TOKEN_MAX
from holdfast_common.protocol.security.signing import sign, signing_key, verify_signed

T = TypeVar("T", bound=msgspec.Struct)
_Number = Annotated[int, msgspec.Meta(ge=0, le=TOKEN_MAX)]

KEY_CACHE_SIZE: Final = 1024
"""The number of signing keys to cache. Deriving a key costs as much as signing with it."""


class SessionKey(msgspec.Struct, array_like=True, frozen=True, omit_defaults=True):
    session: bytes
    ttl_ms: int
    """The session's TTL. It is part of the handle so that every router knows it and keepalives need not send it."""
    incarnation: bytes = b""
    """A value that distinguishes this session from a later one with the same id, which a delayed retry can open. The
    value may be empty if no retry is possible, or if the nodes were too old to report it."""
    is_sealed: bool = False
    """True if the groups have stored the session's incarnation and check it themselves. This requires level 5 or
    later."""
    last_group: int = 0
    """The number of groups when the session was created, or 0 if the session's parts keep no notes. Like the other
    groups in a handle, it is a position in the tenant's pool."""
    absent_group: int = 0
    """The group that was down when the session was created, or 0."""

    @property
    def reference(self) -> bytes:
        """The bytes that identify the session in operations."""
        return self.sealed_reference if self.is_sealed else self.session

    @property
    def sealed_reference(self) -> bytes:
        """The bytes that identify a sealed part. Even a session from below level 5 has such parts in later groups."""
        return self.session + self.incarnation.ljust(INCARNATION_BYTES, b"\0")

    @property
    def has_notes(self) -> bool:
        """Whether each part of the session records which other parts hold locks, as sessions from level 5 on do."""
        return self.last_group > 0

    @property
    def home_group(self) -> int:
        """The group that may grant locks without a note, or 0 if the session was created with three or more groups.

        It is the last byte of the incarnation, so that every retry of the creating request gets the same value.
        """
        return self.incarnation[-1] if self.has_notes and self.incarnation else 0

    def was_opened_in(self, group: int) -> bool:
        """Return whether the session had a part in this group from the start."""
        return group <= self.last_group and group != self.absent_group


def sealed_incarnation(digest: bytes, last_group: int, home_group: int) -> bytes:
    """Return an incarnation that ends with the values on which all attempts to create a session must agree."""
    suffix = last_group.to_bytes(2, "big") + bytes([home_group])
    return digest.ljust(INCARNATION_BYTES, b"\0")[len(suffix) :] + suffix


def last_group_in(incarnation: bytes) -> int:
    """Return the ``last_group`` that was passed to :func:`sealed_incarnation`."""
    return int.from_bytes(incarnation[-3:-1], "big")


class Cursor(msgspec.Struct, array_like=True, frozen=True):
    """The position at which the next page starts. ``what`` and ``prefix`` identify the listing that the cursor belongs
    to."""

    what: str
    prefix: str
    group: int
    inner: str


class Receipt(msgspec.Struct, array_like=True, frozen=True):
    """The grant of a job or a claim, and the mark that records its work as done."""

    name: str
    token: _Number
    secret: str
    """The secret of a resumable grant, or empty."""
    kind: MarkKind | None
    """The kind of the mark, or None if there is nothing left to record."""
    value: _Number
    ttl_ms: Annotated[int, msgspec.Meta(ge=0, le=MARK_TTL_MS_MAX)]


class RoundPass(msgspec.Struct, array_like=True, frozen=True):
    """The id of a wait, and the Unix time at which its caller must repeat it."""

    wait: bytes
    ends_at_ms: int


class TextSigner:
    """Signs and verifies values with a per-tenant key that is derived from the cluster secret."""

    def __init__(self, secret: str) -> None:
        self.key = lru_cache(KEY_CACHE_SIZE)(partial(signing_key, secret))

    def sign(self, tenant: int, kind: str, value: msgspec.Struct) -> str:
        return f"{kind}_{sign(self.key(tenant), _PURPOSES[kind], encode(value))}"

    def verify(self, tenant: int, kind: str, text: str, value_type: type[T]) -> T:
        """Return the signed value. Raises :class:`InvalidArgument` unless :meth:`sign` created ``text`` for this
        tenant."""
        prefix, _, payload = text.partition("_")
        try:
            if prefix != kind:
                raise ValueError("wrong prefix")
            return decoder(value_type)(verify_signed(self.key(tenant), _PURPOSES[kind], payload))
        except ValueError:
            purpose = _PURPOSES[kind].decode()
            raise InvalidArgument(
                f"this {purpose} was not issued by this service: pass it exactly as you got it"
            ) from None


SESSION_PREFIX: Final = "hfs1"
CURSOR_PREFIX: Final = "hfc1"
RECEIPT_PREFIX: Final = "hfr1"
ROUND_PREFIX: Final = "hfp1"
_PURPOSES: Final = {
    SESSION_PREFIX: b"session",
    CURSOR_PREFIX: b"cursor",
    RECEIPT_PREFIX: b"receipt",
    ROUND_PREFIX: b"pass",
}
