"""Hides secrets in reprs and messages, so that they do not appear in terminals, logs or debuggers."""

from __future__ import annotations

import re
from typing import Final

import msgspec

REDACTED: Final = "<hidden>"
QUOTED_CHARS_MAX: Final = 200

_KEY: Final = re.compile(r"(hf_[a-z2-7]{12}_)[\w-]{32,}", re.ASCII | re.IGNORECASE)
"""An API key, also one that lost a few characters when it was copied. The group is its public part."""
_USER_INFO: Final = re.compile(r"(?<=://)(?:(?!://)\S){1,512}(?=@)")
_BARE_USER_INFO: Final = re.compile(r"\A(?!.*://)([^:@]*:).+(?=@)", re.DOTALL)
_PARAMETER: Final = re.compile(r"([?&;][\w-]{0,32}(?:password|passwd|secret|api[_-]?key)=)[^\s&'\"]+", re.IGNORECASE)
_PRIVATE_KEY: Final = re.compile(r"(-----BEGIN [A-Z ]*PRIVATE KEY-----).*?(?=-----END|\Z)", re.DOTALL)


def has_key(text: str) -> bool:
    """Return whether the text contains an API key."""
    return _KEY.search(text) is not None


def without_keys(text: str) -> str:
    """Hide the secret part of each API key in the text. The key's id stays visible."""
    return _KEY.sub(rf"\1{REDACTED}", text)


def without_secrets(text: str) -> str:
    """Hide API keys, private keys and the credentials in URLs."""
    for pattern in (_PARAMETER, _PRIVATE_KEY):
        text = pattern.sub(rf"\1{REDACTED}", text)
    return _USER_INFO.sub(REDACTED, without_keys(text))


def quoted(value: object) -> str:
    """Return the ``repr`` of a rejected value for an error message, shortened and without secrets."""
    if isinstance(value, int) and value.bit_length() > 256:
        return "a number of more than 77 digits"  # repr() fails beyond 4,300 digits.
    if isinstance(value, str):
        value = _BARE_USER_INFO.sub(rf"\1{REDACTED}", without_secrets(value))
    text = without_secrets(repr(value))
    return text if len(text) <= QUOTED_CHARS_MAX else f"{text[:QUOTED_CHARS_MAX]}..."


def redacted(value: msgspec.Struct, *secret: str) -> str:
    """Return a ``repr`` that hides the values of the fields named in ``secret``, unless they are empty."""
    parts = []
    for name in value.__struct_fields__:
        field = getattr(value, name)
        parts.append(f"{name}={REDACTED if name in secret and field else repr(field)}")
    return f"{type(value).__name__}({', '.join(parts)})"
