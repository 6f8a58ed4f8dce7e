"""The history of a cluster whose servers restart and fail, with real rounds on the simulated clock."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from holdfast_common.protocol.history import FindPoints, Point, Series
from holdfast_shard.recorder import file, service
from holdfast_shard.recorder.file import HistoryFile
from holdfast_shard.recorder.service import Recorder
from tests.simulation.geography import FAR
from tests.simulation.test_readiness import Scene, started

TENANT = 1
pytestmark = pytest.mark.long


class InlineRecorder:
    """Runs the real recorder in its node's process."""

    def __init__(self, directory: Path, context: Callable[[], tuple[int, int]]) -> None:
        directory.mkdir(exist_ok=True)
        self.recorder = Recorder(HistoryFile(directory, 64 << 20, pytest.fail))
        self._context = context

    def start(self) -> None:
        self.send(b"", lambda _: None)

    def send(self, body: bytes, respond: Callable[[bytes], None]) -> None:
        respond(self.recorder.handle(body, *self._context()))

    async def close(self) -> None:
        self.recorder.close()


class History:
    def __init__(self, scene: Scene, root: Path) -> None:
        self.scene = scene
        self.recorders: list[InlineRecorder] = []
        for machine in scene.nodes:
            machine.new_recorder = lambda context, name=machine.host: self._new_recorder(root / name, context)
            scene.restart(machine)
        scene.within(25)
        self.since_ms = self.router.history.outbox.now_ms()

    def _new_recorder(self, directory: Path, context: Callable[[], tuple[int, int]]) -> InlineRecorder:
        self.recorders.append(InlineRecorder(directory, context))
        return self.recorders[-1]

    @property
    def router(self) -> Any:
        return self.scene.routers[0].router

    def count_in_every_server(self) -> None:
        servers = [each.router for each in self.scene.routers] + [each.node for each in self.scene.nodes]
        for server in servers:
            server.history.outbox.add_point(TENANT, Point({"admitted": 1}))

    def call(self, coroutine: Any) -> Any:
        results = []

        async def run() -> None:
            results.append(await coroutine)

        self.scene.routers[0].process.spawn(run(), "query")
        assert self.scene.within(10, lambda: results)
        return results[0]

    def series(self, node: int = 0) -> Series:
        """Query the recorder of a node, or else the one that the router chooses."""
        owner = TENANT, self.router.directory.tenants[TENANT].created_ms
        query = FindPoints(0, owner, self.since_ms, self.router.history.outbox.now_ms())
        recorders = self.router.history.recorders
        return self.call(recorders.ask(node, query, Series) if node else recorders.query(query, Series))


def total(series: Series) -> int:
    return sum(step.point.counts.get("admitted", 0) for step in series.steps)


@pytest.fixture
def history(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[History]:
    for module in (file, service):  # A recorder's own work takes no simulated time.
        monkeypatch.setattr(module, "time", SimpleNamespace(monotonic=float, process_time=float))
    with started(2) as scene:
        history = History(scene, tmp_path)
        yield history
    for each in history.recorders:
        each.recorder.close()


def test_rolling_restart_of_all_servers_loses_nothing_and_leaves_no_gap(history: History) -> None:
    scene = history.scene
    for machine in (*scene.nodes, *scene.routers):
        history.count_in_every_server()
        scene.restart(machine)
        scene.within(4)
    scene.within(35)
    for node in (1, 2, 3):
        series = history.series(node)
        assert (total(series), series.gaps) == (25, [])


@pytest.mark.parametrize("step_s", [7200, -7200])
def test_history_follows_a_correction_of_all_clocks(history: History, step_s: int) -> None:
    scene = history.scene
    before_ms = history.since_ms
    for machine in (*scene.nodes, *scene.routers):
        machine.set_wall(step_s)
    scene.within(4)
    history.since_ms = history.router.history.outbox.now_ms()
    assert history.since_ms == pytest.approx(before_ms + 1000 * (step_s + 4), abs=1000)
    history.count_in_every_server()
    scene.within(25)
    series = history.series()
    assert (total(series), series.gaps) == (5, [])
    assert 0 <= history.router.history.outbox.now_ms() - series.through_ms <= 12_000
    if step_s > 0:  # The machines may have slept.
        history.since_ms = before_ms
        (gap,) = history.series().gaps
        assert (gap.cause, gap.to_ms - gap.from_ms) == ("all", pytest.approx(1000 * step_s, abs=3000))


@pytest.mark.parametrize("error_s", [1000 * 86_400, -7200])
def test_wrong_host_of_meta_leader_and_routers_neither_misdates_nor_erases(history: History, error_s: int) -> None:
    scene = history.scene
    history.count_in_every_server()
    scene.within(15)
    leader = next(node for node in scene.nodes if node.replicas[0].ready)
    for machine in (leader, *scene.routers):
        machine.set_wall(error_s)
    scene.within(4)
    history.count_in_every_server()
    scene.within(15)
    scene.restart(leader)
    scene.within(35)
    for node in scene.nodes:
        series = history.series(node.number)
        assert (total(series), series.gaps) == (10, [])
        assert node.node.clocks.ahead_s() == pytest.approx(error_s if node is leader else 0, abs=0.1)


def test_clock_offset_excludes_the_delay_between_distant_nodes() -> None:
    with started(1, FAR) as scene:
        scene.within(10)
        assert [node.node.clocks.ahead_s() for node in scene.nodes] == pytest.approx([0] * 3, abs=0.05)  # Clocks drift.


def test_lost_node_takes_at_most_20_s_with_it_which_show_as_a_gap(history: History) -> None:
    history.count_in_every_server()
    history.scene.within(20)
    lost_ms = history.router.history.outbox.now_ms()
    history.scene.nodes[history.router.history.recorders.working[0] - 1].kill()
    history.scene.within(40)
    series = history.series()
    (gap,) = series.gaps
    assert (total(series), gap.cause) == (5, "node")
    assert lost_ms - 20_000 <= gap.from_ms <= lost_ms <= gap.to_ms
