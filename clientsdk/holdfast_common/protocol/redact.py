"""Keeps secrets and control characters in reprs and messages out of terminals, logs and debuggers."""

from __future__ import annotations

import re
from typing import Final

import msgspec

REDACTED: Final = "<hidden>"
QUOTED_CHARS_MAX: Final = 200
SEARCHED_CHARS_MAX: Final = 16_384
"""The most of a client's text that a router searches for secrets. A megabyte would block it for a quarter second."""

_KEY: Final = re.compile(r"((?i:hf_[a-z0-9]{8,16}_))(?:[\w-]{43,}|(?=[\w-]{0,42}[A-Z])[\w-]{16,})", re.ASCII)
"""An API key, also one that lost some characters when it was copied. The group is its public part."""
_JOIN_TOKEN: Final = re.compile(r"((?i:hfj_[a-z0-9-]{1,64}_[0-9a-f]{8,16}_))[\w-]+", re.ASCII)
_BARE_SECRET: Final = re.compile(r"\s*(?=[\w-]*[A-Z])(?=[\w-]*[a-z])[\w-]{43}\s*", re.ASCII)
_PASSWORD: Final = re.compile(
    r"(://[^\s/:]{0,128}:(?!\d+/|PASSWORD@)|rediss?://(?![^\s@]{0,128}:))(?:(?!://)\S){1,512}(?=@)"
)
"""The password in ``scheme://user:password@host``. In a Redis URL, a value without a colon is a password too."""
_ANY_USER_INFO: Final = re.compile(r"\A((?:(?!://).)*://|[^:@]*:).*(?=@)", re.DOTALL)
"""Everything that may be a password in a value that was rejected, and therefore need not be a valid URL."""
_PARAMETER: Final = re.compile(r"([?&;][\w-]{0,32}(?:password|passwd|secret|api[_-]?key)=)[^\s&'\"]+", re.IGNORECASE)
_PRIVATE_KEY: Final = re.compile(r"(-----BEGIN [A-Z ]*PRIVATE KEY-----).*?(?=-----END|\Z)", re.DOTALL)
_SECRETS: Final = (("hf_", _KEY), ("hfj_", _JOIN_TOKEN), ("=", _PARAMETER), ("-----", _PRIVATE_KEY), ("://", _PASSWORD))
"""Each pattern with a marker that all its matches contain in lower case. A search for the marker is much faster."""
_CONTROL: Final = re.compile(r"[\x00-\x1f\x7f-\x9f\u061c\u200e\u200f\u2028-\u202e\u2066-\u2069]")
"""The control characters, the separators of lines and paragraphs, and the characters that set the text direction."""


def contains_api_key(text: str) -> bool:
    """Return whether the text contains an API key."""
    return _KEY.search(text) is not None


def without_secrets(text: str) -> str:
    """Hide private keys, the passwords in URLs, and the secrets of API keys and join tokens, but not their ids."""
    lowered = text.lower()
    for marker, pattern in _SECRETS:
        if marker in lowered:
            text = pattern.sub(rf"\1{REDACTED}", text)
    return text


def escape_controls(text: str) -> str:
    """Escape control characters as ``repr`` does, so that a client's text cannot forge a line or control a terminal."""
    return _CONTROL.sub(lambda match: repr(match[0])[1:-1], text)


def safe_message(message: str) -> str:
    """Shorten a message that may repeat a client's input, and hide its secrets."""
    return without_secrets(message[:SEARCHED_CHARS_MAX])


def quoted(value: object) -> str:
    """Return the ``repr`` of a rejected value for an error message, shortened and without secrets."""
    if isinstance(value, int) and value.bit_length() > 256:
        return "a number of more than 77 digits"  # repr() fails beyond 4,300 digits.
    if isinstance(value, str):
        start = value[:4096]
        if _BARE_SECRET.fullmatch(start):
            return REDACTED
        value = without_secrets(_ANY_USER_INFO.sub(rf"\1{REDACTED}", start))
    text = without_secrets(repr(value))
    return text if len(text) <= QUOTED_CHARS_MAX else f"{text[:QUOTED_CHARS_MAX]}..."


def redacted_repr(value: msgspec.Struct, *secret_fields: str) -> str:
    """Return a ``repr`` that hides the values of the fields named in ``secret_fields``, unless they are empty."""
    parts = []
    for name in value.__struct_fields__:
        field = getattr(value, name)
        parts.append(f"{name}={REDACTED if name in secret_fields and field else repr(field)}")
    return f"{type(value).__name__}({', '.join(parts)})"
