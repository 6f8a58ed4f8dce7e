"""The Zipf distribution of lock names."""

from __future__ import annotations

import random
from collections import Counter

import pytest

from loadtests.locust.zipf import Zipf


def test_name_of_rank_k_is_drawn_k_times_less_often_than_the_first() -> None:
    rng, zipf = random.Random(7), Zipf(100, 1.0)
    drawn = Counter(zipf.draw(rng) for _ in range(100_000))
    assert set(drawn) <= set(range(100))
    for rank in (1, 3, 9):
        assert drawn[0] / drawn[rank] == pytest.approx(rank + 1, rel=0.1)


def test_distribution_of_one_name_always_draws_it() -> None:
    assert Zipf(1, 1.1).draw(random.Random(1)) == 0


@pytest.mark.parametrize(("count", "exponent"), [(0, 1.0), (10, 0.0)])
def test_invalid_count_or_exponent_is_rejected(count: int, exponent: float) -> None:
    with pytest.raises(ValueError, match="count must be at least 1"):
        Zipf(count, exponent)
