"""The glob patterns of KEYS and SCAN."""

from __future__ import annotations

import pytest

from holdfast_router.resp.patterns import PATTERN_BYTES_MAX, matches
from holdfast_router.resp.replies import Refused


@pytest.mark.parametrize(
    ("pattern", "matching", "other"),
    [
        ("lock:*", "lock:a/b", "a:lock:"),
        ("*a*ab", "aaab", "ab"),
        ("??", "é", "e"),
        ("[c-a]x", "bx", "dx"),
        ("[^a]", "^", "a"),
        (r"[\]]\*", "]*", "]a"),
        ("a.[bc", "a.c", "axc"),
    ],
)
def test_pattern_matches_bytes_as_in_redis(pattern, matching, other):
    assert matches(pattern.encode(), matching.encode())
    assert not matches(pattern.encode(), other.encode())


def test_pattern_with_many_stars_does_not_backtrack():
    assert not matches(b"*a" * 200 + b"*b", b"a" * 512)


def test_pattern_is_limited_in_length():
    assert matches(b"*" * PATTERN_BYTES_MAX, b"a")
    with pytest.raises(Refused, match="at most 1024 bytes, got 1025"):
        matches(b"*" * (PATTERN_BYTES_MAX + 1), b"a")
