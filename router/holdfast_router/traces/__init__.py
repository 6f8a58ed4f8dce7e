"""Traces of sampled requests (``docs/tracing.md``): ``tracer`` records them, ``recent`` keeps the latest."""
