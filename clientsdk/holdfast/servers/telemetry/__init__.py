"""Metrics and traces for nodes, routers and the agent. Importing this package does not import OpenTelemetry."""

from .tracing import BUCKETS_MAX, BUSY_TENANTS, TraceBudget, exporting, standard_ratio

__all__ = ["BUCKETS_MAX", "BUSY_TENANTS", "TraceBudget", "exporting", "standard_ratio"]
