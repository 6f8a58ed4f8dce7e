"""The courier's choice of sources, with real recorders in the test's process."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from holdfast_common.protocol.history import Export, Failure, Probe, Progress, Record, RecordKind, Request
from holdfast_common.protocol.limits import HISTORY_BYTES_MIN
from holdfast_router.history.copying import Copier
from holdfast_router.history.recorders import NO_RESPONSE, HistoryFailed
from tests.shard.recorder.store import START_MS, Store

LARGE, SMALL, NEW = 1, 2, 3


class Recorders:
    def __init__(self, root: Path) -> None:
        self.stores = {LARGE: Store(root / "large"), SMALL: Store(root / "small", HISTORY_BYTES_MIN)}
        self.stores[NEW] = Store(root / "new")
        self.able = self.members = list(self.stores)
        self.hangs_on_export: int | None = None
        self.timeouts = 0

    async def survey(self, nodes: list[int], *, with_marks: bool) -> dict[int, Progress]:
        responding = (node for node in nodes if not (self.timeouts and node == self.hangs_on_export))
        return {node: self.stores[node].ask(Probe(with_marks), Progress) for node in responding}

    async def ask(self, node: int, request: Request, result: Any, _timeout_s: float) -> Any:
        if node == self.hangs_on_export and isinstance(request, Export):
            self.timeouts += 1
            raise HistoryFailed(Failure.UNKNOWN, NO_RESPONSE)
        return self.stores[node].ask(request, result)

    async def fill_new_recorder(self) -> None:
        copier = Copier(self)
        try:
            async with asyncio.timeout(30):
                while self.stores[NEW].marks != self.stores[LARGE].marks:
                    await copier.copy()
                    await asyncio.sleep(0.01)
        finally:
            await copier.close()


@pytest.fixture
def recorders(tmp_path: Path) -> Iterator[Recorders]:
    recorders = Recorders(tmp_path)
    yield recorders
    for store in recorders.stores.values():
        store.recorder.close()


@pytest.mark.parametrize("kind", [RecordKind.USAGE, RecordKind.LOSS])
async def test_new_recorder_gets_the_rows_that_one_source_has_evicted(recorders: Recorders, kind: int) -> None:
    large, small, new = recorders.stores.values()
    large.add(Record(kind, 1, START_MS, bytes(HISTORY_BYTES_MIN // 2000), str(number)) for number in range(180))
    small.copy_from(large)
    assert small.marks == large.marks
    assert "0" not in small.names(kind)
    await recorders.fill_new_recorder()
    assert "0" in new.names(kind)


@pytest.mark.parametrize("hung", [LARGE, SMALL])
async def test_source_that_hangs_costs_one_timeout_and_not_one_per_writer(recorders: Recorders, hung: int) -> None:
    large, small, _ = recorders.stores.values()
    for _ in range(3):
        large.restart()
        large.add([Record(RecordKind.LOSS, 1, START_MS, b"")])
    small.copy_from(large)
    recorders.hangs_on_export = hung
    await recorders.fill_new_recorder()
    assert recorders.timeouts <= 1
