"""Texts that are handed out and come back, such as LockIDs: signed with a key of the tenant, so that none can be made
up, changed, or used by another tenant."""

from __future__ import annotations

import base64
import hmac
from hashlib import blake2b
from typing import Final

SIGNATURE_BYTES: Final = 16


def signing_key(secret: str, tenant: int) -> bytes:
    """The key of a tenant, from the secret of the cluster: the same at every router, which tells SDKs theirs."""
    return blake2b(
        tenant.to_bytes(8, "big"), key=secret.encode()[:64], digest_size=32, person=b"holdfast seal"
    ).digest()


def signed(key: bytes, purpose: bytes, body: bytes) -> str:
    """``body`` and its signature as text of letters, digits, ``-`` and ``_``. ``purpose``, at most 16 bytes, keeps
    kinds of texts apart."""
    return base64.urlsafe_b64encode(_signature(key, purpose, body) + body).decode().rstrip("=")


def verified(key: bytes, purpose: bytes, text: str) -> bytes:
    """The body. Raises ``ValueError`` when the text was not made with this key for this purpose."""
    data = base64.b64decode(text + "=" * (-len(text) % 4), altchars=b"-_", validate=True)
    body = data[SIGNATURE_BYTES:]
    if not hmac.compare_digest(_signature(key, purpose, body), data[:SIGNATURE_BYTES]):
        raise ValueError("the signature is invalid")
    return body


def _signature(key: bytes, purpose: bytes, body: bytes) -> bytes:
    return blake2b(body, key=key, digest_size=SIGNATURE_BYTES, person=purpose).digest()
