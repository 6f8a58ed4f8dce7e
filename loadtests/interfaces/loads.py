"""The loads of the benchmark."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import product

import msgspec

HOLDFAST, ETCD = "Holdfast", "etcd"
BATCH_SIZE = 100
"""The locks in one request of the lean client's protocol ``batch``."""


class Interface(msgspec.Struct, frozen=True):
    """A way to call a service.

    Attributes:
        protocol: The protocol of the lean client.
        shared: Whether all callers use one connection. Otherwise each has its own.
        locks: The number of locks that a caller acquires and releases at once.
    """

    service: str
    title: str
    protocol: str
    shared: bool = False
    tls: bool = False
    has_reads: bool = True
    locks: int = 1


class Load(msgspec.Struct, frozen=True):
    interface: Interface
    callers: int
    reads: bool = False


REFERENCES = {
    False: Interface(ETCD, "gRPC", "etcd"),
    True: Interface(ETCD, "gRPC, one connection", "etcd", shared=True),
}
"""The interfaces to which the tables relate the CPU time of the others, by whether callers share a connection."""
INTERFACES = (
    Interface(HOLDFAST, "SDK protocol", "sdk"),
    Interface(HOLDFAST, "SDK protocol, one connection", "sdk", shared=True),
    Interface(HOLDFAST, "HTTP", "http"),
    Interface(HOLDFAST, "Redis protocol", "redis"),
    Interface(HOLDFAST, "gRPC", "grpc"),
    Interface(HOLDFAST, "gRPC, one connection", "grpc", shared=True),
    *REFERENCES.values(),
    Interface(ETCD, "HTTP", "etcd-http"),
    Interface(HOLDFAST, "short hold, Go client", "hold", has_reads=False),
    Interface(HOLDFAST, "short hold, Go client, TLS", "hold", tls=True, has_reads=False),
)
BATCHES = Interface(HOLDFAST, f"HTTP, batches of {BATCH_SIZE}", "batch", has_reads=False, locks=BATCH_SIZE)


def loads_of(levels: Sequence[int], batch_levels: Sequence[int]) -> list[Load]:
    """Return the loads for these numbers of callers. A single caller has no connection to share."""
    loads = [
        Load(interface, callers, reads)
        for reads, callers, interface in product((False, True), levels, INTERFACES)
        if (interface.has_reads or not reads) and (callers > 1 or not interface.shared)
    ]
    return loads + [Load(BATCHES, callers) for callers in batch_levels]
