"""A scenario in which two successive lock holders add to a total in a store, while the first one is paused."""

from __future__ import annotations

import random
from typing import Protocol

from holdfast.fencing import TokenTooOld

RUNS = 100
ORDERS = ("rRwW", "rRWw", "RrwW", "RrWw")
"""The orders in which the two holders read and write. Lower-case letters stand for the paused holder."""


class Total(Protocol):
    """A number in a store, as a holder with ``token`` reads and writes it."""

    def read(self, token: int) -> int: ...

    def write(self, value: int, token: int) -> None: ...


def wrong_totals(total: Total, runs: int = RUNS) -> int:
    """In how many runs the store ends with another total than its writers were told.

    The paused holder reads before the next one writes, and writes after that one has read. So every run ends wrong
    unless the store refuses it. Four runs meet each order.
    """
    newest, wrong = 1, 0
    for seed in range(runs):
        chance = random.Random(seed)
        paused = newest + chance.choice([1, 9, 2**40, 2**55])  # a hundred such steps stay below 2**63
        newest = paused + chance.choice([1, 2**20])
        expected = total.read(paused)
        seen = dict.fromkeys((paused, newest), expected)
        for step in ORDERS[seed % len(ORDERS)]:
            token, amount = (paused, 1) if step.islower() else (newest, 1000)
            try:
                for _ in range(chance.choice([1, 1, 3])):  # clients try again when an answer was lost
                    if step in "rR":
                        seen[token] = total.read(token)
                    else:
                        total.write(seen[token] + amount, token)
                expected += amount if step in "wW" else 0
            except TokenTooOld as error:
                if (error.token, error.newest) != (paused, newest):
                    raise
        wrong += total.read(newest) != expected
    return wrong
