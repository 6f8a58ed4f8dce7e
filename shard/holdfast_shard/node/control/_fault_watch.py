"""Notices in the controller's surveys that a node or a leader has failed. It reads no clock."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from math import inf

from .messages import Transfer


class FaultWatch:
    """Records when a node last stopped responding, or a group got a leader that the controller had not chosen."""

    def __init__(self) -> None:
        self._silent: set[int] = set()
        self._leaders: dict[int, int] = {}
        self._targets: dict[int, int] = {}
        self.fault_at = -inf

    def observe(self, silent: set[int], leaders: Mapping[int, int], now: float) -> None:
        """Compare the result of a survey with the previous ones."""
        if silent - self._silent:
            self.fault_at = now
        self._silent = silent
        for group, leader in leaders.items():
            if leader != self._leaders.get(group, leader) and leader != self._targets.pop(group, None):
                self.fault_at = now
        self._leaders.update(leaders)

    def expect(self, transfers: Iterable[Transfer]) -> None:
        self._targets.update((each.group, each.target) for each in transfers)
