"""The table of ways and guarantees in ``docs/guide/guarantees.md``. ``python -m tests.system.holders.page`` prints
it."""

from __future__ import annotations

from .matrix import combinations
from .ways import WAYS, Trait

GUARANTEES = ("one holder", "tokens", "durable", "once", "order", "errors", "losses", "kept")


def scenario_counts() -> dict[str, list[int]]:
    """Return for each row how many scenarios check each guarantee in all of the row's variants."""
    runs = combinations()
    counts = {}
    for row in dict.fromkeys(way.row for way in WAYS):
        shared = set.intersection(*({s for s, played in runs if played is way} for way in WAYS if way.row == row))
        numbers = range(1, len(GUARANTEES) + 1)
        counts[row] = [sum(number in scenario.guarantees for scenario in shared) for number in numbers]
        if any(way.has(Trait.HANG_UP) for way in WAYS if way.row == row):
            counts[row][GUARANTEES.index("kept")] = 0  # The guarantee excludes this mode.
    return counts


def table() -> str:
    head = "| way | " + " | ".join(f"{number}. {name}" for number, name in enumerate(GUARANTEES, 1)) + " |"
    rule = "|---|" + "---:|" * len(GUARANTEES)
    rows = [f"| {row} | {' | '.join(str(n or '-') for n in counts)} |" for row, counts in scenario_counts().items()]
    return "\n".join([head, rule, *rows]) + "\n"


if __name__ == "__main__":
    print(table(), end="")
