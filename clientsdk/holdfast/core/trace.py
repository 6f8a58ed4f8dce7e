"""The trace context that the core carries for a sampled operation, without reading it."""

from __future__ import annotations

from dataclasses import dataclass

from holdfast.protocol.tracing import Hop, Traced


@dataclass(frozen=True, slots=True)
class TraceContext:
    traceparent: str
    tracestate: str = ""
    hops: tuple[Hop, ...] = ()
    at_ms: float = 0.0
    """When the hops had their ages, by the client's clock."""

    def sent(self, position: int, now_ms: float) -> Traced:
        """As it goes on the wire now."""
        passed_us = max(int((now_ms - self.at_ms) * 1000), 0)
        hops = tuple(Hop(hop.service, hop.name, hop.span_id, hop.age_us + passed_us) for hop in self.hops)
        return Traced(position, self.traceparent, self.tracestate, hops)
