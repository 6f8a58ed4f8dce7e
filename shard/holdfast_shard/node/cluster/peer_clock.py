"""Measures a peer's wall clock with the PONG messages of its connection."""

from __future__ import annotations

from collections import deque
from typing import Annotated, Final

from msgspec import Meta

from holdfast_common.protocol.frames import decoder, encode
from holdfast_common.protocol.messages import Msg
from holdfast_common.protocol.stream import Connection
from holdfast_shard.node.environment import Clocks

LAGS_KEPT: Final = 8
"""The number of recent messages among which the quickest one counts."""

_Seconds = Annotated[float, Meta(gt=-1e12, lt=1e12)]
# Sent by position between releases. A tuple has a fixed length, so it never changes.
_decode_times = decoder(tuple[_Seconds, _Seconds, _Seconds | None])


class PeerClock:
    """Sends this node's wall time, monotonic time and least lag in each PONG.

    A *lag* is the receiver's monotonic time of a message minus the sender's. It is the delay plus the difference of
    those two clocks, which cancels out between the two directions.
    """

    def __init__(self, clocks: Clocks, peer: int, connection: Connection) -> None:
        self._clocks = clocks
        self._peer = peer
        self._connection = connection
        self._lags_s: deque[float] = deque(maxlen=LAGS_KEPT)

    def on_ping(self, group: int, request_id: int, body: bytes) -> None:
        times = self._clocks.wall_ms / 1000, self._clocks.monotonic(), min(self._lags_s, default=None)
        self._connection.send(Msg.PONG, 0, request_id, encode(times))

    def on_pong(self, group: int, request_id: int, body: bytes) -> None:
        wall_s, sent_s, peer_lag_s = _decode_times(body)
        self._lags_s.append(self._clocks.monotonic() - sent_s)
        if peer_lag_s is not None:
            own_sent_s = sent_s + (min(self._lags_s) - peer_lag_s) / 2
            self._clocks.record_measurement(self._peer, wall_s - own_sent_s)
