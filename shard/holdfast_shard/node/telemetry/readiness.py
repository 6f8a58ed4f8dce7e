"""The readiness probes of a node, which show that a rolling restart may stop the next node (``eligibility.py``)."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Mapping
from typing import Final

from holdfast_common.protocol.layout import Layout
from holdfast_common.protocol.messages import META_GROUP
from holdfast_common.servers.health import CATCH_UP_S
from holdfast_shard.node.control.eligibility import has_applied, leader_commit
from holdfast_shard.raft.replica import Replica

POLL_S: Final = 0.05
VOTERS_STABLE_S: Final = 2.0
"""The time without a change of voters after which a node that shares its machine first becomes ready."""


class VoterChanges:
    """Notices when groups change their voters. While a replica moves within a machine, that has two of four voters."""

    def __init__(self, layout: Layout, now: Callable[[], float]) -> None:
        self._now = now
        self._voters = [group.voters for group in layout.groups]
        self._changed_at = now()

    def observe(self, layout: Layout) -> None:
        voters = [group.voters for group in layout.groups]
        if voters != self._voters:
            self._voters, self._changed_at = voters, self._now()

    @property
    def is_recent(self) -> bool:
        return self._now() - self._changed_at < VOTERS_STABLE_S


def why_not_voting(node: int, layout: Layout, *, is_meta_group_delayed: bool = False) -> str:
    """Return why the node does not vote yet wherever it should, or an empty string if it does.

    A node does not wait for the meta group while that keeps its old voters for a copy of the history.
    """
    pending = [group.group for group in layout.groups if node in group.newcomers]
    if is_meta_group_delayed and pending == [META_GROUP]:
        return ""
    if pending:
        return f"the node does not vote yet in groups {pending}"
    node_layout = layout.node(node)
    return "the node is joining" if node_layout is None or node_layout.state == "joining" else ""


async def why_unready(replicas: Mapping[int, Replica], groups: Iterable[int]) -> str:
    """Return why the node has not caught up, or an empty string. ``groups`` are those in which it should vote.

    Its replica of each must apply, within ``CATCH_UP_S``, what the leader had committed at the start.
    ``replicas`` may change meanwhile.
    """
    commits = {group: leader_commit(replicas[group]) if group in replicas else None for group in groups}
    if leaderless := [group for group, commit in commits.items() if commit is None]:
        return f"no leader is known in groups {leaderless}"
    behind: list[int] = []
    for _ in range(round(CATCH_UP_S / POLL_S)):
        behind = [
            group
            for group, commit in commits.items()
            if group in replicas and not has_applied(replicas[group], commit or 0)
        ]
        if not behind:
            return ""
        await asyncio.sleep(POLL_S)
    return f"the node is catching up in groups {behind}"
