"""Cleans and parses values as people type and save them: variables, paths, numbers and text files.

Options, environment variables and configuration files all use these functions. Each parser raises ``ValueError`` with a
message of the form "must be X, got Y", to which the caller prepends the name of the setting. Hosts are parsed in
``addresses``, API keys in ``keys``, and durations and dates in ``durations``.
"""

from __future__ import annotations

import codecs
import os
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from holdfast_common.protocol.redact import contains_api_key, quoted

_VISIBLE: Final = re.compile(r"[^\s\u200b\ufeff](?:.*[^\s\u200b\ufeff])?", re.DOTALL)
_QUOTES: Final = ('""', "''", "``", "\u201c\u201d", "\u2018\u2019", "\u201e\u201c")
_QUOTE_PAIRS_MAX: Final = 8
"""Each pair takes a pass over the text, and routers clean their clients' text too."""
_DIGITS_MAX: Final = 40
INTEGER_MAX: Final = 2**63 - 1
_SIZE: Final = re.compile(r"(\d{1,19}(?:\.\d{1,9})?)\s*(?:([kmgt])(i?))?b?", re.IGNORECASE | re.ASCII)


def clean_input(text: str) -> str:
    """Remove what editors, shells and env files leave around a value: whitespace, a byte-order mark and quotes."""
    text = _strip(text)
    for _ in range(_QUOTE_PAIRS_MAX):
        if len(text) < 2 or text[0] + text[-1] not in _QUOTES:
            break
        text = _strip(text[1:-1])
    return text


def _strip(text: str) -> str:
    visible = _VISIBLE.search(text)
    return visible[0] if visible else ""


def read_env(name: str, environment: Mapping[str, str] = os.environ) -> str:
    """Return the cleaned value of an environment variable, or "" if it is unset or blank."""
    return clean_input(environment.get(name, ""))


def parse_path(text: str | os.PathLike[str], base: Path | None = None) -> Path:
    """Parse a path, cleaning it and expanding ``~``. A relative path is joined to ``base`` if that is given.

    A file that exists under the exact name is used as it is, however odd the name.
    """
    text = os.fspath(text)
    if not clean_input(text):
        raise ValueError("must be a path, got an empty string")
    try:
        if b"\0" in os.fsencode(text):
            raise ValueError
    except ValueError:
        raise ValueError(f"must be a path that the file system can represent, got {quoted(text)}") from None
    base = base or Path()
    expanded = os.path.expanduser(text)
    if os.path.lexists(base / text) and (expanded == text or not os.path.lexists(expanded)):
        return base / text
    text = clean_input(text)
    if text == "-":
        raise ValueError("must be a path, got '-': standard input and output are not supported here")
    if contains_api_key(text):
        raise ValueError("must be a path, got an API key")
    if "-----BEGIN" in text:
        raise ValueError("must be a path, got the contents of a PEM file")
    if re.match(r"[a-z][a-z+]+://", text):
        raise ValueError(f"must be a path, got the URL {quoted(text)}")
    return base / os.path.expanduser(text)


def parse_int(text: str, minimum: int = 0, maximum: int = INTEGER_MAX) -> int:
    """Parse a decimal integer from ``minimum`` to ``maximum``."""
    digits = clean_input(text)
    try:
        if len(digits) <= _DIGITS_MAX and minimum <= int(digits) <= maximum:
            return int(digits)
    except ValueError:
        pass
    raise ValueError(f"must be an integer from {minimum} to {maximum}, got {quoted(text)}")


def parse_size(text: str) -> int:
    """Parse a number of bytes, which may have a decimal unit (500MB) or a binary one (1GiB, or 1Gi)."""
    if match := _SIZE.fullmatch(clean_input(text)):
        number, unit, is_binary = match.groups()
        size = float(number) * (1024 if is_binary else 1000) ** " kmgt".index((unit or " ").lower())
        if size < INTEGER_MAX and (unit or size.is_integer()):
            return int(size)
    raise ValueError(f"must be a size such as 500MB or 1GiB, got {quoted(text)}")


def parse_bool(text: str) -> bool:
    """Parse true or false, which may also be written as yes or no, on or off, or 1 or 0."""
    word = clean_input(text).lower()
    if word not in ("true", "yes", "on", "1", "false", "no", "off", "0"):
        raise ValueError(f"must be true or false, got {quoted(text)}")
    return word in ("true", "yes", "on", "1")


def file_text(data: bytes, errors: str = "strict") -> str:
    """Decode a text file as UTF-8, or as UTF-16, which PowerShell's ``>`` writes. A byte-order mark is dropped.

    Raises ``UnicodeDecodeError`` unless ``errors`` selects another error handler.
    """
    if data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        encoding = "utf-16"
    elif b"\0" in data[:2]:
        encoding = "utf-16-be" if data.startswith(b"\0") else "utf-16-le"
    else:
        encoding = "utf-8-sig"
    return data.decode(encoding, errors)
