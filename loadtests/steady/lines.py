"""The connections of the steady load. They speak the protocols directly, so that they take little CPU time."""

from __future__ import annotations

import asyncio
import hashlib
import itertools
import random
import re
import ssl
import time
from collections import Counter, deque
from typing import NamedTuple, cast

import msgspec

from holdfast_common.protocol.agent import Acquire, AgentMsg, Held, Release
from holdfast_common.protocol.frames import Kind, OperationBatch, Status, decode_answers, encode
from holdfast_common.protocol.limits import PROTOCOL_VERSION
from holdfast_common.protocol.messages import Hello, Msg, Request, Role, SlotTable, Welcome, decode_refusal, slot_owners
from holdfast_common.protocol.names import slot_of
from holdfast_common.protocol.stream import Connection
from holdfast_common.protocol.text.addresses import split_address
from loadtests.harness.workers import RunFailed

TIMEOUT_S = 30
TTL_MS = 600_000
"""The TTL of a held lock, which outlasts the turns of the other loads."""
ABANDONED = 0.01
"""The fraction of the acquiring batches whose locks are never released, and expire after ``ABANDONED_TTL_MS``."""
ABANDONED_TTL_MS = 1000
FILLING_BATCH = 100
RELEASE_SCRIPT = "if redis.call('get',KEYS[1])==ARGV[1] then return redis.call('del',KEYS[1]) end return 0"

_numbers = itertools.count()


def new_name() -> str:
    return f"orders/{next(_numbers):013d}"


class Tally:
    """The results of the messages that have a response. A latency starts when its message was due."""

    def __init__(self) -> None:
        self.operations = self.rejected = self.messages = 0
        self.latencies_s: list[float] = []

    def add(self, operations: int, due_at: float) -> None:
        self.operations += operations
        self.messages += 1
        self.latencies_s.append(time.perf_counter() - due_at)


class Line:
    """One connection, which releases its locks in the order in which it got them."""

    def __init__(self, key: str) -> None:
        self.key = key
        self.tally = Tally()
        self.error: Exception | None = None

    @property
    def is_waiting(self) -> bool:
        """Whether a response is outstanding."""
        raise NotImplementedError

    async def open(self, address: str, tls: ssl.SSLContext | None) -> None:
        raise NotImplementedError

    def call(self, at_once: int, due_at: float) -> None:
        """Acquire new names, or release the oldest locks if the line holds enough."""
        raise NotImplementedError

    def close(self) -> None:
        raise NotImplementedError

    def _on_closed(self, connection: object, error: Exception | None) -> None:
        self.error = self.error or error or RunFailed("a server has closed a connection: choose a lower rate")


class _Sent(NamedTuple):
    kind: Kind
    names: list[str]
    tokens: list[int]
    ttl_ms: int
    first_seq: int
    due_at: float


class _Client:
    """The state of one connection in one group."""

    def __init__(self, group: int) -> None:
        self.group = group
        self.number = self.next_seq = 0
        self.held: deque[tuple[str, int]] = deque()
        self.unused_names: list[str] = []
        self.unanswered: dict[int, _Sent] = {}


class SdkLine(Line):
    """A connection of the SDK's protocol that holds about ``held`` locks, evenly divided among the groups."""

    def __init__(self, key: str, held: int, chance: random.Random) -> None:
        super().__init__(key)
        self.clients: dict[int, _Client] = {}
        self._held, self._random = held, chance
        self._tenant = 0
        self._owners: list[int] = []
        self._requests = itertools.count(2)
        self._connection = Connection(self._on_message, self._on_closed)

    @property
    def is_waiting(self) -> bool:
        return not self.clients or any(client.unanswered for client in self.clients.values())

    @property
    def held(self) -> int:
        return sum(len(client.held) for client in self.clients.values())

    async def open(self, address: str, tls: ssl.SSLContext | None) -> None:
        await asyncio.get_running_loop().create_connection(lambda: self._connection, *split_address(address), ssl=tls)
        hello = Hello(PROTOCOL_VERSION, Role.CLIENT, key=self.key, agent="loadtest")
        self._connection.send(Msg.HELLO, 0, 1, encode(hello))

    def close(self) -> None:
        self._connection.close()

    def fill(self) -> bool:
        """Acquire some of the locks that the line lacks, and return whether it lacked any."""
        for client in self.clients.values():
            if (missing := self._held // len(self.clients) - len(client.held)) > 0:
                self._acquire(client, min(missing, FILLING_BATCH), TTL_MS, time.perf_counter())
        return self.is_waiting

    def call(self, at_once: int, due_at: float) -> None:
        for group, count in Counter(self._random.choices(self._owners, k=at_once)).items():
            client = self.clients[group]
            if len(client.held) > max(self._held // len(self.clients), count):
                self._release(client, count, due_at)
            else:
                self._acquire(client, count, ABANDONED_TTL_MS if self._random.random() < ABANDONED else TTL_MS, due_at)

    def hand_over(self, group: int, due_at: float) -> None:
        """Wait for a held lock, and release it. One connection does both, so that the waiter arrives first."""
        client = self.clients[group]
        if client.held:
            names = [client.held[0][0]]
            self._send(client, Kind.ACQUIRE, names, due_at, ttl_ms=ABANDONED_TTL_MS, wait_ms=ABANDONED_TTL_MS)
            self._release(client, 1, due_at)

    def _acquire(self, client: _Client, count: int, ttl_ms: int, due_at: float) -> None:
        while len(client.unused_names) < count:
            name = new_name()
            self.clients[self._owners[slot_of(self._tenant, name)]].unused_names.append(name)
        self._send(client, Kind.ACQUIRE, [client.unused_names.pop() for _ in range(count)], due_at, ttl_ms=ttl_ms)

    def _release(self, client: _Client, count: int, due_at: float) -> None:
        names, tokens = zip(*(client.held.popleft() for _ in range(count)), strict=True)
        self._send(client, Kind.RELEASE, list(names), due_at, tokens=list(tokens))

    def _send(
        self, client: _Client, kind: Kind, names: list[str], due_at: float, *,
        tokens: list[int] | None = None, ttl_ms: int = 0, wait_ms: int = 0,
    ) -> None:  # fmt: skip
        count, request, first = len(names), next(self._requests), client.next_seq
        zeros, client.next_seq = [0] * count, first + count
        sent = client.unanswered[request] = _Sent(kind, names, tokens or zeros, ttl_ms, first, due_at)
        watermark = next(iter(client.unanswered.values())).first_seq
        batch = OperationBatch(
            client.number, watermark, bytes([kind]) * count, list(range(first, first + count)), names, zeros,
            sent.tokens, [ttl_ms] * count, [wait_ms] * count, {},
        )  # fmt: skip
        body = encode(Request(1000 * TIMEOUT_S, msgspec.Raw(encode(batch))))
        self._connection.send(Msg.OPS, client.group, request, body)

    def _on_message(self, connection: Connection, kind: int, group: int, request: int, body: bytes | None) -> None:
        assert body is not None
        client = self.clients.get(group)
        if kind == Msg.ANSWERS and client:
            self._on_answers(client, client.unanswered.pop(request), body)
        elif kind == Msg.REFUSED and client and request in client.unanswered:
            self._on_rejected(client, client.unanswered.pop(request))
        elif kind == Msg.REFUSED:
            self.error = decode_refusal(body).error()
        elif kind == Msg.WELCOME:
            self._tenant = msgspec.msgpack.decode(body, type=Welcome).tenant
        elif kind == Msg.TABLE and not self.clients:
            self._owners = slot_owners(msgspec.msgpack.decode(body, type=SlotTable))
            self.clients = {group: _Client(group) for group in sorted(set(self._owners))}
            for each in self.clients.values():
                self._send(each, Kind.REGISTER, [""], time.perf_counter())

    def _on_answers(self, client: _Client, sent: _Sent, body: bytes) -> None:
        answers = decode_answers(body)
        if answers.statuses.translate(None, bytes([Status.OK, Status.QUEUED])):
            self.error = RunFailed(f"every {sent.kind.name} must succeed, got the statuses {list(answers.statuses)}")
        elif sent.kind == Kind.REGISTER:
            client.number = answers.tokens[0]
        elif sent.ttl_ms == TTL_MS:
            client.held += zip(sent.names, answers.tokens, strict=True)
        self.tally.add(len(sent.names), sent.due_at)

    def _on_rejected(self, client: _Client, sent: _Sent) -> None:
        self.tally.rejected += len(sent.names)
        if sent.kind == Kind.RELEASE:
            client.held.extendleft(zip(sent.names, sent.tokens, strict=True))
        elif sent.kind == Kind.REGISTER:
            self._send(client, Kind.REGISTER, [""], sent.due_at)


class _SingleLine(Line):
    """A connection that sends one operation per message, and releases a lock in the first call after its grant."""

    def __init__(self, key: str) -> None:
        super().__init__(key)
        self._held: deque[tuple[str, int]] = deque()
        self._requests = itertools.count(1)
        self._unanswered: dict[int, tuple[str, float]] = {}
        """The name that each request acquires, which is empty for other requests, and the time when it was due."""

    @property
    def is_waiting(self) -> bool:
        return bool(self._unanswered)

    def call(self, at_once: int, due_at: float) -> None:
        if self._held:
            self._release(self._expect("", due_at), *self._held.popleft())
        else:
            name = new_name()
            self._acquire(self._expect(name, due_at), name)

    def _acquire(self, request: int, name: str) -> None:
        raise NotImplementedError

    def _release(self, request: int, name: str, token: int) -> None:
        raise NotImplementedError

    def _expect(self, name: str = "", due_at: float = 0.0) -> int:
        request = next(self._requests)
        self._unanswered[request] = name, due_at
        return request

    def _on_success(self, request: int, token: int = 0) -> None:
        name, due_at = self._unanswered.pop(request)
        if name:
            self._held.append((name, token))
        self.tally.add(1, due_at)

    def _on_rejected(self, request: int) -> None:
        del self._unanswered[request]
        self.tally.rejected += 1


class AgentLine(_SingleLine):
    """A process behind an agent. Its names are new, so the agent grants none of them by itself."""

    async def open(self, address: str, tls: ssl.SSLContext | None) -> None:
        self._connection = Connection(self._on_message, self._on_closed)
        await asyncio.get_running_loop().create_unix_connection(lambda: self._connection, address)
        self._greeting = self._expect()
        hello = Hello(PROTOCOL_VERSION, Role.PROCESS, key=self.key, identity=new_name())
        self._connection.send(Msg.HELLO, 0, self._greeting, encode(hello))

    def close(self) -> None:
        self._connection.close()

    def _acquire(self, request: int, name: str) -> None:
        self._connection.send(AgentMsg.ACQUIRE, 0, request, encode(Acquire(request, name, 1000 * TIMEOUT_S, 0)))

    def _release(self, request: int, name: str, token: int) -> None:
        self._connection.send(AgentMsg.RELEASE, 0, request, encode(Release(name, token)))

    def _on_message(self, connection: Connection, kind: int, group: int, request: int, body: bytes | None) -> None:
        assert body is not None
        if kind == AgentMsg.HELD:
            self._on_success(request, msgspec.msgpack.decode(body, type=Held).token)
        elif kind in (AgentMsg.DONE, Msg.WELCOME):
            self._on_success(request or self._greeting)
        elif kind == Msg.REFUSED and request > self._greeting:
            self._on_rejected(request)
        elif kind == Msg.REFUSED:
            self.error = decode_refusal(body).error()


class _TextLine(_SingleLine, asyncio.Protocol):
    """A connection whose responses arrive in the order of its requests."""

    _buffer = b""

    async def open(self, address: str, tls: ssl.SSLContext | None) -> None:
        transport, _ = await asyncio.get_running_loop().create_connection(
            lambda: self, *split_address(address), ssl=tls
        )
        self._transport = cast("asyncio.Transport", transport)

    def close(self) -> None:
        self._transport.close()

    def connection_lost(self, exc: Exception | None) -> None:
        self._on_closed(self, exc)

    def data_received(self, data: bytes) -> None:
        self._buffer += data
        while self._buffer and (size := self._read_response(next(iter(self._unanswered)))):
            self._buffer = self._buffer[size:]

    def _read_response(self, request: int) -> int:
        """Handle the first response in the buffer and return its size, or return 0 if it is incomplete."""
        raise NotImplementedError


class HttpLine(_TextLine):
    _HEAD = re.compile(rb"HTTP/1.1 (\d+) .*?\ncontent-length: (\d+)\r.*?\n\r\n", re.DOTALL | re.IGNORECASE)

    async def open(self, address: str, tls: ssl.SSLContext | None) -> None:
        await super().open(address, tls)
        self._expect()
        self._post("get", {"name": new_name()})  # A router limits the connections that have not sent a key.

    def _acquire(self, request: int, name: str) -> None:
        self._post("acquire", {"name": name, "ttl_ms": TTL_MS})

    def _release(self, request: int, name: str, token: int) -> None:
        self._post("release", {"name": name, "token": token})

    def _post(self, route: str, fields: dict[str, object]) -> None:
        body = msgspec.json.encode(fields)
        head = f"POST /v1/{route} HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer {self.key}\r\n"
        head += f"Content-Type: application/json\r\nContent-Length: {len(body)}\r\n\r\n"
        self._transport.write(head.encode() + body)

    def _read_response(self, request: int) -> int:
        if not (head := self._HEAD.match(self._buffer)) or (size := head.end() + int(head[2])) > len(self._buffer):
            return 0
        if head[1] == b"200":
            self._on_success(request, msgspec.json.decode(self._buffer[head.end() : size]).get("token", 0))
        else:
            self._on_rejected(request)
        return size


class RedisLine(_TextLine):
    _DIGEST = hashlib.sha1(RELEASE_SCRIPT.encode(), usedforsecurity=False).hexdigest()
    _REPLY = re.compile(rb"\$40\r\n\w+\r\n|(?!\$40).*\r\n")

    async def open(self, address: str, tls: ssl.SSLContext | None) -> None:
        await super().open(address, tls)
        for words in (("AUTH", self.key), ("SCRIPT", "LOAD", RELEASE_SCRIPT)):
            self._expect()
            self._command(*words)

    def _acquire(self, request: int, name: str) -> None:
        self._command("SET", name, name, "NX", "PX", str(TTL_MS))

    def _release(self, request: int, name: str, token: int) -> None:
        self._command("EVALSHA", self._DIGEST, "1", name, name)

    def _command(self, *words: str) -> None:
        parts = [f"*{len(words)}\r\n", *(f"${len(word)}\r\n{word}\r\n" for word in words)]
        self._transport.write("".join(parts).encode())

    def _read_response(self, request: int) -> int:
        if not (reply := self._REPLY.match(self._buffer)):
            return 0
        if reply[0].startswith((b"+OK", b":1", b"$40")):
            self._on_success(request)
        else:
            self._on_rejected(request)
        return reply.end()
