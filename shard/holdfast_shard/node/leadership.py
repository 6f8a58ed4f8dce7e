"""Logs and counts the leader changes in the groups of a node."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterable
from typing import Final

from holdfast.protocol.messages import GroupRole

LEADERLESS_S: Final = 3.0
"""The time without a leader after which a warning is logged. An election is much faster if a quorum is reachable."""

log = logging.getLogger("holdfast.node")


class LeadershipLog:
    def __init__(self, node: int, groups: Iterable[int] = ()) -> None:
        self._node = node
        self._loop = asyncio.get_running_loop()
        self._waiting: dict[int, asyncio.TimerHandle] = {}
        """The pending warning timers of the groups that have no leader."""
        self._reported: set[int] = set()
        """The groups that have been logged as having no leader."""
        self._led_terms: dict[int, int] = {}
        """The last term in which each group had a known leader."""
        self.changes = dict.fromkeys(groups, 0)
        """The number of leader changes in each group since its first known leader."""
        for group in groups:
            self._wait(group)

    def changed(self, before: GroupRole | None, now: GroupRole) -> None:
        self.changes.setdefault(now.group, 0)
        led = before is not None and before.node == self._node
        if now.node == self._node and not led:
            log.info("elected as leader", extra={"group": now.group, "term": now.term})
        elif led and now.node != self._node:
            log.info("no longer leader", extra={"group": now.group, "term": now.term, "leader": now.node or None})
        if now.node == 0:
            self._wait(now.group)
            return
        # A term has at most one leader, so losing and regaining contact within a term is not a leader change.
        self.changes[now.group] += self._led_terms.get(now.group, now.term) != now.term
        self._led_terms[now.group] = now.term
        if now.group in self._waiting:
            self._waiting.pop(now.group).cancel()
        if now.group in self._reported:
            self._reported.remove(now.group)
            log.info("the group has a leader again", extra={"group": now.group, "leader": now.node})

    def remove(self, group: int) -> None:
        """Forget a group whose replica was deleted."""
        if group in self._waiting:
            self._waiting.pop(group).cancel()
        self._reported.discard(group)
        self._led_terms.pop(group, None)
        self.changes.pop(group, None)

    def _wait(self, group: int) -> None:
        if group not in self._waiting and group not in self._reported:
            self._waiting[group] = self._loop.call_later(LEADERLESS_S, self._report, group)

    def _report(self, group: int) -> None:
        del self._waiting[group]
        self._reported.add(group)
        log.warning("the group has no leader: most of its nodes are down or cannot be reached", extra={"group": group})

    def close(self) -> None:
        for timer in self._waiting.values():
            timer.cancel()
