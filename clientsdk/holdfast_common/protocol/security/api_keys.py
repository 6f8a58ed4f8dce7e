"""API keys of the form ``hf_ID_SECRET``. The id is public. The secret is shown once and stored as a salted hash."""

from __future__ import annotations

import base64
import hmac
import re
import secrets
from hashlib import blake2b
from typing import Final

from holdfast_common.protocol.errors import InvalidArgument
from holdfast_common.protocol.tenants import ApiKey, KeyRole

ID_CHARS: Final = 12
SECRET_CHARS: Final = 43
SALT_BYTES: Final = 16
DIGEST_BYTES: Final = 32
_ALPHABET: Final = frozenset("abcdefghijklmnopqrstuvwxyz234567")
_PADDING: Final = r"[\s\"'`\u2018-\u201f\u200b\ufeff]*+"
"""The characters that editors, shells and documents leave around a key: whitespace, quotes and a byte-order mark."""
_LEADING: Final = rf"{_PADDING}(?:(?i:bearer)\b{_PADDING})?"
_KEY_INPUT: Final = re.compile(rf"{_LEADING}(hf_[A-Za-z0-9_-]+|){_PADDING}")
_ID: Final = rf"([a-zA-Z2-7]{{{ID_CHARS}}})"
_KEY_ID_INPUT: Final = re.compile(rf"{_LEADING}(?:{_ID}|hf_{_ID}(?:_[A-Za-z0-9_-]*)?){_PADDING}")
_KEY_START: Final = re.compile(rf"{_LEADING}hf_")


def new_key(name: str, role: KeyRole, prefix: str, now_ms: int) -> tuple[ApiKey, str]:
    """Generate a key with 256 random bits. Return its stored record and the string that its owner receives."""
    key_id = base64.b32encode(secrets.token_bytes(8)).decode().lower()[:ID_CHARS]
    text = f"hf_{key_id}_{secrets.token_urlsafe(32)}"
    return key_record(text, name, role, prefix, now_ms, secrets.token_bytes(SALT_BYTES)), text


def key_record(text: str, name: str, role: KeyRole, prefix: str, now_ms: int, salt: bytes) -> ApiKey:
    """Return the record to store for the key ``text``. Raises ``ValueError`` if that is not an API key."""
    parts = split_key(text)
    if parts is None:
        raise ValueError("this is not an API key: keys look like hf_ID_SECRET")
    return ApiKey(parts[0], name, role, prefix, salt, digest_of(salt, parts[1]), now_ms)


def split_key(text: str) -> tuple[str, str] | None:
    """Split ``hf_ID_SECRET`` into id and secret, or return None if the string has another form."""
    head, _, rest = text.partition("_")
    key_id, _, secret = rest.partition("_")
    if head != "hf" or len(key_id) != ID_CHARS or not _ALPHABET.issuperset(key_id) or len(secret) != SECRET_CHARS:
        return None
    return key_id, secret


def parse_api_key(text: str, source: str) -> str:
    """Extract an API key from user input, dropping surrounding whitespace and quotes. Blank input gives "".

    Raises :class:`InvalidArgument` if the input cannot be a key. The message names ``source`` and never includes the
    input, which may contain a secret.
    """
    if not isinstance(text, str):
        raise InvalidArgument(f"{source} must be a string, got {type(text).__name__}")
    match = _KEY_INPUT.fullmatch(text)
    if match is not None:
        return match[1]
    if _KEY_START.match(text) is None:
        problem = "it does not begin with hf_"
    elif len(text.split()) > 1:
        problem = "it contains a space or a line break"
    else:
        problem = "it has characters that keys never contain"
    raise InvalidArgument(f"{source} is not an API key: {problem}. Copy only the key, which has the form hf_ID_SECRET")


def parse_key_id(text: str) -> str:
    """Extract a key's id from user input, which may also be the whole key.

    Raises :class:`InvalidArgument` with a message that never includes the input, which may be a secret.
    """
    match = _KEY_ID_INPUT.fullmatch(text)
    if match is None:
        raise InvalidArgument(
            f"a key id must be the {ID_CHARS} letters and digits in the middle of hf_ID_SECRET, or the whole key: "
            "'holdfast key list --tenant ID' shows the id for each name"
        )
    return (match[1] or match[2]).lower()


def digest_of(salt: bytes, secret: str) -> bytes:
    return blake2b(salt + secret.encode("utf-8", "surrogatepass"), digest_size=DIGEST_BYTES).digest()


def is_secret_of(key: ApiKey, secret: str) -> bool:
    """Return whether the secret matches the key, comparing in constant time."""
    return hmac.compare_digest(digest_of(key.salt, secret), key.digest)
