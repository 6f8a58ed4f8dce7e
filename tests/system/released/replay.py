"""Read recorded logs, and create the state machines to which they apply."""

from __future__ import annotations

import lzma
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any
from unittest import mock

import msgspec

from holdfast_common.extensions import is_extension
from holdfast_common.protocol import limits
from holdfast_common.protocol.frames import QuotaShare
from holdfast_common.protocol.messages import decode_meta
from holdfast_shard.machine import Genesis, LockMachine, MetaMachine
from holdfast_shard.machine.handlers import acquire
from holdfast_shard.machine.table import work
from tests.support.tenants import meta_of

LIMITS = {
    "FREED_PER_ENTRY_MAX": limits,
    "STEPS_PER_ENTRY_MAX": limits,
    "HISTORY_BYTES_MAX": limits,
    "MOVE_BYTES_MAX": limits,
    "MOVE_ROWS_MAX": limits,
    "MOVE_SCANNED_ROWS_MAX": limits,
    "MOVE_SLOT_BYTES_MAX": limits,
    "MOVE_SLOT_ROWS_MAX": limits,
    "REQUEST_IDS_MAX": limits,
    "PAUSED_WAITERS_MAX": limits,
    "PAUSED_CLAIMS_MAX": limits,
    "PAUSED_CLIENTS_MAX": limits,
    "PAUSED_CLIENTS_RESERVE": limits,
    "LEASES_PER_CLIENT_MAX": acquire,
    "CROWD_MAX": work,
}
"""The limits that a recorded log may lower so that it reaches them with few rows, each with its module."""


def read(path: Path) -> dict[str, Any]:
    with lzma.open(path) as file:
        found: dict[str, Any] = msgspec.msgpack.decode(file.read(), strict=False)
    return found


def machine_for(kind: str, known: Mapping[str, Any]) -> LockMachine | MetaMachine:
    """Create the state machine with which a log starts: from a snapshot, or from a genesis at level 1."""
    if "start" in known:
        return restored(kind, known["start"])
    if kind == "meta":
        return MetaMachine(decode_meta(known["genesis"]), 1)
    cluster, group, slots, quota_shares = known["genesis"]
    return LockMachine(Genesis(cluster, group, tuple(slots), tuple(QuotaShare(*each) for each in quota_shares), 1))


def restored(kind: str, snapshot: list[bytes]) -> LockMachine | MetaMachine:
    machine = MetaMachine(meta_of()) if kind == "meta" else LockMachine(Genesis("cluster", 1, ()))
    machine.restore(snapshot)
    return machine


def can_set_limits(values: Mapping[str, int]) -> bool:
    """Return whether this build lets a test lower these limits. The compiler puts one of them into the machine code."""
    return "LEASES_PER_CLIENT_MAX" not in values or not is_extension(acquire.__name__)


@contextmanager
def limits_set_to(values: Mapping[str, int]) -> Iterator[None]:
    with ExitStack() as stack:
        for name, value in values.items():
            stack.enter_context(mock.patch.object(LIMITS[name], name, value))
        yield
