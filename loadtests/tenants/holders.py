"""Holders that keep renewing one lock each, and count how often a renewal is rejected.

They do not use the SDK, because its retries would hide the rejections.
"""

from __future__ import annotations

import asyncio
import secrets
import time
from dataclasses import dataclass, field

import msgspec

from holdfast.locust._results import Grant, LockClient, RequestFailed
from holdfast_common.protocol.errors import Code
from holdfast_common.protocol.frames import Answers, Kind, OperationBatch, Status, decode_answers, encode
from holdfast_common.protocol.limits import PROTOCOL_VERSION
from holdfast_common.protocol.messages import Hello, Msg, Request, Role, decode_refusal, decode_table
from holdfast_common.protocol.names import slot_of
from holdfast_common.protocol.stream import Connection

from .frame_line import TTL_MS

RENEWAL_PAUSE_S_MIN = 0.5
TIMEOUT_MS = 5_000


class FrameClient:
    """A load client that uses the frame protocol directly, and sends one request at a time."""

    def __init__(self, tenant: int) -> None:
        self._tenant = tenant
        self._connection: Connection | None = None
        self._groups: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()
        self._response: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()
        self._group = self._client = self._sent = 0
        self._clients: dict[int, int] = {}

    async def open(self, address: tuple[str, int], key: str) -> None:
        loop = asyncio.get_running_loop()
        _, self._connection = await loop.create_connection(
            lambda: Connection(self._on_message, self._on_closed), *address
        )
        self._connection.send(Msg.HELLO, 0, 0, encode(Hello(PROTOCOL_VERSION, Role.CLIENT, key=key, agent="loadtest")))
        await asyncio.wait_for(asyncio.shield(self._groups), TIMEOUT_MS / 1000)

    def _route(self, name: str) -> None:
        slot = slot_of(self._tenant, name)
        self._group = int.from_bytes(self._groups.result()[2 * slot : 2 * slot + 2], "little")
        self._client = self._clients.get(self._group, 0)

    async def acquire(self, name: str) -> Grant:
        self._route(name)
        if not self._client:
            self._client = self._clients[self._group] = (await self._request(Kind.REGISTER, "")).tokens[0]
        until_s = time.monotonic() + TTL_MS / 1000
        return Grant(name, (await self._request(Kind.ACQUIRE, name)).tokens[0], "", until_s)

    async def renew(self, name: str, token: int, lock_id: str) -> None:
        self._route(name)
        await self._request(Kind.RENEW, name, token)

    async def release(self, name: str, token: int, lock_id: str) -> None:
        self._route(name)
        await self._request(Kind.RELEASE, name, token)

    async def close(self) -> None:
        if self._connection is not None:
            self._connection.close()

    async def _request(self, kind: Kind, name: str, token: int = 0) -> Answers:
        assert self._connection is not None
        self._response = asyncio.get_running_loop().create_future()
        seq = self._sent if self._client else 0
        ttl_ms = TTL_MS if kind in (Kind.ACQUIRE, Kind.RENEW) else 0
        section = OperationBatch(self._client, seq, bytes([kind]), [seq], [name], [0], [token], [ttl_ms], [0], {})
        self._sent += 1
        body = encode(Request(TIMEOUT_MS, msgspec.Raw(encode(section))))
        self._connection.send(Msg.OPS, self._group, self._sent, body)
        answers = decode_answers(await self._response)
        if answers.statuses != bytes([Status.OK]):
            raise RequestFailed(Status(answers.statuses[0]).name)
        return answers

    def _on_message(self, connection: Connection, kind: int, group: int, request: int, body: bytes | None) -> None:
        assert body is not None
        if kind == Msg.TABLE and not self._groups.done():
            self._groups.set_result(decode_table(body).groups)
        elif self._response.cancelled():
            pass  # The holder has ended.
        elif kind == Msg.ANSWERS:
            self._response.set_result(body)
        elif kind == Msg.REFUSED:
            refusal = decode_refusal(body)
            self._response.set_exception(RequestFailed(Code(refusal.code).name, "", refusal.retry_after_ms))
        elif kind == Msg.PING:
            connection.send(Msg.PONG, 0, request, b"")

    def _on_closed(self, connection: Connection, error: Exception | None) -> None:
        if not self._response.done():
            self._response.set_exception(error or ConnectionError("the router closed the connection"))


@dataclass
class Renewals:
    refused: dict[str, int] = field(default_factory=dict)
    """The number of rejected renewals by error code. A lost lock is also counted here."""
    slowest_ms: float = 0.0


class Holder:
    """A client that holds and renews one lock between :meth:`begin` and :meth:`end`."""

    def __init__(self, client: LockClient, every_s: float) -> None:
        self._client = client
        self._every_s = every_s
        self._renewals = Renewals()
        self._task: asyncio.Task[None] | None = None

    async def begin(self) -> None:
        grant = await self._client.acquire(f"held/{secrets.token_hex(6)}")
        self._task = asyncio.create_task(self._renew(grant))

    def end(self) -> None:
        if self._task is not None:
            self._task.cancel()

    def taken(self) -> Renewals:
        """Return the counts since the last call, and reset them. Raise any unexpected error from the renewals."""
        if self._task is not None and self._task.done():
            self._task.result()
        taken, self._renewals = self._renewals, Renewals()
        return taken

    async def _renew(self, grant: Grant) -> None:
        while True:
            begun = time.perf_counter()
            try:
                await self._client.renew(grant.name, grant.token, grant.lock_id)
            except RequestFailed as refused:
                self._renewals.refused[refused.code] = self._renewals.refused.get(refused.code, 0) + 1
            took_ms = round(1000 * (time.perf_counter() - begun), 2)
            self._renewals.slowest_ms = max(self._renewals.slowest_ms, took_ms)
            await asyncio.sleep(max(begun + self._every_s - time.perf_counter(), RENEWAL_PAUSE_S_MIN))
