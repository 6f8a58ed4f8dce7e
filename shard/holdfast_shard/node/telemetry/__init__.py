"""A node's metrics, status and readiness probes."""
