"""Deadlock detection across shard groups and routers (ADR 14)."""
