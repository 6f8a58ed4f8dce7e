"""An in-process lock service for the test kit (``holdfast.testing``). It does no I/O.

It uses the same state machines and watches as a real node, but has no log, consensus or admission control. Each batch
is applied immediately, for a single tenant with full permissions.
"""

from __future__ import annotations

from collections.abc import Callable
from math import inf
from typing import Final, NamedTuple

from holdfast_common.protocol.frames import (
    QuotaShare,
    StampedRaw,
    decode_batch,
    decode_raw_list,
    encode,
)
from holdfast_common.protocol.levels import stamp_of
from holdfast_common.protocol.limits import PROTOCOL_VERSION, SLOTS
from holdfast_common.protocol.messages import GroupRole, Msg, SlotTable, Welcome, decode_request, decode_watch
from holdfast_common.protocol.names import slot_of
from holdfast_common.protocol.security.signing import signing_key
from holdfast_common.protocol.tenants import PLANS, KeyRole

from .machine import Control, EntryResult, Genesis, LockMachine, ReadBudget, build_entry
from .node.serving.watches import Watches

CLUSTER: Final = "embedded"
TENANT: Final = 1
TERM: Final = 1
GROUPS: Final = (1, 2, 3)
"""The shard groups. There are several so that, as in a real cluster, groups share no leases or token counters."""
NO_SLOT: Final = 0xFFFF

Send = Callable[[object, int, int, int, bytes], None]
"""A callback that sends a message. Its arguments are the caller, message kind, group, request ID and body."""


class HolderLease(NamedTuple):
    caller: object
    group: int
    client: int
    lease: int


class _EmbeddedGroup:
    def __init__(self, number: int, clock_ms: Callable[[], int], send: Send) -> None:
        quotas = PLANS["unlimited"].quotas
        share = QuotaShare(TENANT, 1, quotas.held, quotas.waiters, quotas.sessions)
        slots = tuple(range(GROUPS.index(number), SLOTS, len(GROUPS)))
        self.number = number
        self.machine = LockMachine(Genesis(CLUSTER, number, slots, (share,)))
        self.watches = Watches(number, self.machine)
        self.callers: dict[int, object] = {}
        """The connection (caller) that each client uses, by client number."""
        self.due_ms = inf
        self._clock_ms = clock_ms
        self._send = send

    def handle_batch(self, caller: object, kind: int, request_id: int, body: bytes) -> None:
        encoded = decode_request(body).batch
        batch = decode_batch(encoded)
        self.callers[batch.client] = caller
        slots = b"".join((slot_of(TENANT, name) if name else NO_SLOT).to_bytes(2, "little") for name in batch.names)
        group_request = encode([StampedRaw(TENANT, slots, encoded)])
        # A read also applies an empty entry, which advances the group clock.
        result = self._apply([group_request] if kind == Msg.OPS else [])
        answers = result.answers[0] if kind == Msg.OPS else self.machine.read(group_request)
        self._send(caller, Msg.ANSWERS, self.number, request_id, bytes(decode_raw_list(answers)[0]))
        self._send_events(result)

    def tick(self, control: Control | None = None) -> None:
        """Apply a log entry that has no operations, to advance the group clock."""
        self._send_events(self._apply([], control))

    def _apply(self, group_requests: list[bytes], control: Control | None = None) -> EntryResult:
        entry = build_entry(TERM, self._clock_ms(), group_requests, control)
        return self.machine.apply(self.machine.applied_index + 1, TERM, entry)

    def _send_events(self, result: EntryResult) -> None:
        for event in result.events:
            self._send(self.callers[event.client], Msg.EVENTS, self.number, 0, encode([event]))
        for notice in self.watches.take_notices(TERM, lambda caller: True):
            self._send(notice.caller, Msg.WATCHED, self.number, notice.request, encode(notice.watched))
        due_ms = self._clock_ms() if self.machine.has_backlog or self.watches.has_pending else self.machine.due_ms()
        self.due_ms = inf if due_ms is None else due_ms


class EmbeddedService:
    """Responds to SDK messages as a router would. ``unix_s`` determines the first fencing tokens."""

    def __init__(self, clock_ms: Callable[[], int], unix_s: float, send: Send) -> None:
        self._clock_ms = clock_ms
        self._send = send
        self._wall_offset_ms = int(unix_s * 1000) - clock_ms()
        self._groups = {number: _EmbeddedGroup(number, clock_ms, send) for number in GROUPS}
        owners = b"".join(self._group_for_slot(slot).number.to_bytes(2, "little") for slot in range(SLOTS))
        self._table = encode(SlotTable(1, owners))
        for group in self._groups.values():
            group.tick(Control(stamp=stamp_of(unix_s)))

    @property
    def welcome(self) -> Welcome:
        key, wall_ms = signing_key(CLUSTER, TENANT), self._wall_offset_ms + self._clock_ms()
        return Welcome(PROTOCOL_VERSION, CLUSTER, TENANT, signing_key=key, role=KeyRole.ADMIN, wall_ms=wall_ms)

    @property
    def last_token(self) -> int:
        """The highest fencing token so far. Set it before the first grant to choose where the tokens start."""
        return max(group.machine.last_token_of(TENANT) for group in self._groups.values())

    @last_token.setter
    def last_token(self, token: int) -> None:
        for group in self._groups.values():
            group.machine.skip_tokens(TENANT, token)

    def _group_for_slot(self, slot: int) -> _EmbeddedGroup:
        return self._groups[GROUPS[slot % len(GROUPS)]]

    def connect(self, caller: object) -> None:
        roles = [GroupRole(number, TERM, 1, True, group.machine.level) for number, group in self._groups.items()]
        self._send(caller, Msg.TABLE, 0, 0, self._table)
        self._send(caller, Msg.ROLES, 0, 0, encode(roles))

    def disconnect(self, caller: object) -> None:
        for group in self._groups.values():
            group.watches.drop_caller(caller)

    def receive(self, caller: object, kind: int, group: int, request_id: int, body: bytes) -> None:
        if kind in (Msg.OPS, Msg.READ):
            self._groups[group].handle_batch(caller, kind, request_id, body)
        elif kind == Msg.WATCH:
            watch = decode_watch(body)
            watch.tenant = TENANT
            self._groups[group].watches.on_request(caller, request_id, watch, TERM)
            self._groups[group].tick()
        elif kind == Msg.PING:
            self._send(caller, Msg.PONG, group, request_id, b"")
        elif kind == Msg.STATUS:
            self._send(caller, Msg.STATUS, group, request_id, encode({"router": {}, "nodes": []}))

    @property
    def due_ms(self) -> float:
        """The time, on ``clock_ms``, at which :meth:`advance` must be called next."""
        return min([group.due_ms for group in self._groups.values()])

    def advance(self) -> None:
        for group in self._groups.values():
            while group.due_ms <= self._clock_ms():
                group.tick()

    def holders(self, name: str) -> list[HolderLease]:
        """Return the holders of a lock. The list has the same length limit as when the lock is inspected."""
        slot = slot_of(TENANT, name)
        group = self._group_for_slot(slot)
        holders = group.machine.view(TENANT, slot, name, ReadBudget()).holders
        return [HolderLease(group.callers[each.client], group.number, each.client, each.lease) for each in holders]

    def expire(self, holder: HolderLease) -> None:
        group = self._groups[holder.group]
        group.tick()
        group.machine.expire_unlogged(TENANT, holder.client, holder.lease)
        group.tick()
