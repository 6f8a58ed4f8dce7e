"""The courier's copying of rows between recorders."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing, suppress
from typing import Final

from holdfast_common.protocol.history import (
    Erase,
    Export,
    Exported,
    ExportedRecords,
    ExportRecords,
    Failure,
    Import,
    ImportRecords,
    Position,
    Progress,
    Prune,
    RecordKind,
    count_missing,
    merge_marks,
)
from holdfast_common.protocol.limits import HISTORY_STALL_S

from ..meta.directory import Directory
from .recorders import HistoryFailed, Recorders

BYTES_PER_S: Final = 16_000_000
"""The highest rate at which a recorder receives copies."""
PIECE_S: Final = 10.0
"""The time for which the courier waits until a recorder has read or stored a piece."""
FIRST_KINDS: Final = (RecordKind.USAGE, RecordKind.HOURLY_USAGE, RecordKind.CLUSTER_STATE, RecordKind.EVENT)
FIRST_KINDS_SHARE: Final = 0.1
"""The records that a recorder gets before all other rows, if it lacks more than this part of the history."""
CHANGE_POLL_S: Final = 0.5
"""The time between two copies while the cluster may be waiting for them."""


class Copier:
    """Fills each recorder in a task of its own, so that a long copy does not delay the others."""

    def __init__(self, recorders: Recorders) -> None:
        self._recorders = recorders
        self._task: asyncio.Task[None] | None = None
        self._fills: dict[int, asyncio.Task[None]] = {}
        self._has_first_kinds: set[int] = set()
        """The recorders that have received ``FIRST_KINDS`` in a copy that is still unfinished."""

    def start(self, is_courier: Callable[[], bool]) -> None:
        self._task = asyncio.create_task(self._follow_changes(is_courier), name="follow recorders")

    async def _follow_changes(self, is_courier: Callable[[], bool]) -> None:
        """Copy between the rounds too, during a long copy and for a while after it or a change of the nodes."""
        loop, known, until_s = asyncio.get_running_loop(), None, 0.0
        while True:
            await asyncio.sleep(CHANGE_POLL_S)
            present = self._recorders.able, self._recorders.meta_layout
            if present != known or self._has_first_kinds & self._fills.keys():
                known, until_s = present, loop.time() + HISTORY_STALL_S
            if loop.time() < until_s and is_courier():
                await self.copy()

    async def copy(self) -> None:
        """Start to give each recorder the changes that the others have now, and let former ones erase their files."""
        recorders = self._recorders
        if len(recorders.able) < 2:
            return
        states = await recorders.survey(recorders.able, with_marks=True)
        marks = {node: state.marks for node, state in states.items()}
        active = [node for node, state in states.items() if not state.is_retired]
        everything = merge_marks(marks.values())
        for node in active:
            if node not in self._fills and count_missing(marks[node], everything):
                self._fills[node] = asyncio.create_task(self._fill(node, states), name="copy history")
        for node in sorted(states.keys() - {*active, *recorders.members}):
            if active and not any(count_missing(marks[each], marks[node]) for each in active):
                with suppress(HistoryFailed):
                    await recorders.ask(node, Erase(marks[node]), type(None))

    async def _fill(self, target: int, states: dict[int, Progress]) -> None:
        """Copy each change from the largest recorder that has it, because a smaller one may have evicted its row.

        A failure ends the copy. The next one uses the recorders that respond by then.
        """
        try:
            marks = states[target].marks
            sources = {node: state for node, state in states.items() if node != target}
            everything = merge_marks(state.marks for state in states.values())
            is_far_behind = count_missing(marks, everything) > FIRST_KINDS_SHARE * sum(everything.values())
            if is_far_behind and target not in self._has_first_kinds:
                await self._store(target, self._first_records(sources))
                self._has_first_kinds.add(target)
            for source in sorted(sources, key=lambda node: -sum(sources[node].bytes_by_kind.values())):
                for writer, through in sorted(sources[source].marks.items()):
                    if not await self._store(target, self._changes(source, writer, marks.get(writer, 0), through)):
                        return
                marks = merge_marks((marks, sources[source].marks))
            self._has_first_kinds.discard(target)
        finally:
            del self._fills[target]

    async def _first_records(self, sources: dict[int, Progress]) -> AsyncGenerator[ImportRecords]:
        for kind in FIRST_KINDS:
            _, source = max((state.bytes_by_kind.get(kind, 0), node) for node, state in sources.items())
            after: Position | None = (0, 0, 0)
            while after is not None:
                piece = await self._recorders.ask(source, ExportRecords(kind, after), ExportedRecords, PIECE_S)
                yield ImportRecords(piece.rows)
                after = piece.last

    async def _changes(self, source: int, writer: int, after: int, through: int) -> AsyncGenerator[Import]:
        while after < through:
            piece = await self._recorders.ask(source, Export(writer, after), Exported, PIECE_S)
            if piece.through <= after:
                raise HistoryFailed(Failure.REJECTED, "the source has lost its file")
            yield Import(piece.rows)
            after = piece.through

    async def _store(self, target: int, pieces: AsyncGenerator[Import | ImportRecords]) -> bool:
        """Send each piece while the source reads the next. Return whether all have been stored."""
        try:
            async with aclosing(pieces):
                piece = await anext(pieces, None)
                while piece is not None:
                    async with asyncio.TaskGroup() as tasks:
                        tasks.create_task(self._recorders.ask(target, piece, type(None), PIECE_S))
                        tasks.create_task(asyncio.sleep(len(piece.rows) / BYTES_PER_S))
                        piece = await anext(pieces, None)
        except* HistoryFailed:
            is_stored = False
        else:
            is_stored = True
        return is_stored

    async def close(self) -> None:
        tasks = [task for task in (self._task, *self._fills.values()) if task is not None]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


async def prune_tenants(recorders: Recorders, directory: Directory, before_ms: int) -> None:
    """Remove the records of deleted tenants. Tenants from ``before_ms`` on may be unknown to this router."""
    if directory.is_fresh:
        prune = Prune([(tenant.number, tenant.created_ms) for tenant in directory.tenants.values()], before_ms)
        for node in recorders.working:
            with suppress(HistoryFailed):
                await recorders.ask(node, prune, type(None))
