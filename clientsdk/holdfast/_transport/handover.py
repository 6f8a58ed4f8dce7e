"""Finds a moment at which a client can leave a healthy router without repeating a request or missing a change.

The client holds back new requests until those in flight have their responses. Its watches are subscribed at both
routers. No read overtakes a notification, so if a read passes through each router while neither sends a notification,
both have sent the same changes.

Such a move is optional, so the client stays if it would be costly, or if the other router is clearly slower.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import accumulate
from math import inf
from typing import Final

from holdfast.core._stalls import RESULT_TIMEOUT_MS, Probe
from holdfast.core.client import ClientCore
from holdfast.errors import Unavailable
from holdfast_common.protocol.messages import Msg, Refusal, decode_watched

LIMIT_MS_MIN: Final = 50.0
ROUNDS_MAX: Final = 8
"""The number of reads after which a client whose watches are never silent stays where it is."""
COST_MAX: Final = 64
"""The most operations that a move may charge to the tenant, apart from a few for each group in use."""
SLOWER_FACTOR: Final = 1.5
NEAR_MS: Final = 10.0
"""The time that the other router may take beyond ``SLOWER_FACTOR`` times that of the current one."""
TIMED_ROUNDS: Final = 3
"""The number of rounds whose best times must show that the other router is slower. A single one can be unlucky."""
PING_DELAY_S: Final = 0.001
PING_BACKOFF_FACTOR: Final = 1.25
"""The growth of the delay between pings while requests are in flight. It lengthens that wait by a quarter at most."""

Send = Callable[[int, int, int, bytes], None]


def is_move_cheap(core: ClientCore, spent: int = 0) -> bool:
    """Return whether catching up at another router, after ``spent`` operations, stays within ``COST_MAX``."""
    return all(total <= COST_MAX for total in accumulate(_costs(core), initial=spent))


def _costs(core: ClientCore) -> Iterator[int]:
    yield 2 * len(_watched_groups(core))  # Watches always need a second round.
    for watch in core.watches:
        yield watch.move_cost()
    for group in core.groups.values():
        yield len(group.tickets)
        for token, lease in group.leases_by_token.items():
            for hold in lease.holds_of(token):
                yield hold.query_cost()


def _watched_groups(core: ClientCore) -> set[int]:
    return {group for group, _ in core.subscriptions.values()}


def _keep_best(times_ms: dict[int, float], kind: int, took_ms: float) -> None:
    times_ms[kind] = min(times_ms.get(kind, inf), took_ms)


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
        self._needs_ping = False
        self._ping_delay_s = PING_DELAY_S
        self._watched_groups = _watched_groups(core)
        groups = core.groups_in_use() or {core.rng.choice(core.all_groups()).number}
        self._timed_group = min(self._watched_groups or groups)
        self._timed_reads: dict[int, float] = {}
        """The send times of the pending reads of that group through the current router."""
        self._current_ms: dict[int, float] = {}
        self._other_ms: dict[int, float] = {}
        """The router's best times for a PONG, which shows its distance, and for ANSWERS, which shows its service."""
        for request, (group, body) in self._subscriptions.items():
            send(Msg.WATCH, group, request, body)
        self._begin_round(groups)

    def _begin_round(self, groups: set[int]) -> None:
        """Probe the other router, and after the first round also the current one."""
        core = self._core
        core.pause_sending(0.0)
        core.flush()
        core.are_watches_silent = True
        self._rounds += 1
        self._began_ms = core.clock()
        self._until_ms = self._began_ms + self._limit_ms
        self._probe = Probe(groups)
        for kind, group, request, body in self._probe.messages(self._role, core.new_request_id(), int(core.timeout_ms)):
            self._send(kind, group, request, body)
            if self._rounds > 1:
                self._send_to_current(kind, group, body)

    def _send_to_current(self, kind: int, group: int, body: bytes) -> None:
        if kind == Msg.PING:
            self._core.driver.send(kind, group, 0, body)
            return
        request = self._core.transmit(self, kind, group, body)
        if group == self._timed_group:
            self._timed_reads[request] = self._began_ms

    @property
    def is_timing(self) -> bool:
        """Whether a timed read through the current router is pending."""
        return bool(self._timed_reads)

    def _may_be_slower(self) -> bool:
        """Compare the routers, unless a timed read is pending. Until it is timed, the current one counts as instant."""
        return not self.is_timing and any(
            took_ms > SLOWER_FACTOR * self._current_ms.get(kind, 0.0) + NEAR_MS
            for kind, took_ms in self._other_ms.items()
        )

    def _repeat_round(self) -> None:
        if self._rounds >= TIMED_ROUNDS and self._may_be_slower():
            raise Unavailable("the other router is slower")
        if not is_move_cheap(self._core, 2 * len(self._watched_groups) * (self._rounds - 1)):
            raise Unavailable("the move costs too much")
        self._begin_round(self._watched_groups or {self._timed_group})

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
            if kind == Msg.PONG or group == self._timed_group:
                _keep_best(self._other_ms, kind, core.clock() - self._began_ms)
        if core.closing or core.clock() >= self._until_ms or self._probe.unserved or self._rounds > ROUNDS_MAX:
            raise Unavailable("the client cannot move now")
        if self._unconfirmed or not self._probe.serves_all_groups:
            return False
        if not core.are_watches_silent or self._may_be_slower():
            self._repeat_round()
        elif core.requests_in_flight:
            core.pause_sending(self._until_ms)
            self._needs_ping = True
        elif core.subscriptions != self._subscriptions or not is_move_cheap(core):
            raise Unavailable("the watches or the locks have changed")
        else:
            return True
        return False

    def take_ping_delay_s(self) -> float | None:
        """Return the delay after which the transport must ping the new router, or None if no ping is needed.

        The PONG brings the next check for requests in flight, in the thread that owns the new connection.
        """
        if not self._needs_ping:
            return None
        self._needs_ping, delay_s = False, self._ping_delay_s
        self._ping_delay_s *= PING_BACKOFF_FACTOR
        return delay_s

    def on_response(self, request_id: int, body: bytes) -> None:
        """Time a read through the current router, and the ping before it. The result does not matter."""
        if (sent_ms := self._timed_reads.pop(request_id, None)) is not None:
            _keep_best(self._current_ms, Msg.PONG, self._core.last_pong_ms - sent_ms)
            _keep_best(self._current_ms, Msg.ANSWERS, self._core.clock() - sent_ms)

    def on_refusal(self, request_id: int, refusal: Refusal) -> None:
        self._timed_reads.pop(request_id, None)
        self._core.are_watches_silent = False
