"""Guards against the first directories of a formed cluster being copied to a host again.

Such a copy has the identity of a node, but not its votes and entries. A majority of copies could grant locks that are
still held. Only a node that has kept its disk can tell (``old_copies.py``), so a directory that first runs long after
it was written votes only once every other founder has connected.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable
from typing import Final

from holdfast_common.protocol.layout import Layout
from holdfast_common.servers.logs import LogThrottle
from holdfast_shard.formation import (
    CATCHING_UP_MARKER_FILE,
    JOINED_FILE,
    JOURNAL_MARKER_FILE,
    Formation,
    load_directory,
)
from holdfast_shard.raft.disk import Disk
from holdfast_shard.raft.replica import Replica

LATE_AFTER_S: Final = 3600.0
"""The age up to which a new directory votes at once, so that a script may form a cluster and start only a majority."""
LATE_MARKER_FILE: Final = "late"
"""A marker file that exists from a late first start until every founder has connected."""
CHECK_S: Final = 0.1

log = logging.getLogger("holdfast.node")


def note_late_start(disk: Disk, now_s: float) -> None:
    """Lock a directory, and mark it if it is about to run for the first time, and late."""
    # A newcomer or a replacement votes only after it has caught up with a leader.
    if any(map(disk.exists, (JOURNAL_MARKER_FILE, JOINED_FILE, CATCHING_UP_MARKER_FILE))):
        return
    formation, _ = load_directory(disk)
    # Only 'holdfast init' puts tokens into the genesis, and it leaves no directories to copy.
    if not formation.join_tokens and abs(now_s - formation.written_ms / 1000) > LATE_AFTER_S:
        disk.lock()
        disk.write_atomic(LATE_MARKER_FILE, b"")


class LateStart:
    """Makes the ``replicas`` of a marked directory abstain from elections until every founder has connected.

    ``layout`` returns the newest known layout, because founders may have been removed since.
    """

    def __init__(
        self, formation: Formation, node: int, disk: Disk, replicas: Iterable[Replica], layout: Callable[[], Layout]
    ) -> None:
        self._disk = disk
        self._layout = layout
        self._is_late = disk.exists(LATE_MARKER_FILE)
        self._unheard = {each.node: each.address for each in formation.nodes if self._is_late and each.node != node}
        self._replicas = list(replicas) if self._unheard else []
        for replica in self._replicas:
            replica.abstains = True

    def on_connected(self, peer: int) -> None:
        """Record a handshake, in which the peer has found no sign that this directory is an old copy."""
        self._unheard.pop(peer, None)

    def why_waiting(self) -> str:
        """Return which founders this node waits for, or an empty string."""
        missing = [
            f"node {node} at {address}"
            for node, address in self._unheard.items()
            if not self._layout().is_removed(node)
        ]
        return f"the node waits for {', '.join(missing)}" if missing else ""

    async def run(self, on_fatal: Callable[[BaseException], None]) -> None:
        """Wait for the founders, and then let the replicas vote."""
        log_throttle = LogThrottle()
        while reason := self.why_waiting():
            if log_throttle.allow(reason):
                advice = "start them; if this node has lost its disk, replace it (docs/operations/recovery.md)"
                log.warning(
                    "this directory first runs over an hour after it was formed, and votes only after it has heard "
                    "from every founder",
                    extra={"why": reason, "advice": advice},
                )
            await asyncio.sleep(CHECK_S)
        try:
            if self._is_late:
                self._disk.remove(LATE_MARKER_FILE)
                self._disk.sync_directory()
        except Exception as error:  # noqa: BLE001 - a disk failure is fatal for the node
            on_fatal(error)
        while self._replicas:
            self._replicas.pop().abstains = False
