"""The servers of the compared services. ``PEERS`` lists them in the order in which they are shown."""

from __future__ import annotations

from .base import Peer
from .etcd import Etcd
from .holdfast_cluster import Holdfast, HoldfastAsRedis
from .postgresql import PostgreSQL
from .redis import RedisInMemory, RedisOnDisk
from .redlock import Redlock, RedlockOnThree
from .zookeeper import ZooKeeper

PEERS: dict[str, type[Peer]] = {
    peer.name: peer
    for peer in (
        Holdfast,
        HoldfastAsRedis,
        RedisInMemory,
        RedisOnDisk,
        RedlockOnThree,
        Redlock,
        Etcd,
        ZooKeeper,
        PostgreSQL,
    )
}
