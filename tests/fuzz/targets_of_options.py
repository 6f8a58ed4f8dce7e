"""The fuzz targets for the sizes, durations and times that options, variables and configuration files contain."""

from __future__ import annotations

import math
from contextlib import suppress

from holdfast_common.protocol.text.durations import parse_duration_s, parse_time_ms
from holdfast_common.protocol.text.values import INTEGER_MAX, parse_size
from tests.fuzz.targets_of_history import NOW_MS

YEAR_10000_MS = 253_402_300_800_000


def size_option(data: bytes) -> None:
    with suppress(ValueError):
        assert 0 <= parse_size(data.decode(errors="surrogateescape")) <= INTEGER_MAX


def time_option(data: bytes) -> None:
    text = data.decode(errors="surrogateescape")
    with suppress(ValueError):
        assert 0 <= parse_duration_s(text) < math.inf
    with suppress(ValueError):
        assert 0 <= parse_time_ms(text, NOW_MS) <= YEAR_10000_MS
