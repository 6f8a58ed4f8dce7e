"""Compare the name index with a plain list."""

from __future__ import annotations

from random import Random

import pytest

from holdfast_shard.machine.table import name_index
from holdfast_shard.machine.table.name_index import NOT_FOUND, NameIndex


@pytest.mark.parametrize("page_max", [2, 16, 512])
def test_index_matches_linear_scan(page_max: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(name_index, "PAGE_MAX", page_max)
    rng, index, entries = Random(page_max), NameIndex(), []
    for order in range(1, 1500):
        name = "".join(rng.choices("a/0:;", k=rng.randrange(1, 4)))
        if entries and rng.random() < (0.3 if order < 700 else 0.75):
            index.remove(entries.pop(rng.randrange(len(entries))))
        else:
            entries.append((name, order))
            index.add(entries[-1])
        prefix, low = name[:-1] + rng.choice("/:"), rng.randrange(order)
        under = [number for other, number in entries if other.startswith(prefix)]
        assert index.earliest_under(prefix) == min(under, default=NOT_FOUND)
        assert index.between(prefix, low, low + 300, 5) == [number for number in under if low < number < low + 300][:5]
        assert index.earliest_at(name) == min((number for other, number in entries if other == name), default=NOT_FOUND)
