"""Regression scenarios for the defects that the audit of PySyncObj found, by topic. `ROWS` lists them all."""

from __future__ import annotations

from tests.shard.raft.regressions import durability, elections, identity, logs, snapshots
from tests.shard.raft.regressions.rows import ROWS, Row

__all__ = ["ROWS", "Row", "durability", "elections", "identity", "logs", "snapshots"]
