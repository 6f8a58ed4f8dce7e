"""The PAUSE operations with which a leader begins an entry (``docs/internals/quotas.md``, Memory). No I/O."""

from __future__ import annotations

from typing import Final

from holdfast_common.protocol.batches import pause_request
from holdfast_shard.machine import LockMachine

RESTRICTION_BYTES: Final = 1 << 20
"""The growth of a paused tenant's client records in one group from which the tenant is restricted."""


class Pauses:
    """The paused tenants of one group. Those whose clients leave much behind meanwhile are also restricted."""

    def __init__(self) -> None:
        self.tenants: frozenset[int] = frozenset()
        self._first_sizes: dict[int, int] = {}
        """The size of each tenant's client records when this node first paused it as the leader."""

    def set_tenants(self, tenants: frozenset[int]) -> None:
        self.tenants = tenants
        self._first_sizes = {tenant: size for tenant, size in self._first_sizes.items() if tenant in tenants}

    def request(self, machine: LockMachine, tenants: list[int]) -> bytes:
        """Build the group request that pauses these tenants."""
        restricted = set()
        for tenant in tenants:
            size = machine.record_bytes_of(tenant)
            if size - self._first_sizes.setdefault(tenant, size) >= RESTRICTION_BYTES:
                restricted.add(tenant)
        return pause_request(tenants, restricted)
