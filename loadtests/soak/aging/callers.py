"""Minimal clients for each interface. Client libraries take more CPU than the servers, and always end in good order."""

from __future__ import annotations

import json
import struct
from abc import ABC, abstractmethod
from datetime import timedelta
from typing import Final

import msgspec
from google.protobuf.message import Message

from holdfast.v1 import locks_pb2, sessions_pb2
from holdfast_common.protocol import agent, messages
from holdfast_common.protocol.agent import AgentMsg
from holdfast_common.protocol.frames import Kind, OperationBatch, Options, Status, decode_answers, encode
from holdfast_common.protocol.limits import PROTOCOL_VERSION
from holdfast_common.protocol.messages import Hello, Msg, Role
from holdfast_common.protocol.names import slot_of
from holdfast_common.protocol.stream import HEADER_BYTES, pack

from .wire import Endpoint, Wire

TTL_MS: Final = 60_000
METADATA: Final = "m" * 400
"""The metadata of each hold. With it, the groups' records of ended holds reach their limit during the warm-up."""


class Refused(Exception):
    """The server responded with an error."""


class Caller(Wire, ABC):
    """A connection that uses one lock. Its methods also raise :class:`Refused`."""

    def __init__(self, endpoint: Endpoint, key: str, name: str) -> None:
        super().__init__(endpoint)
        self.key, self.name = key, name

    @abstractmethod
    async def hold(self) -> None:
        """Acquire the lock."""

    @abstractmethod
    async def wait(self, wait_ms: int) -> None:
        """Acquire the lock, and begin to wait for it a second time."""

    @abstractmethod
    async def watch(self) -> None:
        """Begin to watch the lock."""

    def finish(self) -> None:
        """Release, cancel or stop watching, if the interface has a message for that."""

    async def clean_up(self) -> None:
        """Do what the protocol demands after a connection has ended."""


class HttpCaller(Caller):
    async def hold(self) -> None:
        self._acquire("hold", resumable=bool(hash(self.name) % 2))
        await self._response(b"event: granted")

    async def wait(self, wait_ms: int) -> None:
        self._acquire("acquire")
        await self._response(b"}")
        self._acquire("hold" if hash(self.name) % 2 else "acquire", wait_ms=wait_ms)

    async def watch(self) -> None:
        self._request(f"GET /v1/watch?name={self.name}", "")
        await self._response(b"event: lock")

    def _acquire(self, route: str, **fields: int) -> None:
        body = json.dumps({"name": self.name, "ttl_ms": TTL_MS, "metadata": METADATA, **fields})
        self._request(f"POST /v1/{route}", body)

    def _request(self, line: str, body: str) -> None:
        headers = f"Host: localhost\r\nAuthorization: Bearer {self.key}\r\nContent-Type: application/json"
        self.send(f"{line} HTTP/1.1\r\n{headers}\r\nContent-Length: {len(body)}\r\n\r\n{body}".encode())

    async def _response(self, marker: bytes) -> None:
        if b" 200 " not in (status := await self.read_until(b"\r\n")):
            raise Refused(status.decode())
        await self.read_until(marker)


class RedisCaller(Caller):
    _last_command: tuple[str, ...]

    async def hold(self) -> None:
        self._last_command = ("DEL", self.name)
        await self._call("AUTH", self.key)
        await self._call("SET", self.name, METADATA, "NX", "PX", str(TTL_MS))

    async def wait(self, wait_ms: int) -> None:
        await self.hold()
        self._command("BLPOP", self.name.replace("lock:", "lock-signal:"), str(wait_ms / 1000))

    async def watch(self) -> None:
        self._last_command = ("UNSUBSCRIBE",)
        await self._call("AUTH", self.key)
        await self._call("SUBSCRIBE", f"redisson_lock__channel:{{{self.name}}}")

    def finish(self) -> None:
        self._command(*self._last_command)
        self._command("QUIT")

    def _command(self, *words: str) -> None:
        self.send("".join([f"*{len(words)}\r\n", *(f"${len(word)}\r\n{word}\r\n" for word in words)]).encode())

    async def _call(self, *words: str) -> None:
        self._command(*words)
        if (reply := await self.read_until(b"\r\n"))[:1] not in b"+*":
            raise Refused(reply.decode())


_DATA, _HEADERS, _RST_STREAM, _SETTINGS, _PING = 0, 1, 3, 4, 6
_END_STREAM = _ACK = 1
_END_HEADERS, _CANCEL = 4, 8
_FRAME: Final = struct.Struct(">xHBBI")


class GrpcCaller(Caller):
    """A caller that writes HTTP/2 frames itself."""

    def __init__(self, endpoint: Endpoint, key: str, name: str) -> None:
        super().__init__(endpoint, key, name)
        self._stream = -1
        self._session = ""
        self._responses: dict[int, bytes | None] = {}
        """The first message of each stream, or None if the stream ended without one."""

    async def connect(self) -> None:
        await super().connect()
        self.send(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + _frame(_SETTINGS, 0, 0, b""))

    def data_received(self, data: bytes) -> None:
        super().data_received(data)
        while len(self.received) >= _FRAME.size:
            size, kind, flags, stream = _FRAME.unpack_from(self.received)
            if len(self.received) < (end := _FRAME.size + size):
                return
            body, self.received = self.received[_FRAME.size : end], self.received[end:]
            if kind in (_SETTINGS, _PING) and not flags & _ACK:
                self.send(_frame(kind, _ACK, 0, body if kind == _PING else b""))
            elif kind == _DATA:
                self._responses.setdefault(stream, body[5:])
            elif kind == _RST_STREAM or (kind == _HEADERS and flags & _END_STREAM):
                self._responses.setdefault(stream, None)

    async def hold(self) -> None:
        self._call("SessionService/Attach", sessions_pb2.AttachRequest(ttl=timedelta(milliseconds=TTL_MS)), flags=0)
        self._session = sessions_pb2.AttachResponse.FromString(await self._response()).session
        request = locks_pb2.AcquireRequest(name=self.name, metadata=METADATA, session=self._session)
        self._call("LockService/Acquire", request)
        await self._response()

    async def wait(self, wait_ms: int) -> None:
        request = locks_pb2.AcquireRequest(name=self.name, metadata=METADATA, ttl=timedelta(milliseconds=TTL_MS))
        self._call("LockService/Acquire", request)
        await self._response()
        request.wait.FromMilliseconds(wait_ms)
        self._call("LockService/Acquire", request)

    async def watch(self) -> None:
        self._call("LockService/Watch", locks_pb2.WatchRequest(name=self.name))
        await self._response()

    def finish(self) -> None:
        if self._session:
            self.send(_data(_END_STREAM, 1, sessions_pb2.AttachRequest(number=1, end=True)))
        else:
            self.send(_frame(_RST_STREAM, 0, self._stream, _CANCEL.to_bytes(4)))

    def _call(self, method: str, request: Message, flags: int = _END_STREAM) -> None:
        self._stream += 2
        headers = {":method": "POST", ":scheme": "https", ":path": f"/holdfast.v1.{method}", ":authority": "localhost"}
        headers |= {"content-type": "application/grpc", "te": "trailers", "authorization": f"Bearer {self.key}"}
        block = "".join(f"\0{len(name):c}{name}{len(value):c}{value}" for name, value in headers.items()).encode()
        self.send(_frame(_HEADERS, _END_HEADERS, self._stream, block) + _data(flags, self._stream, request))

    async def _response(self) -> bytes:
        while self._stream not in self._responses:
            await self.receive()
        if (response := self._responses[self._stream]) is None:
            raise Refused("the call ended without a response")
        return response


def _frame(kind: int, flags: int, stream: int, body: bytes) -> bytes:
    return _FRAME.pack(len(body), kind, flags, stream) + body


def _data(flags: int, stream: int, message: Message) -> bytes:
    return _frame(_DATA, flags, stream, message.ByteSize().to_bytes(5) + message.SerializeToString())


class SdkCaller(Caller):
    _group = _client = _seq = _request = _token = 0

    async def hold(self) -> None:
        await self._log_in()
        self._operation(Kind.REGISTER)
        self._client = await self._answer(Status.OK)
        self._operation(Kind.ACQUIRE)
        self._token = await self._answer(Status.OK)

    async def wait(self, wait_ms: int) -> None:
        await self.hold()
        self._operation(Kind.ACQUIRE, wait_ms=wait_ms)
        await self._answer(Status.QUEUED)

    async def watch(self) -> None:
        await self._log_in()
        self._message(Msg.WATCH, messages.WatchRequest(self.name))
        await self._response(Msg.WATCHED)

    def finish(self) -> None:
        if self._token:
            self._release()
        else:
            self.send(pack(Msg.WATCH, self._group, self._request, encode(messages.WatchRequest(self.name, on=False))))

    def _release(self) -> None:
        self._operation(Kind.RELEASE, token=self._token)

    async def _log_in(self) -> None:
        self._message(Msg.HELLO, Hello(PROTOCOL_VERSION, Role.CLIENT, key=self.key))
        tenant = messages.decode_welcome(await self._response(Msg.WELCOME)).tenant
        table = messages.decode_table(await self._response(Msg.TABLE))
        (self._group,) = struct.unpack_from("<H", table.groups, 2 * slot_of(tenant, self.name))

    def _operation(self, kind: Kind, *, token: int = 0, wait_ms: int = 0) -> None:
        seq, name = self._seq, self.name if self._client else ""
        self._seq += 1
        ttl_ms, options = (TTL_MS, {0: Options(metadata=METADATA.encode())}) if kind == Kind.ACQUIRE else (0, {})
        columns = [seq], [name], [0], [token], [ttl_ms], [wait_ms]
        batch = OperationBatch(self._client, seq, bytes([kind]), *columns, options)
        self._message(Msg.OPS, messages.Request(10_000, msgspec.Raw(encode(batch))))

    async def _answer(self, expected: Status) -> int:
        answers = decode_answers(await self._response(Msg.ANSWERS))
        if answers.statuses[0] != expected:
            raise Refused(Status(answers.statuses[0]).name)
        return answers.tokens[0]

    def _message(self, kind: int, body: object) -> None:
        self._request += 1
        self.send(pack(kind, self._group, self._request, encode(body)))

    async def _response(self, expected: int) -> bytes:
        while True:
            while len(self.received) < (end := HEADER_BYTES + int.from_bytes(self.received[:4], "little")):
                await self.receive()
            kind, body, self.received = self.received[4], self.received[HEADER_BYTES:end], self.received[end:]
            if kind == expected:
                return body
            if kind == Msg.REFUSED:
                raise Refused(messages.decode_refusal(body).message)


class AgentCaller(SdkCaller):
    """A caller that appears to the agent as a new process. It watches through a tunnel, as the SDK does."""

    _acquires = 0

    async def hold(self) -> None:
        await self._introduce()
        self._acquire(0)
        self._token = agent.decode_held(await self._response(AgentMsg.HELD)).token

    async def wait(self, wait_ms: int) -> None:
        await self.hold()
        self._acquire(wait_ms)

    async def clean_up(self) -> None:
        """Cancel the acquires on a new connection, because the agent keeps the locks of a process that is alive."""
        if not self._acquires:
            return
        again = AgentCaller(self.endpoint, self.key, self.name)
        try:
            await again.connect()
            await again._introduce()
            for number in range(self._acquires, 0, -1):
                again._message(AgentMsg.CANCEL, number)
                await again._response(AgentMsg.DONE)
        finally:
            again.close()

    async def _introduce(self) -> None:
        self._message(Msg.HELLO, Hello(PROTOCOL_VERSION, Role.PROCESS, key=self.key, identity=self.name))
        await self._response(Msg.WELCOME)

    def _acquire(self, wait_ms: int) -> None:
        self._acquires += 1
        options = Options(metadata=METADATA.encode())
        self._message(AgentMsg.ACQUIRE, agent.Acquire(self._acquires, self.name, TTL_MS, wait_ms, options=options))

    def _release(self) -> None:
        self._message(AgentMsg.RELEASE, agent.Release(self.name, self._token))


CALLERS: Final[dict[str, type[Caller]]] = {
    "sdk": SdkCaller,
    "http": HttpCaller,
    "grpc": GrpcCaller,
    "redis": RedisCaller,
    "agent": AgentCaller,
}
