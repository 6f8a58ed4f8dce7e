"""The controller's part in the moves of levels 5 to 10, in which a busy name keeps its whole slot in the source.

A pool moves in this way until its slot table allows splits. ``machine/moves/whole_slots.py`` is the groups' part.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from holdfast_common.protocol.admin.cluster import Waiting
from holdfast_common.protocol.layout import Layout
from holdfast_shard.machine.meta_state.slot_moves import Move
from holdfast_shard.machine.move_records import ExportSlots, MoveStatus, PauseSlots

TABLE_PROPAGATION_S: Final = 1.0
"""The time that routers get to learn a new slot table before the claims of release 0.4.0 are ended."""
PINNED_TEXT: Final = (
    "but locks are held or awaited there: to move them anyway, run 'holdfast upgrade' and repeat 'holdfast cluster set "
    "--groups'"
)


def source_steps(move: Move, layout: Layout) -> tuple[PauseSlots, ExportSlots]:
    return (
        PauseSlots(move.number, move.slots, layout.pause_ms, layout.end_old_claims),
        ExportSlots(move.number, move.slots, layout.end_old_claims),
    )


def old_claims_obstacle(group: int, status: MoveStatus, layout: Layout) -> Waiting | None:
    if not status.old_claims or layout.end_old_claims:
        return None
    keys = ", ".join(sorted({key or f"of tenant {tenant}" for tenant, key in status.old_claims}))
    return Waiting(
        group,
        "old_claims",
        f"group {group} keeps its slots, because clients whose claims cannot follow a move have used it "
        f"(API key {keys}): upgrade or stop them, and wait ten minutes",
    )


class OldClaims:
    def __init__(self) -> None:
        self._seen_at: dict[tuple[int, int], float] = {}
        """The time at which each (group, finished move) was first seen to have old claims to end."""

    def due(self, statuses: Mapping[int, MoveStatus], open_move: Move | None, now: float) -> dict[int, int]:
        """Return the groups that should now end their old claims, each with the finished move that requires it."""
        pending = [(group, each.claims_to_end) for group, each in statuses.items() if each.claims_to_end]
        finished = [pair for pair in pending if open_move is None or pair[1] < open_move.number]
        self._seen_at = {pair: self._seen_at.get(pair, now) for pair in finished}
        return dict(pair for pair, seen_at in self._seen_at.items() if now - seen_at >= TABLE_PROPAGATION_S)
