"""Run the contract's cases for a tenant in a second pool, whose groups are not numbered from 1."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from holdfast.cluster import Shape
from tests.support.second_pool import TwoPools

from .test_contract import front, test_every_interface_returns_expected_results  # noqa: F401 - collected here too

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def cluster() -> Iterator[TwoPools]:
    with TwoPools(Shape(1, 2, 1), groups=2) as cluster:
        yield cluster
