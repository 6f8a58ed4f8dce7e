"""Tests that a server's long-lived objects are frozen, so that the garbage collector does not rescan them."""

from __future__ import annotations

import ctypes
import subprocess
import sys

import pytest

from holdfast_common.servers.heap import HeapSize

pytestmark = pytest.mark.suite("test-integration")

PROGRAM = """
import asyncio
import gc
from holdfast_common.servers.process import THRESHOLDS, freezing_new_objects, tune_collector


def held(count):
    return [[number] for number in range(count)]


class Cycle:
    alive = 0

    def __init__(self):
        self.me = self
        Cycle.alive += 1

    def __del__(self):
        Cycle.alive -= 1


async def main():
    Cycle()
    with freezing_new_objects():
        assert Cycle.alive == 0, "earlier garbage is collected first"
        runs = gc.get_stats()
        loaded = held(100_000)
    assert gc.get_stats() == runs and gc.isenabled(), "the state is not scanned"
    assert not any(each is loaded for each in gc.get_objects()), "the state is frozen"
    tune_collector()
    assert gc.get_threshold() == THRESHOLDS
    kept = gc.get_freeze_count()
    loaded.clear()
    assert gc.get_freeze_count() < kept - 90_000, "frozen objects are still freed"
    for _ in range(10):
        Cycle()
    gc.collect()
    assert Cycle.alive == 0, "young garbage is still collected"


asyncio.run(main())
"""

TURNOVER = """
import asyncio
import gc
from holdfast_common.servers import process


async def main():
    rows = [[number] for number in range(2 * process.UNFROZEN_MAX)]
    process.TURNOVER_CHECK_S = 0.01
    process.tune_collector(has_large_state=True)
    for _ in range(2):
        runs = gc.get_stats()
        for number in range(len(rows)):
            rows[number] = [number]
        assert gc.get_stats() == runs and len(gc.get_objects()) >= len(rows), "the collector misses the new rows"
        async with asyncio.timeout(20):
            while len(gc.get_objects()) > process.UNFROZEN_MAX:
                await asyncio.sleep(0.01)
    runs = gc.get_stats()
    await asyncio.sleep(5 * process.TURNOVER_CHECK_S)
    assert gc.get_stats() == runs, "a state that does not change is left alone"


asyncio.run(main())
"""

GROWTH = """
import asyncio
import gc
import weakref
from holdfast_common.servers import process


class Cycle:
    def __init__(self):
        self.me = self


async def main():
    process.TURNOVER_CHECK_S = process.BUSY_CHECK_S = 3600
    process.tune_collector(has_large_state=True)
    scanned, rows, cycles = [], [], []
    gc.callbacks.append(lambda *_: scanned.append(len(gc.get_objects())))
    for _ in range(200):
        rows += [[number] for number in range(1000)]
        cycles.append(weakref.ref(Cycle()))
        await asyncio.sleep(0)
    assert max(scanned) < 2 * process.UNFROZEN_MAX, max(scanned)
    gc.collect()
    assert not any(cycle() for cycle in cycles), "garbage was frozen"


asyncio.run(main())
"""

UNTRACKED_ROWS = """
import asyncio
import gc
from holdfast_common.servers import process


async def main():
    process.tune_collector(has_large_state=True)
    buckets = [list(range(1000)) for _ in range(200)]
    async with asyncio.timeout(20):
        while any(each is buckets[-1] for each in gc.get_objects()):
            await asyncio.sleep(0.01)


asyncio.run(main())
"""

FROZEN_CYCLES = """
import asyncio
import gc
import weakref
from holdfast_common.servers import process


class Cycle:
    def __init__(self):
        self.me, self.data = self, {data}


async def main():
    state = [str(number) for number in range({state})]
    process.TURNOVER_CHECK_S, process.MEASURING_SHARE_MAX = 0, float("inf")
    process.tune_collector(has_large_state={is_node})
    cycles, peak = weakref.WeakSet(), 0
    for _ in range(100):
        cycles.add(Cycle())
        gc.freeze()
        peak = max(peak, len(cycles))
        await asyncio.sleep(0.001)
    assert {expected}, peak


asyncio.run(main())
"""

BAD_CALLER = """
import asyncio
import gc
from holdfast_common.protocol.stream import Connection


async def main():
    gc.disable()
    closed = asyncio.Event()
    server = await asyncio.get_running_loop().create_server(
        lambda: Connection(lambda *_: None, lambda *_: closed.set()), "127.0.0.1", 0
    )
    _, writer = await asyncio.open_connection(*server.sockets[0].getsockname())
    writer.write(b"GET / HTTP/1.1")
    await closed.wait()
    await asyncio.sleep(0)
    gc.set_debug(gc.DEBUG_SAVEALL)
    gc.collect()
    assert not any(isinstance(each, Connection) for each in gc.garbage)


asyncio.run(main())
"""


def run(program: str) -> None:
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=50, check=False)
    assert done.returncode == 0, done.stderr


def test_collections_scan_few_objects_while_a_large_state_grows() -> None:
    run(GROWTH)


def test_connection_that_ends_with_an_error_is_freed_without_the_collector() -> None:
    run(BAD_CALLER)


def test_objects_that_replace_frozen_ones_are_frozen_too() -> None:
    run(TURNOVER)


def test_long_lived_objects_are_frozen_by_the_garbage_collector_but_can_still_be_freed() -> None:
    run(PROGRAM)


def test_few_long_lists_are_frozen_too() -> None:
    run(UNTRACKED_ROWS)


@pytest.mark.parametrize("is_node", [False, True])
def test_frozen_cycles_are_collected_when_the_heap_grows(is_node: bool) -> None:
    run(FROZEN_CYCLES.format(data="list(range(3000))", state=0, is_node=is_node, expected="5 < peak < 50"))


@pytest.mark.skipif(not hasattr(ctypes.CDLL(None), "mallinfo2"), reason="needs glibc 2.33")
@pytest.mark.parametrize(("is_node", "expected"), [(False, "peak < 50"), (True, "peak == 100")])
def test_cycles_with_large_buffers_are_collected_unless_a_node_would_pause_long(is_node: bool, expected: str) -> None:
    run(FROZEN_CYCLES.format(data="bytes(500_000)", state=900_000, is_node=is_node, expected=expected))


@pytest.mark.parametrize(("open_files", "growth"), [(0, 2), (1000, 2), (3000, 1)])
def test_additional_connections_do_not_count_as_growth(open_files: int, growth: int) -> None:
    assert HeapSize(200, 0, open_files).growth_since(HeapSize(100, 0, 1000)) == growth
