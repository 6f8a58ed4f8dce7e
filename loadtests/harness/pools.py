"""Add pools to a local cluster."""

from __future__ import annotations

from holdfast.cluster import LocalCluster

GROUPS_PER_POOL = 2
TIMEOUT_S = 120.0


def pool_names(count: int) -> list[str]:
    return ["default", *(f"pool-{number}" for number in range(1, count))]


async def add_pools(cluster: LocalCluster, count: int) -> None:
    """Add pools until the cluster has ``count``, and wait until they are ready. Raises ``TimeoutError``."""
    async with cluster.admin() as admin:
        for name in pool_names(count)[1:]:
            await admin.create_pool(name, groups=GROUPS_PER_POOL)
        if not (state := await admin.wait_until_settled(TIMEOUT_S)).settled:
            raise TimeoutError(f"the cluster has not settled: {state.waiting}")
