"""Sessions and cursors as signed text: callers cannot make it up, change it, or use another tenant's."""

from __future__ import annotations

from functools import lru_cache, partial
from typing import Final, TypeVar

import msgspec

from holdfast.errors import InvalidArgument
from holdfast.protocol.frames import decoder, encode
from holdfast.protocol.signing import signed, signing_key, verified

T = TypeVar("T", bound=msgspec.Struct)

TENANTS_KEPT: Final = 1024
"""Keys kept ready: making one costs as much as using it."""


class SessionKey(msgspec.Struct, array_like=True, frozen=True, omit_defaults=True):
    session: bytes
    ttl_ms: int
    """So that a keepalive need not say it, and every router knows it."""
    incarnation: bytes = b""
    """Tells it from a later session with the same id, which a late copy of its request opens. Empty when there can be
    none, or its nodes were too old to say it."""
    is_sealed: bool = False
    """Whether the groups know the incarnation and compare it themselves. They can from level 5 on."""

    @property
    def reference(self) -> bytes:
        """The bytes by which operations name the session."""
        return self.session + self.incarnation if self.is_sealed else self.session


class Cursor(msgspec.Struct, array_like=True, frozen=True):
    """Where the next page of a list begins; ``what`` and ``prefix`` are those of the list that it belongs to."""

    what: str
    prefix: str
    group: int
    inner: str


class TextSigner:
    """Signs with a key of the tenant, which is derived from the cluster's secret."""

    def __init__(self, secret: str) -> None:
        self.key = lru_cache(TENANTS_KEPT)(partial(signing_key, secret))

    def sign(self, tenant: int, kind: str, value: msgspec.Struct) -> str:
        return f"{kind}_{signed(self.key(tenant), _PURPOSES[kind], encode(value))}"

    def verify(self, tenant: int, kind: str, text: str, shape: type[T]) -> T:
        """The signed value. Raises :class:`InvalidArgument` for text that :meth:`sign` did not make for this tenant."""
        head, _, rest = text.partition("_")
        try:
            if head != kind:
                raise ValueError("another kind")
            return decoder(shape)(verified(self.key(tenant), _PURPOSES[kind], rest))
        except ValueError:
            what = _PURPOSES[kind].decode()
            raise InvalidArgument(
                f"this {what} does not come from this service: pass it exactly as you got it"
            ) from None


SESSION: Final = "hfs1"
CURSOR: Final = "hfc1"
_PURPOSES: Final = {SESSION: b"session", CURSOR: b"cursor"}
