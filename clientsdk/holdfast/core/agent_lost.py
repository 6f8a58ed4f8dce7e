"""The table of the lost locks of a process that holds them through the agent.

This module must not be compiled, because a weak reference must not point to an instance of a compiled class.
"""

from __future__ import annotations

import weakref
from functools import partial
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from .agent_hold import AgentHold


class Anchor:
    """The target of the weak reference to a hold."""

    __slots__ = ("__weakref__", "hold")

    def __init__(self, hold: AgentHold) -> None:
        self.hold = hold


class LostHolds:
    """The lost holds by name and token. The table does not keep them alive."""

    def __init__(self) -> None:
        self._anchors: dict[tuple[str, int], weakref.ref[Anchor]] = {}

    def __bool__(self) -> bool:
        return bool(self._anchors)

    def add(self, hold: AgentHold) -> Anchor:
        """Add the hold. It stays in the table for as long as it keeps the returned anchor."""
        key, anchor = (hold.name, hold.token), Anchor(hold)
        # Not a WeakValueDictionary, whose callback is Python code (see the docstring of holdfast.core.agent).
        self._anchors[key] = weakref.ref(anchor, partial(self._anchors.pop, key))
        return anchor

    def get(self, key: tuple[str, int]) -> AgentHold | None:
        reference = self._anchors.get(key)
        anchor = None if reference is None else reference()
        return None if anchor is None else anchor.hold

    def discard(self, key: tuple[str, int]) -> None:
        self._anchors.pop(key, None)

    def holds(self) -> list[AgentHold]:
        anchors = [reference() for reference in [*self._anchors.values()]]
        return [anchor.hold for anchor in anchors if anchor is not None]
