"""Tunnels between real processes with TLS."""

from __future__ import annotations

import holdfast
from holdfast.cluster import LocalCluster, Shape
from holdfast_common.protocol.security.tls import client_context
from tests.support.ports import free_addresses


async def test_group_is_served_by_a_node_that_no_other_server_can_dial() -> None:
    """The node has dialled its peer, like a pod whose name still resolves to its old address."""
    with LocalCluster(shape=Shape(nodes=2, groups=2, replicas=1), tls=True) as cluster:
        cluster.kill(2)
        listening, advertised = free_addresses(2)
        cluster.nodes[2].arguments += ["--listen", listening, "--advertise", advertised]
        cluster.restart(2)
        tls = client_context(str(cluster.authority))
        async with holdfast.connect(cluster.url, cluster.api_key, tls=tls, timeout=30) as client:
            locks = [await client.lock(f"name/{number}").acquire() for number in range(20)]
            assert all(lock.held for lock in locks)
        assert "reachable only through another node" in cluster.router.log.read_text()
