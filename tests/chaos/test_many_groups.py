"""Tests a client of three real nodes that have many groups and slow disks."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

import holdfast
from holdfast.cluster import Shape

from .cluster import ChaosCluster

GROUPS, LOCKS, TTL_S = 40, 400, 10.0
SYNC_S, SLOW_S = 1.3, 25.0
RELEASED = 40
"""The number of further locks, which the client releases one by one while the disks are slow."""


@pytest.mark.timeout(240)
@pytest.mark.long
@pytest.mark.soak
async def test_client_keeps_its_locks_and_its_releases_arrive_with_40_groups_on_slow_disks(tmp_path: Path) -> None:
    with ChaosCluster(tmp_path / "cluster", shape=Shape(3, GROUPS, 3), slow_disks=True) as cluster:
        async with holdfast.connect(cluster.url, cluster.api_key) as client:

            async def acquire(name: str, after_s: float, ttl_s: float) -> holdfast.Lock:
                await asyncio.sleep(after_s)  # The renewals are then due at different times.
                return await client.lock(name, ttl=ttl_s).acquire()

            async def release(lock: holdfast.Lock, after_s: float) -> None:
                await asyncio.sleep(after_s)
                await lock.release()

            # These leases outlast the test, so only a release can free them.
            others = await asyncio.gather(*(acquire(f"other/{at}", 0.0, 600.0) for at in range(RELEASED)))
            kept = await asyncio.gather(*(acquire(f"kept/{at}", at / LOCKS * TTL_S / 3, TTL_S) for at in range(LOCKS)))
            for host in cluster.node_hosts:
                cluster.delay_syncs(host, SYNC_S)
            releases = (release(lock, at / RELEASED * (SLOW_S - 5)) for at, lock in enumerate(others))
            results = await asyncio.gather(asyncio.sleep(SLOW_S), *releases, return_exceptions=True)
            for host in cluster.node_hosts:
                cluster.delay_syncs(host, 0)
            await asyncio.sleep(TTL_S / 2)  # A lease that was not renewed in time expires.

            lost, errors = sum(not lock.held for lock in kept), [error for error in results if error is not None]
            assert (lost, errors) == (0, [])
            assert all(await asyncio.gather(*(client.check(lock.name, lock.token) for lock in kept)))
            assert not any(info.holders for info in await asyncio.gather(*(client.get(lock.name) for lock in others)))
