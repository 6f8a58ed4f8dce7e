"""The programs and privileges that fault tests need on this machine."""

from __future__ import annotations

from functools import lru_cache

import pytest

from tests.support import optional

from .faults import Need, missing_needs


@lru_cache(maxsize=1)
def _missing() -> dict[Need, str]:
    return missing_needs()


def needs(*wanted: Need) -> pytest.MarkDecorator:
    return optional.needs(lambda: "; ".join(_missing()[need] for need in wanted if need in _missing()))
