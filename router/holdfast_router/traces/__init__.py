"""Traces of sampled requests (``docs/operations/tracing.md``): ``tracer`` records them, ``recent`` keeps the latest."""
