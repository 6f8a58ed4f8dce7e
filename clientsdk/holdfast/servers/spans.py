"""A finished span as plain data, which costs a small part of one that OpenTelemetry's tracer makes."""

from __future__ import annotations

from typing import Literal

import msgspec

Attributes = dict[str, str | int]


class Span(msgspec.Struct, gc=False):
    trace_id: int
    span_id: int
    parent_id: int
    """0 for a root."""
    name: str
    start_ns: int
    """Unix time, likewise the next."""
    end_ns: int
    attributes: Attributes = {}
    kind: Literal["INTERNAL", "SERVER", "CLIENT"] = "INTERNAL"
    service: str = "router"
    """Where it ran: ``sdk``, ``agent``, ``router`` or ``node``."""
    instance: str = ""
    """Of a span that ran in a node: its number."""
    error: str = ""
    links: tuple[tuple[int, int], ...] = ()
    """Trace id and span id of each."""
    tracestate: str = ""
