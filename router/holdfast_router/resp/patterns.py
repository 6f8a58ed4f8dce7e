"""The glob patterns of ``KEYS`` and ``SCAN``."""

from __future__ import annotations

import re
from functools import lru_cache
from typing import Final

from .replies import Refused

PATTERN_BYTES_MAX: Final = 1024

_TOKEN: Final = re.compile(rb"\[(?P<negated>\^?)(?P<set>(?:\\.|[^]]-.|[^]])*+)]?|\\?(?P<literal>.)", re.DOTALL)
_SET_ITEM: Final = re.compile(rb"\\(.)|(.)-(.)|(.)", re.DOTALL)


def matches(pattern: bytes, text: bytes) -> bool:
    """Return whether ``text`` matches, in a time that is at most proportional to the product of the two lengths."""
    return _compile(pattern).fullmatch(text) is not None


@lru_cache(maxsize=64)
def _compile(pattern: bytes) -> re.Pattern[bytes]:
    if len(pattern) > PATTERN_BYTES_MAX:
        raise Refused(f"LIMIT a pattern must be at most {PATTERN_BYTES_MAX} bytes, got {len(pattern)}")
    parts = [b""]
    for token in _TOKEN.finditer(pattern):
        if token[0] == b"*":
            parts.append(b"")
        elif token["literal"]:
            parts[-1] += b"." if token[0] == b"?" else re.escape(token["literal"])
        else:
            parts[-1] += _translate_set(token["set"], bool(token["negated"]))
    # The earliest match of a part between two stars is always good enough, so atomic groups forbid trying later ones.
    middle = b"".join(b"(?>.*?%s)" % part for part in parts[1:-1])
    return re.compile(parts[0] + middle + (b".*" + parts[-1] if len(parts) > 1 else b""), re.DOTALL)


def _translate_set(items: bytes, is_negated: bool) -> bytes:
    ranges = b""
    for item in _SET_ITEM.findall(items):
        ends = b"".join(item)
        ranges += rb"\x%02x-\x%02x" % (min(ends), max(ends))
    if not ranges:
        return b"." if is_negated else b"(?!)"
    return b"[^%s]" % ranges if is_negated else b"[%s]" % ranges
