"""Tracks the grants that were taken with ``now=True``. Only their holders may rely on a lock that another client
holds."""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass
from math import inf

from tests.simulation.world import World


@dataclass(frozen=True, slots=True)
class _Robbery:
    tokens: range
    at: float


class Robberies:
    def __init__(self, world: World) -> None:
        self._world = world
        self._robberies: defaultdict[str, list[_Robbery]] = defaultdict(list)
        self._requested: dict[tuple[str, int], float] = {}
        """When the acquire of each grant was called, by name and token."""

    def add(self, name: str, tokens: range) -> None:
        """Record that a log entry has just ended a hold at once. A delegated hold has many tokens."""
        self._robberies[name].append(_Robbery(tokens, self._world.now))
        self._world.note(f"{name} is taken at once from the holder of {tokens}")
        self._world.count("state: delegated hold taken at once" if len(tokens) > 1 else "state: hold taken at once")

    def granted(self, name: str, token: int, requested_at: float) -> None:
        self._requested.setdefault((name, token), requested_at)
        if name in self._robberies:
            self._world.count("state: granted after a hold was taken at once")

    def is_robbed(self, name: str, token: int) -> bool:
        """Return whether this grant was taken with ``now``. An agent's later grants from the same range do not
        count."""
        requested_at = self._requested.get((name, token), -inf)
        return any(
            token in robbery.tokens and (len(robbery.tokens) == 1 or requested_at <= robbery.at)
            for robbery in self._robberies.get(name, ())
        )
