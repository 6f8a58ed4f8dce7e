"""A tenant that is deleted and created again keeps its stores, so its fencing tokens must keep rising."""

from __future__ import annotations

import holdfast
import holdfast.admin
from holdfast.cluster import LocalCluster


async def test_tokens_in_all_groups_rise_when_a_tenant_is_created_again_at_once() -> None:
    highest = 0
    with LocalCluster() as cluster:
        async with holdfast.admin.connect(cluster.url, cluster.operator_key) as admin:
            for count in (20, 1, 20, 1, 20):  # A single lock leaves the other groups without tokens of their own.
                tenant, tokens = await admin.create_tenant("shop"), []
                async with holdfast.connect(cluster.url, tenant.api_key, timeout=30) as client:
                    for number in range(count):
                        async with client.lock(f"orders/{number}") as lock:
                            tokens.append(lock.token)
                assert min(tokens) > highest
                highest = max(tokens)
                await admin.suspend_tenant("shop")
                await admin.delete_tenant("shop")
