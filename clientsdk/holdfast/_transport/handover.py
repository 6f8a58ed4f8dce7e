"""Finds a moment at which a client can leave a healthy router without repeating a request or missing a change.

The client holds back new requests until those in flight have their responses. Its watches are subscribed at both
routers. No read overtakes a notification, so if a read passes through each router while neither sends a notification,
both have sent the same changes.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from holdfast.core._stalls import RESULT_TIMEOUT_MS, Probe
from holdfast.core.client import ClientCore
from holdfast.errors import Unavailable
from holdfast_common.protocol.messages import Msg, Refusal, decode_watched

LIMIT_MS_MIN: Final = 50.0
ROUNDS_MAX: Final = 8
"""The number of reads after which a client whose watches are never silent stays where it is."""

Send = Callable[[int, int, int, bytes], None]


class Handover:
    """Prepares the move to the router that ``send`` leads to, for an API key with this ``role``."""

    def __init__(self, core: ClientCore, send: Send, role: str) -> None:
        self._core, self._send, self._role = core, send, role
        lease_ms = core.shortest_lease_ms(list(core.groups))
        self._limit_ms = min(RESULT_TIMEOUT_MS, core.timeout_ms / 4, max(lease_ms / 8, LIMIT_MS_MIN))
        """The time for one round of reads and the pause after it. No lease or call must suffer from that delay."""
        self._subscriptions = core.subscriptions.copy()
        self._unconfirmed = set(self._subscriptions)
        self._rounds = 0
        for request, (group, body) in self._subscriptions.items():
            send(Msg.WATCH, group, request, body)
        self._begin_round()

    def _begin_round(self) -> None:
        core = self._core
        core.pause_sending(0.0)
        core.flush()
        core.are_watches_silent = True
        self._rounds += 1
        self._until_ms = core.clock() + self._limit_ms
        self._probe = Probe(core.groups_in_use() or [core.rng.choice(core.all_groups()).number])
        for kind, group, request, body in self._probe.messages(self._role, core.new_request_id(), int(core.timeout_ms)):
            self._send(kind, group, request, body)
            if kind == Msg.READ and self._subscriptions and not self._unconfirmed:
                core.transmit(self, kind, group, body)

    def receive(self, kind: int, group: int, request: int, body: bytes) -> bool:
        """Handle the new router's ANSWERS, PONG or WATCHED. Return whether to move now, or raise an error to stay."""
        core = self._core
        if kind == Msg.WATCHED:
            if (refusal := decode_watched(body).refusal) is not None:
                raise refusal.error()
            self._unconfirmed.discard(request)
            core.are_watches_silent = False
        else:
            self._probe.receive(kind, group, body)
        if core.closing or core.clock() >= self._until_ms or self._probe.unserved or self._rounds > ROUNDS_MAX:
            raise Unavailable("the client cannot move now")
        if self._unconfirmed or not self._probe.serves_all_groups:
            return False
        if not core.are_watches_silent:
            self._begin_round()
        elif core.requests_in_flight:
            core.pause_sending(self._until_ms)
            self._send(Msg.PING, 0, 0, b"")  # The PONG brings the next check, in the thread that owns this connection.
        elif core.subscriptions != self._subscriptions:
            raise Unavailable("a watch has begun or ended")
        else:
            return True
        return False

    def on_response(self, request_id: int, body: bytes) -> None:
        """Ignore the result of a read through the current router. Only its arrival matters."""

    def on_refusal(self, request_id: int, refusal: Refusal) -> None:
        self._core.are_watches_silent = False
