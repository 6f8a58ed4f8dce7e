"""The transfer of a new replica's snapshot over a narrow link."""

from __future__ import annotations

import asyncio
import os
import time
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final, NamedTuple

import holdfast
import holdfast.admin
from loadtests.harness.cycles import SdkLocks
from loadtests.harness.relays import Relays
from loadtests.harness.zones import NODE_HOSTS, ZonedCluster, separate_zones

from .services import HOME, wait_until

MEGABITS: Final = 20
METADATA_BYTES: Final = 1000
LOCKS_AT_ONCE: Final = 500


class Transfer(NamedTuple):
    size_bytes: int
    sent_bytes: int
    """The bytes that all other nodes sent to the receiver, including heartbeats and other groups' messages."""
    seconds: float


async def measure_transfer(round_trip_ms: float, locks: int) -> Transfer:
    """Fill a group that has one replica, raise its replicas to three, and measure the first snapshot that arrives."""
    with (
        TemporaryDirectory(prefix="holdfast-distance-") as directory,
        Relays() as relays,
        ZonedCluster(Path(directory), relays, groups=1, router_zones=HOME) as cluster,
    ):
        async with (
            holdfast.admin.connect(cluster.url(HOME), cluster.operator_key) as admin,
            holdfast.connect(cluster.url(HOME), cluster.api_key, timeout=30) as client,
        ):
            await admin.set_cluster(replicas=1)
            await wait_until(lambda: len(_without_replica(cluster)) == 2, "removing two replicas", 0.2)
            receivers = _without_replica(cluster)
            holder, held = SdkLocks(client, 3600, os.urandom(METADATA_BYTES)), []
            while len(held) < locks:
                numbers = range(len(held), min(len(held) + LOCKS_AT_ONCE, locks))
                held += await asyncio.gather(*(holder.acquire(f"held/{number}") for number in numbers))
            separate_zones(relays, round_trip_ms, MEGABITS)
            before, began = {node: _sent_to(relays, node) for node in receivers}, time.monotonic()
            await admin.set_cluster(replicas=3)
            await wait_until(lambda: any(_snapshot_bytes(cluster, node) for node in receivers), "the transfer", 0.02)
            size, node = max((_snapshot_bytes(cluster, node), node) for node in receivers)
            transfer = Transfer(size, _sent_to(relays, node) - before[node], time.monotonic() - began)
            separate_zones(relays, 0)  # The client releases its locks when it closes.
            return transfer


def _without_replica(cluster: ZonedCluster) -> list[int]:
    return [
        node.node for node in cluster.status(HOME).nodes if node.up and all(each.group != 1 for each in node.groups)
    ]


def _sent_to(relays: Relays, node: int) -> int:
    return sum(relays.sent_bytes(source, node) for source in NODE_HOSTS.values() if source != node)


def _snapshot_bytes(cluster: ZonedCluster, node: int) -> int:
    return sum(file.stat().st_size for file in cluster.directory.glob(f"node-{node}/snapshot-1-*.snap"))
