"""Builds a backup from a running cluster, by fetching a new snapshot of each group through a router."""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Final, Protocol, TypeVar

from holdfast_common.protocol.admin.backup import (
    HOLD_MOVES_S,
    BackupRequest,
    HoldMoves,
    MovesHeld,
    OpenedSnapshot,
    OpenSnapshot,
    ReadSnapshot,
    SnapshotPiece,
)
from holdfast_common.protocol.errors import NotLeader, OutcomeUnknown, Overloaded, Unavailable

from ..machine import META_GROUP
from ..raft.snapshots import SnapshotDamaged, read_chunks
from .contents import BackupIndex
from .decoding import read_meta
from .file import Backup, BackupWriter, Part

RETRY_FOR_S: Final = 30.0
"""The time after a group's first failure during which it is tried again. It allows for an election or a restart."""
RETRY_S: Final = 0.5
SNAPSHOT_TIMEOUT_S: Final = 1800.0
"""The time limit for a leader to write its snapshot."""
POLL_MIN_S: Final = 0.005
POLL_MAX_S: Final = 0.25
MOVE_S: Final = 10.0
"""The time after which an open move counts as a failure. It is well above the longest pause."""
RENEW_S: Final = HOLD_MOVES_S / 5
"""The interval at which a backup renews its hold on moves."""
ATTEMPTS: Final = 3
"""The number of times that a backup is started if slots move between its snapshots."""
_TRANSIENT_ERRORS: Final = (NotLeader, Unavailable, OutcomeUnknown, Overloaded)

T = TypeVar("T")


class BackupRouter(Protocol):
    """A connection to a router with the operator's key."""

    def call(self, request: BackupRequest, kind: type[T]) -> T:
        """Send a request and return its result. Raises ``HoldfastError``."""


class _RemoteFile:
    """The snapshot file at a node. The constructor waits until the node has written it."""

    def __init__(self, router: BackupRouter, opened: OpenedSnapshot) -> None:
        self._router = router
        self._opened = opened
        deadline, pause_s = time.monotonic() + SNAPSHOT_TIMEOUT_S, POLL_MIN_S
        while not (first := self._fetch_piece(0)).size:
            if time.monotonic() >= deadline:
                raise Unavailable(f"node {opened.node} has not written its snapshot within {SNAPSHOT_TIMEOUT_S:g} s")
            time.sleep(pause_s)
            pause_s = min(2 * pause_s, POLL_MAX_S)
        self.size = first.size
        self._first_piece = first.data

    def read(self, offset: int, length: int) -> bytes:
        end = min(offset + length, self.size)
        data = bytearray(self._first_piece[offset:end])
        while offset + len(data) < end and (piece := self._fetch_piece(offset + len(data)).data):
            data += piece
        return bytes(data[:length])

    def close(self) -> None:
        """Do nothing, because the node closes a snapshot that is no longer read."""

    def _fetch_piece(self, offset: int) -> SnapshotPiece:
        return self._router.call(ReadSnapshot(self._opened.node, self._opened.handle, offset), SnapshotPiece)


class _MoveBlockingRouter:
    """A router that renews the hold on moves before a request, whenever that is due."""

    def __init__(self, router: BackupRouter) -> None:
        self._router = router
        self._renew_at = time.monotonic() + RENEW_S

    def call(self, request: BackupRequest, kind: type[T]) -> T:
        if time.monotonic() >= self._renew_at:
            # If the hold lapses, the check of the slots notices any move that matters.
            with suppress(*_TRANSIENT_ERRORS):
                self._router.call(HoldMoves(), MovesHeld)
            self._renew_at = time.monotonic() + RENEW_S
        return self._router.call(request, kind)


def download(router: BackupRouter, writer: BackupWriter, report: Callable[[str], None]) -> None:
    """Add a new snapshot of every group to a backup. ``report`` receives progress messages.

    The meta group comes last, so that it knows every tenant that has rows in a shard group. Raises ``Unavailable`` if a
    group keeps failing, and other errors of the router at once.
    """
    for _ in range(ATTEMPTS):
        groups = _retry(META_GROUP, partial(_hold_moves, router), report)
        groups.sort(key=lambda group: (group == META_GROUP, group))
        holding_router = _MoveBlockingRouter(router)
        for count, group in enumerate(groups, start=1):
            report(f"group {group}: taking a snapshot ({count} of {len(groups)})")
            _retry(group, partial(_add_group, holding_router, group, writer), report)
        if has_each_slot_once(writer):
            return
        # The hold is only in the controller's memory, so a new controller does not know it at first.
        report("slots have moved between the snapshots; starting again")
        writer.start_over()
    raise Unavailable(
        f"slots have moved during each of {ATTEMPTS} attempts at a backup: run 'holdfast cluster wait' and try again"
    )


def _hold_moves(router: BackupRouter) -> list[int]:
    """Stop further moves, wait for the open one, and return all groups."""
    deadline, pause_s = time.monotonic() + MOVE_S, POLL_MIN_S
    while (held := router.call(HoldMoves(), MovesHeld)).is_moving:
        if time.monotonic() >= deadline:
            raise Unavailable("a move of slots does not finish ('holdfast cluster show' says why)")
        time.sleep(pause_s)
        pause_s = min(2 * pause_s, POLL_MAX_S)
    return held.groups


def has_each_slot_once(writer: BackupWriter) -> bool:
    """Read back the file written so far, and return whether each name of each pool is in exactly one snapshot."""
    with Backup(writer.seal()) as backup:
        meta = read_meta(backup)
        pools = BackupIndex(backup, meta).pools
        return all(pools[pool.number].has_each_name_once for pool in meta.layout.pools if pool.is_founded)


def _add_group(router: BackupRouter, group: int, writer: BackupWriter) -> None:
    """Download a new snapshot of a group, and store it with its time and how far the nodes' clocks are ahead."""
    requested_ms = int(time.time() * 1000)
    opened = router.call(OpenSnapshot(group), OpenedSnapshot)
    # The router may share the nodes' wrong time. With the earliest clock, a restore can only overestimate the age of
    # the backup, which is safe.
    taken_ms = min(requested_ms, opened.taken_ms)
    part = Part(group, taken_ms, max(opened.nodes_ms - taken_ms, 0))
    writer.add(part, read_chunks(_RemoteFile(router, opened), f"the snapshot of node {opened.node}"))


def _retry(group: int, attempt: Callable[[], T], report: Callable[[str], None]) -> T:
    deadline: float | None = None
    while True:
        try:
            return attempt()
        except (*_TRANSIENT_ERRORS, SnapshotDamaged) as error:
            if deadline is None:
                report(f"group {group}: {error}; trying again for {RETRY_FOR_S:g} s")
                deadline = time.monotonic() + RETRY_FOR_S
            elif time.monotonic() >= deadline:
                raise Unavailable(
                    f"cannot back up group {group}: {error}. See 'holdfast status'. Start the nodes that are down. "
                    "Only if most disks of a group are lost, stop the nodes and use 'holdfast backup --data' with a "
                    "new file name (docs/operations/recovery.md#lost-majority)"
                ) from None
            time.sleep(RETRY_S)
