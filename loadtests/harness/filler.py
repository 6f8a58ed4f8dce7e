"""A client that fills logs and lock tables with the calls of the SDK, but for much less CPU time."""

from __future__ import annotations

import asyncio
import itertools
from collections import defaultdict
from collections.abc import Iterable, Iterator
from typing import Self

import msgspec

from holdfast.cluster import LocalCluster
from holdfast_common.protocol.errors import Code
from holdfast_common.protocol.frames import SDK_HELD, Kind, OperationBatch, Options, Status, decode_answers, encode
from holdfast_common.protocol.limits import PROTOCOL_VERSION, TTL_MS_MAX
from holdfast_common.protocol.messages import Hello, Msg, Request, Role, decode_refusal
from holdfast_common.protocol.names import slot_of
from holdfast_common.protocol.stream import Connection

from .workers import RunFailed

TIMEOUT_S = 60
HELD_TTL_MS = TTL_MS_MAX
CYCLE_TTL_MS = 30_000
LOCKS_PER_BATCH = 500
CYCLED_NAMES = 4096
OVERLOADED_PAUSE_S = 0.05


def held_name(number: int) -> str:
    return f"orders/{number:013d}"


def cycled_names() -> list[str]:
    return [f"jobs/{number}" for number in range(CYCLED_NAMES)]


class Filler:
    """A context manager with one client in each group. A group may have one batch in flight."""

    def __init__(self, cluster: LocalCluster) -> None:
        self._cluster = cluster
        self._connection = Connection(self._on_message, lambda *_: None)
        self._responses: asyncio.Queue[tuple[int, bytes]] = asyncio.Queue()
        """The messages that belong to no batch."""
        self._waiting: dict[int, asyncio.Future[tuple[int, bytes]]] = {}
        self._requests = itertools.count(2)
        self._clients: dict[int, int] = {}
        self._seqs: dict[int, int] = {}
        self.names: dict[int, Iterator[str]] = {}
        """An endless supply of the names that each group's cycles use."""

    async def __aenter__(self) -> Self:
        await asyncio.get_running_loop().create_connection(lambda: self._connection, *self._cluster.address)
        hello = Hello(PROTOCOL_VERSION, Role.CLIENT, key=self._cluster.api_key, agent="loadtest")
        self._connection.send(Msg.HELLO, 0, 1, encode(hello))
        self._tenant = msgspec.msgpack.decode(await self._receive(Msg.WELCOME))[2]
        self._table = memoryview(msgspec.msgpack.decode(await self._receive(Msg.TABLE))[1]).cast("H")
        self.names = {group: itertools.cycle(names) for group, names in self._by_group(cycled_names()).items()}
        for group in self.names:
            self._clients[group] = self._seqs[group] = 0
            self._clients[group] = await self._send(group, Kind.REGISTER, [""])
        return self

    async def __aexit__(self, *_: object) -> None:
        self._connection.close()

    async def hold(self, count: int) -> None:
        """Acquire locks in large batches, with leases that outlast any test."""

        async def acquire(group: int, names: list[str]) -> None:
            for at in range(0, len(names), LOCKS_PER_BATCH):
                await self._send(group, Kind.ACQUIRE, names[at : at + LOCKS_PER_BATCH], ttl_ms=HELD_TTL_MS)

        await asyncio.gather(*itertools.starmap(acquire, self._by_group(map(held_name, range(count))).items()))

    async def cycle(self, group: int, count: int) -> None:
        """Acquire and release ``count`` locks, one call after the other."""
        for name in itertools.islice(self.names[group], count):
            token = await self._send(group, Kind.ACQUIRE, [name], SDK_HELD, CYCLE_TTL_MS)
            await self._send(group, Kind.RELEASE, [name], token)

    async def pad(self, group: int, options: dict[int, Options]) -> None:
        """Add an entry with these options to the log, by trying to acquire one name several times."""
        names = [next(self.names[group])] * len(options)
        await self._send(group, Kind.ACQUIRE, names, ttl_ms=CYCLE_TTL_MS, options=options)

    def _by_group(self, names: Iterable[str]) -> dict[int, list[str]]:
        found = defaultdict[int, list[str]](list)
        for name in names:
            found[self._table[slot_of(self._tenant, name)]].append(name)
        return found

    async def _send(
        self,
        group: int,
        kind: Kind,
        names: list[str],
        token: int = 0,
        ttl_ms: int = 0,
        options: dict[int, Options] | None = None,
    ) -> int:
        """Send a batch, and return the token in its first response."""
        count, first = len(names), self._seqs[group]
        zeros, self._seqs[group] = [0] * count, first + count
        batch = OperationBatch(
            self._clients[group], first, bytes([kind]) * count, list(range(first, first + count)), names, zeros,
            [token] * count, [ttl_ms] * count, zeros, options or {},
        )  # fmt: skip
        answers = decode_answers(
            await self._exchange(group, encode(Request(1000 * TIMEOUT_S, msgspec.Raw(encode(batch)))))
        )
        if not set(answers.statuses) <= {Status.OK, Status.BUSY}:
            raise RunFailed(f"every {kind.name} must succeed or be busy, got the statuses {set(answers.statuses)}")
        return answers.tokens[0]

    async def _exchange(self, group: int, body: bytes) -> bytes:
        async with asyncio.timeout(TIMEOUT_S):
            while True:
                request = next(self._requests)
                self._waiting[request] = asyncio.get_running_loop().create_future()
                self._connection.send(Msg.OPS, group, request, body)
                kind, answer = await self._waiting[request]
                if kind == Msg.ANSWERS:
                    return answer
                if decode_refusal(answer).code != Code.OVERLOADED:
                    raise decode_refusal(answer).error()
                await asyncio.sleep(OVERLOADED_PAUSE_S)

    async def _receive(self, kind: Msg) -> bytes:
        async with asyncio.timeout(TIMEOUT_S):
            while (message := await self._responses.get())[0] != kind:
                pass
        return message[1]

    def _on_message(self, connection: Connection, kind: int, group: int, request: int, body: bytes | None) -> None:
        if kind in (Msg.ANSWERS, Msg.REFUSED) and request in self._waiting:
            self._waiting.pop(request).set_result((kind, body or b""))
        else:
            self._responses.put_nowait((kind, body or b""))
