"""The loads of the benchmark."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import product

import msgspec

from loadtests.harness.leaders import DEPLOY_GROUPS

HOLDFAST, ETCD, ZOOKEEPER, REDIS = "Holdfast", "etcd", "ZooKeeper", "Redis"
BATCH_SIZE = 100
"""The locks in one request of the lean client's protocol ``batch``."""
CYCLE, READ, POLL, RENEWAL = OPERATIONS = ("cycle", "read", "poll", "renewal")
"""The operations that a caller can repeat. A poll is an attempt to acquire a lock that is held."""
RENEWAL_PAUSE_S = 0.4
"""The mean time between the renewals of one holder. Holders renew independently, and not in a tight loop."""
HOLD_S = 0.2
"""The duration of a hold that does some work."""


class Interface(msgspec.Struct, frozen=True):
    """A way to call a service.

    Attributes:
        protocol: The protocol of the lean client.
        shared: Whether all callers use one connection. Otherwise each has its own.
        operations: The operations that the benchmark measures over it.
        locks: The number of locks that a caller acquires and releases at once.
        groups: The number of shard groups in Holdfast's cluster.
        hold_s: How long a cycle holds its lock.
    """

    service: str
    title: str
    protocol: str
    shared: bool = False
    tls: bool = False
    operations: tuple[str, ...] = OPERATIONS
    locks: int = 1
    groups: int = DEPLOY_GROUPS
    hold_s: float = 0.0


class Load(msgspec.Struct, frozen=True):
    interface: Interface
    callers: int
    operation: str = CYCLE

    @property
    def pause_s(self) -> float:
        return RENEWAL_PAUSE_S if self.operation == RENEWAL else 0.0


SDK = Interface(HOLDFAST, "SDK protocol", "sdk")
TWO_GROUPS = Interface(HOLDFAST, "SDK protocol, 2 groups", "sdk", groups=2, operations=(CYCLE, READ))
FIFTEEN_GROUPS = Interface(HOLDFAST, "SDK protocol, 15 groups", "sdk", groups=15, operations=(CYCLE, READ))
"""The layout that Deploy founded up to release 0.11.0, and that existing clusters keep."""
HTTP = Interface(HOLDFAST, "HTTP", "http")
RESP = Interface(HOLDFAST, "Redis protocol", "redis")
GRPC = Interface(HOLDFAST, "gRPC", "grpc")
REFERENCES = {
    False: Interface(ETCD, "gRPC", "etcd"),
    True: Interface(ETCD, "gRPC, one connection", "etcd", shared=True, operations=(CYCLE, READ)),
}
"""The interfaces to which the tables relate the CPU time of the others, by whether callers share a connection."""
_HOLDS = f"holds of {1000 * HOLD_S:.0f} ms"
HOLD_REFERENCE = Interface(ETCD, f"gRPC, {_HOLDS}", "etcd", operations=(CYCLE,), hold_s=HOLD_S)
"""The reference for cycles that hold their locks. Their rate is low, so that fewer of them share a log entry."""
INTERFACES = (
    SDK,
    TWO_GROUPS,
    FIFTEEN_GROUPS,
    Interface(HOLDFAST, "SDK protocol, one connection", "sdk", shared=True, operations=(CYCLE, READ)),
    HTTP,
    RESP,
    GRPC,
    Interface(HOLDFAST, "gRPC, one connection", "grpc", shared=True, operations=(CYCLE, READ)),
    *REFERENCES.values(),
    Interface(ETCD, "HTTP", "etcd-http", operations=(CYCLE, READ)),
    Interface(HOLDFAST, f"Go client, {_HOLDS}", "hold", operations=(CYCLE,), hold_s=HOLD_S),
    Interface(HOLDFAST, f"Go client, {_HOLDS}, TLS", "hold", tls=True, operations=(CYCLE,), hold_s=HOLD_S),
    HOLD_REFERENCE,
)
BATCHES = Interface(HOLDFAST, f"HTTP, batches of {BATCH_SIZE}", "batch", operations=(CYCLE,), locks=BATCH_SIZE)
FURTHER_PEERS = (
    Interface(ZOOKEEPER, "ephemeral nodes", "zookeeper", operations=(CYCLE,)),
    Interface(REDIS, "in memory", "redis", operations=(CYCLE,)),
)
HEADLINE_ROWS = (SDK, RESP, HTTP, GRPC, TWO_GROUPS, FIFTEEN_GROUPS, REFERENCES[False], *FURTHER_PEERS)
HEADLINE = [
    Load(interface, callers, operation)
    for (callers, operation), interface in product([(1, CYCLE), (64, CYCLE), (64, READ)], HEADLINE_ROWS)
    if operation in interface.operations
]
"""The main loads, which get longer samples. They include those of the README's table."""


def loads_of(levels: Sequence[int], batch_levels: Sequence[int], holders: int) -> list[Load]:
    """Return the loads for these numbers of callers. A single caller has no connection to share."""
    loads = [
        Load(interface, callers, operation)
        for operation in OPERATIONS
        for callers, interface in product([holders] if operation == RENEWAL else levels, INTERFACES)
        if operation in interface.operations and (callers > 1 or not interface.shared)
    ]
    return loads + [Load(BATCHES, callers) for callers in batch_levels]
