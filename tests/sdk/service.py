"""An in-process lock service: the real state machines behind real sockets, but without consensus.

It replaces the router and the leaders, so that tests can drop responses and events, delay messages, change leaders and
advance the group clock.
"""

from __future__ import annotations

import asyncio
import ssl
import time
from collections.abc import Callable

from holdfast_common.protocol.batches import pause_request
from holdfast_common.protocol.errors import Code
from holdfast_common.protocol.frames import (
    Event,
    Kind,
    OperationBatch,
    Options,
    QuotaShare,
    Stamped,
    StampedRaw,
    Status,
    decode_answers,
    decode_batch,
    decode_raw_list,
    encode,
)
from holdfast_common.protocol.levels import NEWEST
from holdfast_common.protocol.limits import PROTOCOL_VERSION, SLOTS
from holdfast_common.protocol.messages import (
    GroupRole,
    Msg,
    Refusal,
    SlotTable,
    WatchRequest,
    Welcome,
    decode_hello,
    decode_request,
    decode_watch,
)
from holdfast_common.protocol.names import slot_of
from holdfast_common.protocol.stream import Connection
from holdfast_shard.machine import EntryResult, Genesis, LockMachine, build_entry
from holdfast_shard.node.serving.watches import Watches

KEY = "hf_test"
TENANT = 1
PLENTY = 1_000_000
GROUPS = (1, 2)
TABLE = SlotTable(1, b"".join(GROUPS[slot % len(GROUPS)].to_bytes(2, "little") for slot in range(SLOTS)))


def monotonic_ms() -> float:
    return time.monotonic() * 1000


class Leader:
    """A shard group with one replica and no log. Entries are applied as they arrive."""

    def __init__(self, group: int, clock_ms: Callable[[], float]) -> None:
        slots = tuple(range(GROUPS.index(group), SLOTS, len(GROUPS))) if group in GROUPS else ()
        shares = (QuotaShare(TENANT, 1, PLENTY, PLENTY, PLENTY),)
        self.group = group
        self.machine = LockMachine(Genesis("test", group, slots, shares, level=NEWEST))
        self.watches = Watches(group, self.machine)
        self.asked: dict[tuple[Connection, int], WatchRequest] = {}
        self.term = 0
        self.is_short_of_memory = False
        self.clock_ms = clock_ms
        self._office_ms = 0.0
        self.elect()

    def elect(self) -> None:
        """Start a new term, in which the leader's elapsed time starts again at zero."""
        self.term += 1
        self._office_ms = self.clock_ms()
        self.machine.apply(self.machine.applied_index + 1, self.term, None)
        for (connection, request), asked in self.asked.items():
            self.watches.on_request(connection, request, asked, self.term)

    def watch(self, connection: Connection, request: int, asked: WatchRequest) -> None:
        """Start or stop a watch. Like a router, :meth:`elect` registers it again after every election."""
        self.asked.pop((connection, request), None)
        if asked.on:
            self.asked[connection, request] = asked
        self.watches.on_request(connection, request, asked, self.term)

    def forget(self, connection: Connection) -> None:
        self.asked = {key: asked for key, asked in self.asked.items() if key[0] is not connection}
        self.watches.drop_caller(connection)

    @property
    def role(self) -> GroupRole:
        return GroupRole(self.group, self.term, self.term % 3 + 1, True, self.machine.level)

    @property
    def elapsed_ms(self) -> int:
        return int(self.clock_ms() - self._office_ms)

    def apply(self, *frames: bytes) -> EntryResult:
        pauses = [pause_request([TENANT])] if self.is_short_of_memory else []
        entry = build_entry(self.term, self.elapsed_ms, [*pauses, *frames])
        result = self.machine.apply(self.machine.applied_index + 1, self.term, entry)
        return EntryResult(result.answers[1:], result.events) if pauses else result

    def allot(self, quota_share: QuotaShare) -> None:
        columns = OperationBatch(
            0, 0, bytes([Kind.ALLOT]), [0], [""], [0], [0], [0], [0], {0: Options(quota_share=quota_share)}
        )
        self.apply(encode([Stamped(0, b"\xff\xff", columns)]))

    def due_in_s(self) -> float | None:
        due = self.machine.due_ms()
        if self.machine.has_backlog:
            return 0.0
        return None if due is None else max(due - self.machine.clock_at(self.elapsed_ms), 0) / 1000


class Service:
    """The service. :meth:`hold` delays client messages, ``deaf`` drops them, and ``mute`` drops messages to clients."""

    def __init__(self) -> None:
        self.skipped_ms = 0.0
        """The time added to the group clocks, which passes for the service but not for its clients."""
        self.leaders = {group: Leader(group, lambda: monotonic_ms() + self.skipped_ms) for group in GROUPS}
        self.table = TABLE
        self.connections: list[Connection] = []
        self.welcomed: list[Connection] = []
        self.heard: dict[tuple[int, int], Connection] = {}
        """The connection on which each client last sent a request, by group and client number."""
        self.ports: list[int] = []
        self.deaf = False
        self.mute = False
        self.lose_events = False
        self.lose_answers = 0
        """The number of upcoming requests that are applied but whose responses are dropped."""
        self.refuse: Callable[[int, list[int]], Refusal | None] = lambda group, kinds: None
        self.operations: list[tuple[int, int, str]] = []
        """The (group, kind, name) of every operation that was applied or read, in order."""
        self.sections = 0
        self._held: list[Callable[[], None]] | None = None
        self._servers: list[asyncio.Server] = []
        self._timers: dict[int, asyncio.TimerHandle] = {}

    # Life cycle.

    async def start(self, routers: int = 1, *, tls: ssl.SSLContext | None = None) -> None:
        loop = asyncio.get_running_loop()
        self._scheme = "holdfast" if tls is None else "holdfasts"
        for _ in range(routers):
            server = await loop.create_server(
                lambda: Connection(self._message, self._closed, on_open=self.connections.append),
                "127.0.0.1",
                0,
                ssl=tls,
            )
            self._servers.append(server)
            self.ports.append(server.sockets[0].getsockname()[1])

    async def stop(self) -> None:
        await self._close(self._servers)
        for timer in self._timers.values():
            timer.cancel()

    async def stop_router(self, number: int) -> None:
        """Close the listener of one router and all connections, so that clients move to the other routers."""
        await self._close([self._servers[number]])

    async def _close(self, servers: list[asyncio.Server]) -> None:
        for listener in (each for server in servers for each in server.sockets):
            asyncio.get_running_loop().remove_reader(listener)
        self.cut()
        # asyncio needs two iterations to open a connection that it has accepted, and leaks it if the server has closed.
        for _ in range(2):
            await asyncio.sleep(0)
        for server in servers:
            server.close()
        self.cut()
        for server in servers:
            await server.wait_closed()

    @property
    def url(self) -> str:
        return f"{self._scheme}://" + ",".join(f"127.0.0.1:{port}" for port in self.ports)

    def cut(self) -> None:
        """Abort all connections."""
        for connection in list(self.connections):
            connection.abort()

    def elect(self, group: int) -> None:
        leader = self.leaders[group]
        leader.elect()
        for connection in self.welcomed:
            connection.send(Msg.ROLES, 0, 0, encode([leader.role]))
        self._tell_watchers(leader)

    def hold(self) -> None:
        """Queue the requests of clients until :meth:`deliver` is called."""
        self._held = []

    def deliver(self) -> None:
        held, self._held = self._held or [], None
        for delivery in held:
            delivery()

    @property
    def holding(self) -> int:
        return len(self._held or ())

    def counts(self) -> dict[str, int]:
        total: dict[str, int] = {}
        for leader in self.leaders.values():
            self.run(leader)
            for key, value in leader.machine.counts().items():
                total[key] = total.get(key, 0) + value
        return total

    def kinds(self) -> list[Kind]:
        return [Kind(kind) for _, kind, _ in self.operations]

    # Messages.

    def _closed(self, connection: Connection, error: Exception | None) -> None:
        for known in (self.connections, self.welcomed):
            if connection in known:
                known.remove(connection)
        for leader in self.leaders.values():
            leader.forget(connection)

    def _message(self, connection: Connection, kind: int, group: int, request: int, body: bytes | None) -> None:
        assert body is not None
        if self.deaf:
            return
        if kind == Msg.HELLO:
            self._hello(connection, request, body)
        elif kind == Msg.PING:
            self._send(connection, Msg.PONG, group, request, b"")
        elif kind == Msg.WATCH:
            asked = decode_watch(body)
            asked.tenant = TENANT
            self.leaders[group].watch(connection, request, asked)
            self._tell_watchers(self.leaders[group])
        elif kind == Msg.STATUS:
            self._send(connection, Msg.STATUS, 0, request, encode({"router": {}, "nodes": []}))
        elif self._held is not None:
            self._held.append(lambda: self._operations(connection, kind, group, request, body))
        else:
            self._operations(connection, kind, group, request, body)

    def _hello(self, connection: Connection, request: int, body: bytes) -> None:
        hello = decode_hello(body)
        if hello.key != KEY:
            refusal = Refusal(Code.UNAUTHENTICATED, "unknown API key")
            self._send(connection, Msg.REFUSED, 0, request, encode(refusal))
            connection.close()
            return
        self.welcomed.append(connection)
        self._send(connection, Msg.WELCOME, 0, request, encode(Welcome(PROTOCOL_VERSION, "test", TENANT)))
        self._send(connection, Msg.TABLE, 0, 0, encode(self.table))
        self._send(connection, Msg.ROLES, 0, 0, encode([leader.role for leader in self.leaders.values()]))

    def _operations(self, connection: Connection, kind: int, group: int, request: int, body: bytes) -> None:
        asked = decode_request(body)
        shape = decode_batch(asked.batch)
        refusal = self.refuse(group, list(shape.kinds))
        if refusal is not None:
            self._send(connection, Msg.REFUSED, group, request, encode(refusal))
            return
        self.sections += 1
        self.operations += [(group, operation, name) for operation, name in zip(shape.kinds, shape.names, strict=True)]
        slots = b"".join((slot_of(TENANT, n) if n else 0xFFFF).to_bytes(2, "little") for n in shape.names)
        frame = encode([StampedRaw(TENANT, slots, asked.batch)])
        leader = self.leaders[group]
        if shape.client:
            self.heard[group, shape.client] = connection
        if kind == Msg.READ:
            self.run(leader)
            answers = decode_raw_list(leader.machine.read(frame))[0]
            self._send(connection, Msg.ANSWERS, group, request, bytes(answers))
            for recall in leader.machine.take_recalls():
                self._settle(leader, leader.apply(recall).events)
            return
        result = leader.apply(frame)
        answers = decode_raw_list(result.answers[0])[0]
        if not shape.client:
            registered = decode_answers(answers)
            if registered.statuses[0] == Status.OK:
                self.heard[group, registered.tokens[0]] = connection
        if self.lose_answers:
            self.lose_answers -= 1
        else:
            self._send(connection, Msg.ANSWERS, group, request, bytes(answers))
        self._settle(leader, result.events)

    def _send(self, connection: Connection, kind: int, group: int, request: int, body: bytes) -> None:
        if not self.mute:
            connection.send(kind, group, request, body)

    # Time.

    def run(self, leader: Leader) -> None:
        """Apply empty entries, as a leader does, until no timer is due."""
        while True:
            self._settle(leader, leader.apply().events)
            if not leader.machine.has_backlog:
                return

    def _settle(self, leader: Leader, events: list[Event]) -> None:
        if not self.lose_events:
            for event in events:
                connection = self.heard.get((leader.group, event.client))
                if connection is not None:
                    self._send(connection, Msg.EVENTS, leader.group, 0, encode([event]))
        self._tell_watchers(leader)
        timer = self._timers.pop(leader.group, None)
        if timer is not None:
            timer.cancel()
        due_s = leader.due_in_s()
        if due_s is not None:
            loop = asyncio.get_running_loop()
            self._timers[leader.group] = loop.call_later(max(due_s, 0.002), self.run, leader)

    def _tell_watchers(self, leader: Leader) -> None:
        for notice in leader.watches.take_notices(leader.term, lambda caller: not self.mute):
            assert isinstance(notice.caller, Connection)
            self._send(notice.caller, Msg.WATCHED, leader.group, notice.request, encode(notice.watched))


def name_in(group: int, stem: str = "name") -> str:
    """Return a lock name whose slot belongs to ``group``."""
    return next(
        name for name in (f"{stem}-{n}" for n in range(1000)) if GROUPS[slot_of(TENANT, name) % len(GROUPS)] == group
    )
