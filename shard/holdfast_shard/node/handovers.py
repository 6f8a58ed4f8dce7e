"""How long a leader takes to pass a lock on to a caller that waits."""

from __future__ import annotations

from collections.abc import Iterable

from holdfast.protocol.frames import Event, EventKind
from holdfast.protocol.limits import TENANTS_MAX
from holdfast.servers.telemetry.histogram import Durations


class Handovers:
    """Of one group, while this node led it."""

    def __init__(self) -> None:
        self.by_tenant: dict[int, Durations] = {}

    def add(self, events: list[Event], seconds: float) -> None:
        """The events of an entry leave now, ``seconds`` after its first request came. Counts once per tenant."""
        for tenant in {event.tenant for event in events if event.kind == EventKind.GRANTED}:
            # Taken out and put back, so that deleted tenants drift to the front.
            durations = self.by_tenant.pop(tenant) if tenant in self.by_tenant else Durations()
            self.by_tenant[tenant] = durations
            durations.add(seconds)
            if len(self.by_tenant) > TENANTS_MAX:
                del self.by_tenant[next(iter(self.by_tenant))]

    def counts(self, tenants: Iterable[int]) -> dict[int, list[int]]:
        """The buckets of those that have any."""
        return {tenant: self.by_tenant[tenant].counts for tenant in tenants if tenant in self.by_tenant}
