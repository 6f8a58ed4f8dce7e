"""Decides what waits for a copy of the history. It reads no clock and keeps no state.

Only a recorder that advances is waited for, so each wait ends ``HISTORY_STALL_S`` after the last progress.
"""

from __future__ import annotations

from collections.abc import Mapping

from holdfast_common.protocol.admin.cluster import Waiting
from holdfast_common.protocol.history import count_missing, merge_marks
from holdfast_common.protocol.layout import GroupLayout
from holdfast_common.protocol.limits import HISTORY_STALL_S
from holdfast_common.protocol.zones import format_numbers
from holdfast_common.servers.health import describe_recorder

from .messages import HistorySteps, NodeReport, RecorderReport


class HistoryPlan:
    """The plan for one round of the controller. ``meta`` is the layout of the meta group.

    An outgoing voter stays until a wanted one is complete. Then its recorder is retired, and it stays until its last
    rows have been copied too.
    """

    def __init__(self, meta: GroupLayout, reports: Mapping[int, NodeReport]) -> None:
        self._group = meta.group
        self._all = {node: each.recorder for node, each in sorted(reports.items()) if each.recorder is not None}
        self._wanted = {node: each for node, each in self._all.items() if node in meta.wanted_voters}
        self._outgoing = {node: each for node, each in self._all.items() if node in meta.outgoing}
        self._has_complete_copy = any(each.is_complete for each in self._wanted.values())
        self._copying = {node: each for node, each in self._wanted.items() if each.is_advancing}

    def _is_needed(self, outgoing: RecorderReport) -> bool:
        """Return whether an outgoing voter has rows that are still being copied to the wanted voters."""
        if not self._has_complete_copy:
            return bool(self._copying) and (bool(outgoing.marks) or _is_starting(outgoing))
        if not outgoing.marks or (outgoing.retiring_s or 0) > HISTORY_STALL_S:
            return False
        kept = merge_marks(each.marks or {} for each in self._wanted.values())
        return not outgoing.is_retired or count_missing(kept, outgoing.marks) > 0

    def steps(self, *, is_meta_group_waiting: bool) -> HistorySteps:
        is_starting = any(map(_is_starting, self._all.values()))
        return HistorySteps(
            None if is_starting else merge_marks(each.marks or {} for each in self._all.values()),
            tuple(
                node for node, each in self._outgoing.items() if self._has_complete_copy or each.retiring_s is not None
            ),
            is_meta_group_waiting,
        )

    def waiting(self) -> list[Waiting]:
        """Return the progress of the copies to the wanted voters, as one obstacle or none."""
        sources = {node for node, each in self._all.items() if each.marks or _is_starting(each)}
        statuses = {
            node: each.status for node, each in self._copying.items() if each.status is not None and sources - {node}
        }
        nodes = ", ".join(f"node {node} ({status.percent} %)" for node, status in statuses.items())
        return [Waiting(self._group, "catching_up", f"the history is being copied to {nodes}")] if nodes else []

    def obstacle(self) -> Waiting | None:
        """Return why the meta group must keep its outgoing voters, or None if it need not."""
        needed = [node for node, each in self._outgoing.items() if self._is_needed(each)]
        if not needed:
            return None
        nodes = format_numbers("node", needed)
        return Waiting(self._group, "catching_up", f"group {self._group} keeps {nodes} until the history is copied")

    def warnings(self) -> list[str]:
        """Describe the wanted voters that lack the history, although nothing waits for them."""
        return [
            describe_recorder(node, each.status)
            for node, each in self._wanted.items()
            if each.status is not None and each.status.state in ("stopped", "incomplete")
        ]


def _is_starting(recorder: RecorderReport) -> bool:
    """Return whether a recorder that should work has yet to report its rows."""
    return recorder.marks is None and recorder.is_advancing and recorder.status is not None
