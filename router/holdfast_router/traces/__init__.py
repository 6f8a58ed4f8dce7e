"""Tracing of sampled requests (``docs/operations/tracing.md``). ``tracer`` records traces and ``recent`` stores
them."""
