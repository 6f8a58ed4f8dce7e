"""Links between nodes. A link drops stale and duplicate messages, regardless of the underlying transport.

This module replaces PySyncObj's transport. Each side assigns a number to each connection and numbers the messages that
it sends on it. A message is accepted only if it echoes the receiver's current connection number and has a higher
message number than all earlier messages.
"""

from __future__ import annotations

import random
from math import inf
from typing import Final

from .messages import Append, Bundle, Message, SnapshotChunk, encode

REPLACES: Final = ("_SyncObj__transport", "_SyncObj__onNodeConnected", "_SyncObj__connectedNodes")

BUNDLE_BYTES: Final = 16 << 10
"""Once a bundle of messages holds this many bytes of log entries and snapshot chunks, a new bundle is started.

The peer can respond to a bundle only when all of it has arrived, so a large one looks like silence on a narrow link.
"""

CONNECTIONS_MAX: Final = 64
"""The limit on distinct connection numbers that a peer may use on one connection.

Only one of them is current. The others come from delayed handshakes.
"""


class PeerLink:
    """The link to one peer. `outbox` holds messages only while the peer is connected; a disconnect discards them."""

    def __init__(self, peer: int, rng: random.Random) -> None:
        self.peer = peer
        self._rng = rng
        self.up = False
        self.local_connection = 0
        self._peer_connection = 0
        self._last_sent = 0
        self._last_received: dict[int, int] = {}
        """The highest message number received on this connection, for each of the peer's connection numbers."""
        self.established = False
        """Whether the handshake is complete, so that both sides know each other's connection number."""
        self.needs_handshake = False
        """Whether this side must send its connection number, even if there are no messages to send."""
        self.outbox: list[Message] = []
        self.beat_at = -inf
        """The time at which the peer's last heartbeat or heartbeat response arrived."""
        self.is_silent = True
        """Whether this node has noticed that the peer's heartbeats and heartbeat responses have stopped."""
        self.is_receiving = False
        """Whether a part of a message has arrived since this node's last heartbeat."""
        self.needed_at = -inf
        """The time of the last entries for a group whose majority needs the peer."""
        self.spare_sent_at = -inf
        """The time of the last batch of entries for the groups in which the peer is a spare follower."""

    def connected(self) -> None:
        self.up = True
        self.local_connection = self._rng.getrandbits(60) | 1
        self._peer_connection = 0
        self.established = False
        self._last_sent = 0
        self._last_received = {}
        self.needs_handshake = True
        self.outbox.clear()

    def disconnected(self) -> None:
        self.up = False
        self._peer_connection = 0
        self.established = False
        self.needs_handshake = False
        self.outbox.clear()

    def repeat_handshake(self) -> None:
        """Send the connection number again, because the peer does not seem to know it."""
        self.needs_handshake = self.up

    def accept(self, bundle: Bundle) -> bool:
        """Process the header of a received bundle. Return whether the bundle is new and belongs to this connection."""
        if not self.up:
            return False
        if (
            bundle.connection != self._peer_connection
            and bundle.echo in (0, self.local_connection)
            and self.is_new(bundle)
        ):
            self._peer_connection = bundle.connection
            self.established = bundle.connection != 0
            self.needs_handshake = True
        if not self.is_current(bundle) or not self.is_new(bundle):
            return False
        self._last_received[bundle.connection] = bundle.number
        return True

    def is_current(self, bundle: Bundle) -> bool:
        """Return whether the bundle has both sides' current connection numbers. If not, repeat the handshake."""
        if bundle.echo == self.local_connection and bundle.connection == self._peer_connection:
            return True
        self.needs_handshake = True
        return False

    def is_new(self, bundle: Bundle) -> bool:
        return (
            bundle.number > self._last_received.get(bundle.connection, 0) and len(self._last_received) < CONNECTIONS_MAX
        )

    def take(self) -> list[bytes]:
        """Encode and return the bundles that are ready to be sent."""
        if self._peer_connection == 0:
            if not self.needs_handshake:
                return []
            self.needs_handshake = False
            self._last_sent += 1
            return [encode(Bundle(self.local_connection, 0, self._last_sent, []))]
        if not self.outbox and not self.needs_handshake:
            return []
        self.needs_handshake = False
        bundles = []
        for messages in _split_into_bundles(self.outbox):
            self._last_sent += 1
            bundles.append(encode(Bundle(self.local_connection, self._peer_connection, self._last_sent, messages)))
        self.outbox = []
        return bundles


def _split_into_bundles(outbox: list[Message]) -> list[list[Message]]:
    if len(outbox) == 1:
        return [outbox]
    parts: list[list[Message]] = [[]]
    size = 0
    for message in outbox:
        if size >= BUNDLE_BYTES:
            parts.append([])
            size = 0
        if type(message) is Append:
            size += sum(len(command) for _, command in message.entries)
        elif type(message) is SnapshotChunk:
            size += len(message.data)
        parts[-1].append(message)
    return parts
