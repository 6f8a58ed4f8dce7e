"""Hold a million locks, force snapshots of them, and measure the longest pauses that another caller sees."""

from __future__ import annotations

import re
import time
from collections.abc import Callable

import msgspec
from rich.table import Table

from holdfast.cluster import LocalCluster
from loadtests.harness.tables import facts

from .holders import Holders
from .probe import Observation, Probe
from .usage import memory_mib

PER_SESSION = 1000
TTL_S = 30.0
PROCESSES = 4
PRESSURE = 16
PRESSURE_BYTES = 1000
"""The metadata size of the locks that are cycled to fill the log until a full snapshot is due."""
SNAPSHOT_S_MAX = 240.0
QUIET_S = 5.0

_SNAPSHOT = re.compile(r"snapshot-(\d+)-([0-9a-f]{16})\.snap")


class Million(msgspec.Struct, frozen=True):
    """The results of the measurement. Each observation comes from a probe with one caller.

    Attributes:
        empty: Before any lock is held.
        pressed_empty: Before any lock is held, while extra load fills the log.
        filling: While the locks are being acquired.
        held: While the locks are held.
        pressed: While the locks are held and extra load fills the log, until every replica has written a snapshot.
    """

    locks: int
    seconds_to_acquire: float
    still_held: int
    snapshots: int
    """The number of replicas that wrote a snapshot while all locks were held."""
    snapshot_mib: float
    """The size of the largest snapshot."""
    empty: Observation
    pressed_empty: Observation
    filling: Observation
    held: Observation
    pressed: Observation
    memory_mib: dict[str, float]

    @property
    def table(self) -> Table:
        pauses = {
            "without held locks": self.empty,
            "without held locks, under the load that forces snapshots": self.pressed_empty,
            "while the locks are acquired": self.filling,
            "while they are held": self.held,
            f"while {self.snapshots} snapshots of up to {self.snapshot_mib:g} MiB are written": self.pressed,
        }
        return facts(
            f"{self.locks:,} locks held in sessions",
            {
                "time to acquire them": f"{self.seconds_to_acquire:g} s",
                **{f"another caller's longest pause {when}": f"{each.pause_ms:g} ms" for when, each in pauses.items()},
                "memory of the largest process": f"{max(self.memory_mib.values()):,.0f} MiB",
                "locks still held at the end": f"{self.still_held:,}",
            },
        )


def _snapshots(cluster: LocalCluster) -> dict[tuple[str, str], tuple[str, int]]:
    """Return the index and size of the newest snapshot of each shard group, keyed by node and group."""
    found: dict[tuple[str, str], tuple[str, int]] = {}
    for path in cluster.directory.glob("node-*/snapshot-*.snap"):
        named = _SNAPSHOT.fullmatch(path.name)
        if named is not None and named[1] != "0":
            at = (path.parent.name, named[1])
            found[at] = max(found.get(at, ("", 0)), (named[2], path.stat().st_size))
    return found


def _wait(enough: Callable[[], bool], timeout_s: float) -> None:
    deadline = time.monotonic() + timeout_s
    while not enough() and time.monotonic() < deadline:
        time.sleep(0.1)


def million(cluster: LocalCluster, count: int) -> Million:
    """Run the measurement with ``count`` locks, in sessions of ``PER_SESSION`` locks each."""
    replicas = cluster.shape.groups * cluster.shape.replicas
    with Probe(cluster) as probe:
        time.sleep(1.0)
        empty = probe.watch(QUIET_S)
        with Probe(cluster, PRESSURE, metadata=PRESSURE_BYTES, name="pressure"):
            pressed_empty = probe.watch(QUIET_S)
        began = time.monotonic()
        with Holders(cluster, count, TTL_S, processes=PROCESSES, per_session=PER_SESSION) as holders:
            filling = probe.observe(began, time.monotonic())
            held = probe.watch(2 * QUIET_S)
            before, began = _snapshots(cluster), time.monotonic()

            def renewed() -> int:
                return sum(before.get(at) != now for at, now in _snapshots(cluster).items())

            with Probe(cluster, PRESSURE, metadata=PRESSURE_BYTES, name="pressure"):
                # Wait until every replica has written a new snapshot.
                _wait(lambda: renewed() == replicas, SNAPSHOT_S_MAX)
                pressed = probe.observe(began, time.monotonic())
            written, memory, took_s = renewed(), memory_mib(cluster), holders.took_s
            largest = max((size for _, size in _snapshots(cluster).values()), default=0)
            still = holders.release()
    return Million(
        count, took_s, still, written, round(largest / 2**20, 1), empty, pressed_empty, filling, held, pressed, memory
    )
