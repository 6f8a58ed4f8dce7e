"""A node with faults that a test toggles through files: ``faulty_node.py SWITCHES PYTHON -m holdfast_shard …``.

These faults cannot be caused from outside without special hardware or permissions. Each is injected below the code that
measures it.
"""

from __future__ import annotations

import shutil
import sys
import time
from pathlib import Path
from typing import Any

from holdfast_common.servers.telemetry import cpu_use
from holdfast_shard.__main__ import main
from holdfast_shard.machine import LockMachine
from holdfast_shard.node.cluster.old_copies import WriteNumbers
from holdfast_shard.node.engine_loop import EngineLoop
from holdfast_shard.node.memory_gauge import Memory, MemoryGauge
from holdfast_shard.raft import append_file
from holdfast_shard.raft.elections import Elections
from holdfast_shard.raft.log import Durability

STALL_S = 0.5
BETWEEN_STALLS_S = 0.7
APPLY_EVERY_S = 0.5
DELAY_S = 0.2


def stall_calls(owner: object, name: str, switch: Path) -> None:
    call, stalled_at = getattr(owner, name), 0.0

    def stalling(argument: object) -> None:
        nonlocal stalled_at
        if switch.exists() and time.monotonic() > stalled_at + BETWEEN_STALLS_S:
            time.sleep(STALL_S)
            stalled_at = time.monotonic()
        call(argument)

    setattr(owner, name, stalling)


def delay_every_sync(switch: Path) -> None:
    sync = append_file._sync_data

    def delayed(descriptor: int) -> None:
        if switch.exists():
            time.sleep(DELAY_S)
        sync(descriptor)

    append_file._sync_data = delayed


def slow_down_applying(switch: Path) -> None:
    appliable = Durability.apply_limit
    last_healthy: dict[int, tuple[int, float]] = {}

    def limited(self: Durability, committed: int) -> int:
        index = appliable(self, committed)
        if not switch.exists():
            last_healthy[id(self)] = index, time.monotonic()
        reached, at = last_healthy[id(self)]
        return min(index, reached + int((time.monotonic() - at) / APPLY_EVERY_S))

    Durability.apply_limit = limited


def skip_entries(switch: Path) -> None:
    apply = LockMachine._apply

    def skipping(self: LockMachine, term: int, stamped: int, elapsed_ms: int, requests: list[bytes], *more: Any) -> Any:
        if requests and switch.exists():
            switch.unlink()
            requests = []
        return apply(self, term, stamped, elapsed_ms, requests, *more)

    LockMachine._apply = skipping


def overlook_old_copies(switch: Path) -> None:
    """Act as if no node had heard a later write number. Nodes otherwise refuse an old copy once they have."""
    is_behind = WriteNumbers.is_behind
    WriteNumbers.is_behind = lambda self, identity, number: not switch.exists() and is_behind(self, identity, number)


def fill_disk(switch: Path) -> None:
    """Report a disk that is nearly full, or else empty, so that the real one raises no alert."""
    usage = shutil.disk_usage
    shutil.disk_usage = lambda path: (real := usage(path))._replace(
        free=min(real.total // 20, 3 << 29) if switch.exists() else real.total
    )


def advance_clock(switch: Path) -> None:
    wall = time.time
    time.time = lambda: wall() + (60 if switch.exists() else 0)


def inflate_cpu_time(switch: Path) -> None:
    """Report the use of a whole core, which a busy machine would not grant. Shorten the window of the status too."""
    real, added_s, read_at = time.process_time, 0.0, time.monotonic()

    def inflated() -> float:
        nonlocal added_s, read_at
        earlier, read_at = read_at, time.monotonic()
        added_s += (read_at - earlier) * switch.exists()
        return real() + added_s

    time.process_time = inflated
    cpu_use.CPU_WINDOW_S, cpu_use.SAMPLE_EVERY_S = 10, 1


def limit_memory(switch: Path) -> None:
    """Report a memory that is full, or else empty. The process seems so small that a few locks make a tenant large."""
    limit = 1 << 30
    MemoryGauge.read = lambda _: Memory(free=0 if switch.exists() else limit, limit=limit, resident=64 << 10)


def imitate_second_leader(switch: Path) -> None:
    """Make a follower see one message of its leader as that of another node too."""
    follow = Elections.follow

    def doubling(self: Elections, peer: int, term: int, now: float) -> bool:
        follows = follow(self, peer, term, now)
        if follows and switch.exists():
            switch.unlink()
            follow(self, peer % 3 + 1, term, now)
        return follows

    Elections.follow = doubling


if __name__ == "__main__":
    switches = Path(sys.argv[1])
    stall_calls(append_file, "_sync_data", switches / "slow disk")
    stall_calls(EngineLoop, "_process_turn", switches / "slow event loop")
    delay_every_sync(switches / "slow node")
    slow_down_applying(switches / "slow apply")
    skip_entries(switches / "skip an entry")
    overlook_old_copies(switches / "overlook old copies")
    fill_disk(switches / "full disk")
    advance_clock(switches / "wrong clock")
    inflate_cpu_time(switches / "busy core")
    limit_memory(switches / "full memory")
    imitate_second_leader(switches / "second leader")
    del sys.argv[1:5]
    sys.exit(main())
