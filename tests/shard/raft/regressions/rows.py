"""Helpers that pair each PySyncObj defect with a test scenario and with a patch that disables the fix.

A scenario returns normally if the behaviour is correct and raises AssertionError otherwise. With the fix disabled, the
scenario must fail; that shows that it really tests the fix.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import pytest

from holdfast_shard.raft.messages import (
    Append,
    decode,
)
from holdfast_shard.raft.replica import Replica
from tests.shard.raft.cluster import Cluster, Node

GROUP = 1
INFINITE = float("inf")


@dataclass(frozen=True)
class Row:
    """One defect. `disable` removes the fix that `scenario` tests, and is None if the fix cannot be patched out."""

    name: str
    scenario: Callable[[], None]
    disable: Callable[[pytest.MonkeyPatch], None] | None


ROWS: list[Row] = []


def row(name: str, disable: Callable[[pytest.MonkeyPatch], None] | None) -> Callable[[Callable[[], None]], None]:
    def add(scenario: Callable[[], None]) -> None:
        ROWS.append(Row(name, scenario, disable))

    return add


def patch(owner: Any, name: str, replacement: Any) -> Callable[[pytest.MonkeyPatch], None]:
    assert hasattr(owner, name), name

    def apply(monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(owner, name, replacement)

    return apply


def replica(node: Node) -> Replica:
    return node.host.replicas[GROUP]


def raises(kind: type[Exception], call: Callable[[], object]) -> bool:
    try:
        call()
    except kind:
        return True
    return False


def others(cluster: Cluster, node: Node) -> list[Node]:
    return [other for other in cluster.nodes.values() if other is not node]


def of_kind(message: bytes, kind: type) -> list[Any]:
    return [part for part in decode(message).messages if type(part) is kind]


def without(kinds: tuple[type, ...], target: int) -> Callable[[int, int, bytes], bool]:
    """Return a network filter that drops the bundles to `target` that contain any of these message types."""
    return lambda source, to, message: to != target or not any(type(part) in kinds for part in decode(message).messages)


def resent(leader: Node, after: int, upto: int) -> Append:
    """Build the Append with which the leader would resend its entries after index `after`, up to index `upto`."""
    log = replica(leader).log
    entries = [(log.entry(index)[2], log.entry(index)[0]) for index in range(after + 1, upto + 1)]
    return Append(GROUP, replica(leader).term, after, log.entry(after)[2], replica(leader).commit_index, entries)
