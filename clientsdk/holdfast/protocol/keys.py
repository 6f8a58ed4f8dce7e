"""API keys: ``hf_ID_SECRET``. The id is public and found by; the secret is shown once and kept as a salted hash."""

from __future__ import annotations

import base64
import hmac
import re
import secrets
from hashlib import blake2b
from typing import Final

from .errors import InvalidArgument
from .tenants import ApiKey, KeyRole

ID_CHARS: Final = 12
SECRET_CHARS: Final = 43
SALT_BYTES: Final = 16
DIGEST_BYTES: Final = 32
_ALPHABET: Final = frozenset("abcdefghijklmnopqrstuvwxyz234567")
_AROUND: Final = r"[\s\"'`\u2018-\u201f\u200b\ufeff]*"
"""What editors, shells and documents leave around a key: spaces, line feeds, quotes, a byte-order mark."""
_BEFORE: Final = rf"{_AROUND}(?:(?i:bearer)\b{_AROUND})?"
_TYPED: Final = re.compile(rf"{_BEFORE}(hf_[A-Za-z0-9_-]+|){_AROUND}")
_BEGUN: Final = re.compile(rf"{_BEFORE}hf_")


def new_key(name: str, role: KeyRole, prefix: str, now_ms: int) -> tuple[ApiKey, str]:
    """A key of 256 random bits and the text that its owner is given; ``now_ms`` is Unix time."""
    number = base64.b32encode(secrets.token_bytes(8)).decode().lower()[:ID_CHARS]
    text = f"hf_{number}_{secrets.token_urlsafe(32)}"
    return key_record(text, name, role, prefix, now_ms, secrets.token_bytes(SALT_BYTES)), text


def key_record(text: str, name: str, role: KeyRole, prefix: str, now_ms: int, salt: bytes) -> ApiKey:
    """What is kept of the key that reads ``text``. Raises ``ValueError`` when it is no key."""
    parts = split_key(text)
    if parts is None:
        raise ValueError("this is not an API key: keys look like hf_ID_SECRET")
    return ApiKey(parts[0], name, role, prefix, salt, digest_of(salt, parts[1]), now_ms)


def split_key(text: str) -> tuple[str, str] | None:
    """(id, secret) of ``hf_ID_SECRET``; None when the text has another form."""
    head, _, rest = text.partition("_")
    number, _, secret = rest.partition("_")
    if head != "hf" or len(number) != ID_CHARS or not _ALPHABET.issuperset(number) or len(secret) != SECRET_CHARS:
        return None
    return number, secret


def typed_key(text: str, source: str) -> str:
    """The key in what was typed or saved, without what stands around it; empty when there is nothing.

    Raises :class:`InvalidArgument` for what cannot be a key. It names ``source`` and never shows the text, which may
    well hold a secret.
    """
    if not isinstance(text, str):
        raise InvalidArgument(f"{source} is text, not {type(text).__name__}")
    found = _TYPED.fullmatch(text)
    if found is not None:
        return found[1]
    if _BEGUN.match(text) is None:
        flaw = "it does not begin with hf_"
    elif len(text.split()) > 1:
        flaw = "there is a space or a line feed within it"
    else:
        flaw = "it has characters that keys never contain"
    raise InvalidArgument(f"{source} is not an API key: {flaw}. A key is one word, hf_ID_SECRET: copy it again, alone")


def digest_of(salt: bytes, secret: str) -> bytes:
    return blake2b(salt + secret.encode("utf-8", "surrogatepass"), digest_size=DIGEST_BYTES).digest()


def is_secret_of(key: ApiKey, secret: str) -> bool:
    """In a time that does not depend on how much of it is right."""
    return hmac.compare_digest(digest_of(key.salt, secret), key.digest)
