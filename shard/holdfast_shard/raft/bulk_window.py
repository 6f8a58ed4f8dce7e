"""Flow control for bulk data: snapshots, committed entries, entries for spare followers, and large bursts.

All groups share one connection to a peer, so their heartbeats, votes and new entries wait behind any bulk data that was
sent earlier. The window therefore admits only as many bytes as the peer has confirmed in the recent past. That period
is somewhat longer than a round trip, so the window grows until the link is full, and the queue then stays short
whatever the bandwidth is.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Final

WINDOW_BYTES_MIN: Final = 32 << 10
"""The window of a link on which the peer has confirmed nothing recently."""
PIECES_PER_WINDOW: Final = 8
QUEUE_DELAY_S: Final = 0.2
"""The time beyond a round trip for which a confirmation widens the window. A full link queues data for that long."""


class Piece:
    """One unconfirmed message of bulk data."""

    def __init__(self, position: int, total_bytes: int, sent_at: float, is_queued: bool) -> None:
        self.position = position
        """The log index or snapshot offset with which the follower confirms this piece."""
        self.total_bytes = total_bytes
        """The amount of bulk data on the connection, up to and including this piece."""
        self.sent_at = sent_at
        self.is_queued = is_queued
        """Whether so much data was in flight that the confirmation may take longer than a round trip."""


class BulkWindow:
    """The window of one connection. It calls `wake` with each group that should try again to send.

    A deleted replica never confirms its pieces. After `timeout_s`, its group therefore stops sending, and its pieces
    no longer block the other groups.
    """

    def __init__(self, timeout_s: float, wake: Callable[[int], None]) -> None:
        self._timeout_s = timeout_s
        self._wake = wake
        self._sent_bytes = 0
        self._confirmed_bytes = 0
        self._active_at = 0.0
        """The time at which a piece was last sent or confirmed."""
        self._round_trip_s = 0.0
        self._recent_confirmations: deque[tuple[float, int]] = deque()
        """The (time, bytes) of the recent confirmations. `_recent_bytes` is their sum."""
        self._recent_bytes = 0
        self._waiting_groups: set[int] = set()
        self._last_piece: dict[int, int] = {}
        """The `total_bytes` of each group's last piece. The waiting group with the lowest value sends first."""

    def allowance(self, group: int, pieces: deque[Piece], now: float) -> int:
        """Return the size of the piece that `group` may send now, or 0. `pieces` are its unconfirmed pieces."""
        if pieces and now >= pieces[0].sent_at + self._timeout_s:
            return 0
        since = now - self._round_trip_s - QUEUE_DELAY_S
        while self._recent_confirmations and self._recent_confirmations[0][0] < since:
            self._recent_bytes -= self._recent_confirmations.popleft()[1]
        window = WINDOW_BYTES_MIN + self._recent_bytes
        size = window // PIECES_PER_WINDOW
        if self._sent_bytes - self._confirmed_bytes + size <= window:
            return size
        self._waiting_groups.add(group)
        if now >= self._active_at + self._timeout_s:
            self._confirmed_bytes = self._sent_bytes
            self._wake_waiting()
        return 0

    def add(self, group: int, position: int, size: int, now: float) -> Piece:
        """Count a piece of `size` bytes that `group` has sent. The caller keeps the result for `confirm`."""
        self._sent_bytes += size
        self._last_piece[group] = self._sent_bytes
        self._active_at = now
        return Piece(position, self._sent_bytes, now, self._sent_bytes - self._confirmed_bytes > WINDOW_BYTES_MIN)

    def confirm(self, pieces: deque[Piece], position: int, now: float) -> None:
        """Remove the pieces up to `position` from `pieces`, and wake the waiting groups.

        Messages arrive in order, so the earlier pieces of all other groups have left the link too.
        """
        confirmed_before = self._confirmed_bytes
        while pieces and pieces[0].position <= position:
            piece = pieces.popleft()
            self._confirmed_bytes = max(self._confirmed_bytes, piece.total_bytes)
            if not piece.is_queued or now - piece.sent_at < self._round_trip_s:
                self._round_trip_s = now - piece.sent_at
        size = self._confirmed_bytes - confirmed_before
        if not size:
            return
        self._active_at = now
        self._recent_confirmations.append((now, size))
        self._recent_bytes += size
        if self._waiting_groups:
            self._wake_waiting()

    def _wake_waiting(self) -> None:
        for _, group in sorted([(self._last_piece.get(each, 0), each) for each in self._waiting_groups]):
            self._wake(group)
        self._waiting_groups.clear()
