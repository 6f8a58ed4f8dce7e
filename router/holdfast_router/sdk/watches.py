"""The watches of this router's callers. Callers that watch the same names share one watch at the group's leader.

A watch reports the current state of a name, not every change. A change may be missed after a leader change, or when a
caller stops reading. The watcher then receives a *fresh* notification and reads the names again.
"""

from __future__ import annotations

import asyncio
from collections import Counter, defaultdict
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final, Protocol

from holdfast_common.protocol.errors import Code, Overloaded
from holdfast_common.protocol.frames import encode
from holdfast_common.protocol.limits import WATCHES_PER_TENANT_MAX
from holdfast_common.protocol.messages import Refusal, WatchRequest, WatchUpdate, decode_watched

from ..admission.limiter import notification_count
from ..dispatch.holder_rows import notification_rows
from .backlogs import Backlogs, Job

REREAD_NOTIFICATION = encode(WatchUpdate(True, []))
CROWDED_RETRY_MS = 1000
CATCH_UP_EVERY_S = 0.1
"""The interval at which notifications are retried for watchers that stopped reading."""
NOTIFICATION_COST: Final = 2
_SENT_BYTES_PER_COST: Final = 4096
_POINTER_BYTES: Final = 8

Send = Callable[[int, int, int, bytes], bool]
"""Sends a WATCH, given the node, group, request id and body. It returns False if the node is not connected."""
ChargeNotifications = Callable[[int, int], None]
"""Charges a tenant for a notification, given the tenant and the result of ``notification_count``."""
CallLater = Callable[[float, Callable[[], None]], asyncio.TimerHandle]
"""The signature of an event loop's ``call_later``."""


class Watcher(Protocol):
    """The receiver of a watch's messages."""

    def watched(self, group: int, request_id: int, body: bytes) -> bool:
        """Deliver a WATCHED message. Return False if the watcher cannot accept it now."""

    def unwatched(self, group: int, request_id: int, refusal: Refusal) -> None:
        """Notify the watcher that its watch was rejected."""


Subscription = tuple[Watcher, int]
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
    awaits_reread: bool = False
    """Whether changes are dropped, because the backlog has a notification to read the locks again."""
    subscriptions: dict[Subscription, None] = field(default_factory=dict)


class Watches:
    """Registers shared watches with the group leaders, and forwards their notifications to the watchers.

    With ``backlogs``, the notifications take their tenant's turns. Otherwise they are sent at once.
    """

    def __init__(
        self, send: Send, charge: ChargeNotifications, call_later: CallLater, backlogs: Backlogs | None = None
    ) -> None:
        self._backlogs = backlogs
        self._send = send
        self._charge = charge
        self._call_later = call_later
        self._timer: asyncio.TimerHandle | None = None
        self._watches: defaultdict[int, dict[tuple[int, str, bool], _Watch]] = defaultdict(dict)
        """The watches of each group, by tenant, target and whether that is a prefix."""
        self._by_request: dict[int, _Watch] = {}
        self._by_subscription: dict[Subscription, _Watch] = {}
        self._ids_by_watcher: dict[Watcher, set[int]] = {}
        """The request ids of each watcher, so that a disconnected watcher is removed without scanning all watches."""
        self._leaders: dict[int, int] = {}
        self._lagging: set[Subscription] = set()
        """The subscriptions whose watchers could not accept a message."""
        self._retries: dict[int, list[Subscription]] = {}
        """The lagging subscriptions that the timer will try again, by tenant."""
        self._count_by_tenant: Counter[int] = Counter()
        self._next_request = 0

    # Callers.

    def start(self, watcher: Watcher, group: int, request_id: int, tenant: int, message: WatchRequest) -> None:
        """Start a watch for a watcher. Raise :class:`Overloaded` if the tenant has too many watches."""
        self.end(watcher, request_id)
        if self._count_by_tenant[tenant] >= WATCHES_PER_TENANT_MAX:
            text = f"a tenant may have at most {WATCHES_PER_TENANT_MAX} watches per router: watch a prefix instead"
            raise Overloaded(text, CROWDED_RETRY_MS)
        key = (tenant, message.name, message.prefix)
        watch = self._watches[group].get(key)
        if watch is None:
            self._next_request = self._next_request % 0xFFFFFFFF + 1
            watch = _Watch(group, tenant, message.name, message.prefix, self._next_request)
            self._watches[group][key] = self._by_request[watch.request] = watch
            self._register(watch)
        subscription = (watcher, request_id)
        watch.subscriptions[subscription] = None
        self._by_subscription[subscription] = watch
        self._ids_by_watcher.setdefault(watcher, set()).add(request_id)
        self._count_by_tenant[tenant] += 1
        if watch.active:
            self._notify(watch, subscription, REREAD_NOTIFICATION)

    def end(self, watcher: Watcher, request_id: int) -> None:
        """End a watcher's watch, if it exists."""
        watch = self._by_subscription.pop((watcher, request_id), None)
        if watch is None:
            return
        del watch.subscriptions[watcher, request_id]
        self._ids_by_watcher[watcher].discard(request_id)
        if not self._ids_by_watcher[watcher]:
            del self._ids_by_watcher[watcher]
        self._lagging.discard((watcher, request_id))
        self._count_by_tenant[watch.tenant] -= 1
        if not self._count_by_tenant[watch.tenant]:
            del self._count_by_tenant[watch.tenant]
        if not watch.subscriptions:
            del self._watches[watch.group][watch.tenant, watch.target, watch.prefix]
            del self._by_request[watch.request]
            if watch.node:
                self._send_request(watch, watch.node, on=False)

    def drop_watcher(self, watcher: Watcher) -> None:
        for request_id in list(self._ids_by_watcher.get(watcher, ())):
            self.end(watcher, request_id)

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    # Notifications.

    def is_behind(self, watcher: Watcher, tenant: int) -> bool:
        """Return whether notifications may be waiting for a watcher. The result of a read must not overtake them, or
        the watcher would see an older state after a newer one."""
        return watcher in self._ids_by_watcher and self._backlogs is not None and tenant in self._backlogs

    def after_notifications(self, tenant: int, send: Callable[[], None], size: int) -> None:
        """Call ``send``, which holds ``size`` bytes, after the tenant's waiting notifications."""

        def job() -> Job:
            send()
            yield NOTIFICATION_COST

        self._run(tenant, job(), size)

    def _run(self, tenant: int, job: Job, size: int) -> None:
        if self._backlogs is None:
            list(job)
        else:
            self._backlogs.add(tenant, job, size)

    def _publish(self, watch: _Watch, body: bytes) -> None:
        """Send a notification to the current watchers. If too many wait, make them read the locks again instead."""
        if watch.awaits_reread:
            return
        if self._backlogs is not None and self._backlogs.is_full(watch.tenant):
            watch.awaits_reread = True
            self._run(watch.tenant, self._reread(watch), 0)
        else:
            size = len(body) + _POINTER_BYTES * len(watch.subscriptions)
            self._run(watch.tenant, self._notify_each(watch, list(watch.subscriptions), body), size)

    def _reread(self, watch: _Watch) -> Job:
        watch.awaits_reread = False
        if watch.active:
            yield from self._notify_each(watch, list(watch.subscriptions), REREAD_NOTIFICATION)

    def _notify_each(self, watch: _Watch, subscriptions: list[Subscription], body: bytes) -> Job:
        for subscription in subscriptions:
            if subscription in watch.subscriptions:
                self._notify(watch, subscription, body)
            yield NOTIFICATION_COST + len(body) // _SENT_BYTES_PER_COST

    def _notify(self, watch: _Watch, subscription: Subscription, body: bytes) -> None:
        """Send a notification to a watcher. If it is not reading, tell it later to read the locks again."""
        watcher, request_id = subscription
        if subscription not in self._lagging and not watcher.watched(watch.group, request_id, body):
            self._lagging.add(subscription)
            self._retries.setdefault(watch.tenant, []).append(subscription)
            if self._timer is None:
                self._timer = self._call_later(CATCH_UP_EVERY_S, self._notify_lagging)

    def _notify_lagging(self) -> None:
        self._timer = None
        retries, self._retries = self._retries, {}
        for tenant, subscriptions in retries.items():
            self._run(tenant, self._catch_up(subscriptions), _POINTER_BYTES * len(subscriptions))

    def _catch_up(self, subscriptions: list[Subscription]) -> Job:
        for subscription in subscriptions:
            if subscription in self._lagging:
                self._lagging.remove(subscription)
                if (watch := self._by_subscription[subscription]).active:
                    self._notify(watch, subscription, REREAD_NOTIFICATION)
            yield NOTIFICATION_COST

    # Leaders.

    def set_leader(self, group: int, node: int) -> None:
        """Move the watches of a group to its new leader. ``node`` is 0 if no leader is known."""
        self._leaders[group] = node
        for watch in self._watches[group].values():
            self._register(watch)

    def on_disconnect(self, node: int) -> None:
        for group, leader in self._leaders.items():
            if leader == node:
                self.set_leader(group, 0)

    def _register(self, watch: _Watch) -> None:
        """Register the watch with the group's leader. The leader's first response confirms the registration."""
        node = self._leaders.get(watch.group, 0)
        if watch.node not in (0, node):
            self._send_request(watch, watch.node, on=False)
        watch.active = False
        watch.node = node if node and self._send_request(watch, node, on=True) else 0

    def _send_request(self, watch: _Watch, node: int, *, on: bool) -> bool:
        body = encode(WatchRequest(watch.target, watch.prefix, on, watch.tenant))
        return self._send(node, watch.group, watch.request, body)

    def on_watched(self, node: int, request_id: int, body: bytes) -> None:
        """Forward a WATCHED message from a node to the watchers. Raise one of ``DECODE_ERRORS`` if it is malformed."""
        watch = self._by_request.get(request_id)
        if watch is None or watch.node != node:
            return
        update = decode_watched(body)
        if update.refusal is not None:
            self._on_refusal(watch, update.refusal)
            return
        # A ``fresh`` update confirms the registration, and makes the watchers read the locks again.
        watch.active = watch.active or update.fresh
        if watch.active:
            self._publish(watch, body)
            if count := notification_count(0 if update.fresh else len(watch.subscriptions), notification_rows(body)):
                self._charge(watch.tenant, count)

    def _on_refusal(self, watch: _Watch, refusal: Refusal) -> None:
        watch.node, watch.active = 0, False
        if refusal.code in (Code.NOT_LEADER, Code.NO_SUCH_GROUP):
            return  # The watch is registered with the next leader as soon as that leader is known.
        for subscription in list(watch.subscriptions):
            self.end(*subscription)
            subscription[0].unwatched(watch.group, subscription[1], refusal)
