"""The watches of this router's callers. Callers that watch the same names share one watch at the group's leader.

A watch reports the current state of a name, not every change. A change may be missed after a leader change, or when a
caller stops reading. The watcher then receives a *fresh* notification and reads the names again.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Protocol

from holdfast.protocol.errors import Code, Overloaded
from holdfast.protocol.frames import encode
from holdfast.protocol.limits import WATCHES_PER_TENANT_MAX
from holdfast.protocol.messages import Refusal, Watched, WatchRequest, decode_watched

FRESH = encode(Watched(True, []))
CROWDED_RETRY_MS = 1000
CATCH_UP_EVERY_S = 0.1
"""The interval at which notifications are retried for watchers that stopped reading."""

Send = Callable[[int, int, int, bytes], bool]
"""Sends a WATCH, given the node, group, request id and body. It returns False if the node is not connected."""
Told = Callable[[int, int], None]
"""Charges a tenant for a notification, given the tenant and the number of watchers that were notified."""
Later = Callable[[float, Callable[[], None]], asyncio.TimerHandle]
"""The signature of an event loop's ``call_later``."""


class Watcher(Protocol):
    """The receiver of a watch's messages."""

    def watched(self, group: int, request: int, body: bytes) -> bool:
        """Deliver a WATCHED message. Return False if the watcher cannot accept it now."""

    def unwatched(self, group: int, request: int, refusal: Refusal) -> None:
        """Notify the watcher that its watch was rejected."""


Seat = tuple[Watcher, int]
"""One subscription to a shared watch: the watcher and the id of its watch request."""


@dataclass(eq=False, slots=True)
class _Watch:
    group: int
    tenant: int
    target: str
    prefix: bool
    request: int
    node: int = 0
    """The leader to which the watch request was sent, or 0 while no leader is known."""
    active: bool = False
    seats: dict[Seat, None] = field(default_factory=dict)


class Watches:
    """Registers shared watches with the group leaders, and forwards their notifications to the watchers."""

    def __init__(self, send: Send, told: Told, later: Later) -> None:
        self._send = send
        self._told = told
        self._later = later
        self._timer: asyncio.TimerHandle | None = None
        self._watches: dict[tuple[int, int, str, bool], _Watch] = {}
        self._by_request: dict[int, _Watch] = {}
        self._by_seat: dict[Seat, _Watch] = {}
        self._requests_of: dict[Watcher, set[int]] = {}
        """The request ids of each watcher, so that a disconnected watcher is removed without scanning all watches."""
        self._leaders: dict[int, int] = {}
        self._lapsed: dict[Seat, None] = {}
        """The subscriptions whose watchers could not accept a message."""
        self._of_tenant: Counter[int] = Counter()
        self._next_request = 0

    # Callers.

    def begin(self, watcher: Watcher, group: int, request: int, tenant: int, asked: WatchRequest) -> None:
        """Start a watch for a watcher. Raise :class:`Overloaded` if the tenant has too many watches."""
        self.end(watcher, request)
        if self._of_tenant[tenant] >= WATCHES_PER_TENANT_MAX:
            text = f"a tenant may have at most {WATCHES_PER_TENANT_MAX} watches per router: watch a prefix instead"
            raise Overloaded(text, CROWDED_RETRY_MS)
        key = (group, tenant, asked.name, asked.prefix)
        watch = self._watches.get(key)
        if watch is None:
            self._next_request = self._next_request % 0xFFFFFFFF + 1
            watch = _Watch(group, tenant, asked.name, asked.prefix, self._next_request)
            self._watches[key] = self._by_request[watch.request] = watch
            self._place(watch)
        seat = (watcher, request)
        watch.seats[seat] = None
        self._by_seat[seat] = watch
        self._requests_of.setdefault(watcher, set()).add(request)
        self._of_tenant[tenant] += 1
        if watch.active:
            self._tell(watch, seat, FRESH)

    def end(self, watcher: Watcher, request: int) -> None:
        """End a watcher's watch, if it exists."""
        watch = self._by_seat.pop((watcher, request), None)
        if watch is None:
            return
        del watch.seats[watcher, request]
        self._requests_of[watcher].discard(request)
        if not self._requests_of[watcher]:
            del self._requests_of[watcher]
        self._lapsed.pop((watcher, request), None)
        self._of_tenant[watch.tenant] -= 1
        if not self._of_tenant[watch.tenant]:
            del self._of_tenant[watch.tenant]
        if not watch.seats:
            del self._watches[watch.group, watch.tenant, watch.target, watch.prefix]
            del self._by_request[watch.request]
            if watch.node:
                self._ask(watch, watch.node, on=False)

    def gone(self, watcher: Watcher) -> None:
        for request in list(self._requests_of.get(watcher, ())):
            self.end(watcher, request)

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def _catch_up(self) -> None:
        self._timer = None
        lapsed, self._lapsed = self._lapsed, {}
        for seat in lapsed:
            watch = self._by_seat[seat]
            if watch.active:
                self._tell(watch, seat, FRESH)

    def _tell(self, watch: _Watch, seat: Seat, body: bytes) -> None:
        watcher, request = seat
        if seat in self._lapsed or not watcher.watched(watch.group, request, body):
            self._lapsed[seat] = None
            if self._timer is None:
                self._timer = self._later(CATCH_UP_EVERY_S, self._catch_up)

    # Leaders.

    def led(self, group: int, node: int) -> None:
        """Move the watches of a group to its new leader. ``node`` is 0 if no leader is known."""
        self._leaders[group] = node
        for watch in self._watches.values():
            if watch.group == group:
                self._place(watch)

    def disconnected(self, node: int) -> None:
        for group, leader in self._leaders.items():
            if leader == node:
                self.led(group, 0)

    def _place(self, watch: _Watch) -> None:
        """Register the watch with the group's leader. The leader's first response confirms the registration."""
        node = self._leaders.get(watch.group, 0)
        if watch.node not in (0, node):
            self._ask(watch, watch.node, on=False)
        watch.active = False
        watch.node = node if node and self._ask(watch, node, on=True) else 0

    def _ask(self, watch: _Watch, node: int, *, on: bool) -> bool:
        body = encode(WatchRequest(watch.target, watch.prefix, on, watch.tenant))
        return self._send(node, watch.group, watch.request, body)

    def heard(self, node: int, request: int, body: bytes) -> None:
        """Forward a WATCHED message from a node to the watchers. Raise one of ``UNREADABLE`` if it is malformed."""
        watch = self._by_request.get(request)
        if watch is None or watch.node != node:
            return
        update = decode_watched(body)
        if update.refusal is not None:
            self._refused(watch, update.refusal)
            return
        watch.active = watch.active or update.fresh
        if watch.active:
            for seat in list(watch.seats):
                self._tell(watch, seat, body)
            if not update.fresh:
                self._told(watch.tenant, len(watch.seats))

    def _refused(self, watch: _Watch, refusal: Refusal) -> None:
        watch.node, watch.active = 0, False
        if refusal.code in (Code.NOT_LEADER, Code.NO_SUCH_GROUP):
            return  # The watch is registered with the next leader as soon as that leader is known.
        for seat in list(watch.seats):
            self.end(*seat)
            seat[0].unwatched(watch.group, seat[1], refusal)
