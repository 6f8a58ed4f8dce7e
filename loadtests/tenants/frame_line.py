"""A load generator that uses the frame protocol directly. A *line* is one connection with its own client IDs.

It does only the necessary part of an SDK's work, so that it takes little CPU. A *cycle* is a batch that acquires
several uncontended locks without waiting, followed by a batch that releases them.
"""

from __future__ import annotations

import asyncio
import random
import secrets
import time
from collections import defaultdict, deque
from collections.abc import Callable
from dataclasses import dataclass, field

import msgspec

from holdfast_common.protocol.errors import Code
from holdfast_common.protocol.frames import Kind, OperationBatch, Status, decode_answers, encode
from holdfast_common.protocol.limits import PROTOCOL_VERSION
from holdfast_common.protocol.messages import Hello, Msg, Request, Role, decode_refusal, decode_table
from holdfast_common.protocol.names import slot_of
from holdfast_common.protocol.stream import Connection

TTL_MS = 10_000
JITTER = 0.25
"""The largest random extra wait after a rejection, as a fraction of Retry-After."""
PROMPT_S = 2.0
"""The time within which a response, even a rejection, counts as prompt."""


@dataclass
class Tally:
    """The results of the cycles in one phase of a test."""

    begun: int = 0
    done: int = 0
    late: int = 0
    """The number of cycles that completed after the caller's timeout."""
    refused: dict[str, int] = field(default_factory=dict)
    """The number of rejected acquires, by error code."""
    releases_refused: dict[str, int] = field(default_factory=dict)
    retry_after_ms: list[int] = field(default_factory=list)
    took_s: list[float] = field(default_factory=list)
    """The latency of each successful acquire, measured from the time at which it was due."""
    finished_at: list[float] = field(default_factory=list)
    requests: int = 0
    slow_requests: int = 0
    """The number of requests that have ended, and of those that took longer than ``PROMPT_S``."""

    def count_request(self, sent_at: float) -> None:
        self.requests += 1
        self.slow_requests += time.perf_counter() - sent_at > PROMPT_S


@dataclass(slots=True)
class _Cycle:
    group: int
    names: list[str]
    due: float
    sent_at: float = 0.0
    releases: bool = False


class FrameLine:
    """One connection that runs cycles. It calls ``on_end(line)`` after each cycle, whether or not it succeeded."""

    def __init__(self, number: int, size: int, timeout_s: float, on_end: Callable[[FrameLine], None]) -> None:
        self.tally = Tally()
        self.obeys = True
        self._blocked_until: dict[int, float] = {}
        """For each group, the time until which Retry-After forbids new cycles."""
        self._number = number
        self._size = size
        self._timeout_s = timeout_s
        self._on_end = on_end
        self._requests: dict[int, _Cycle] = {}
        self._last_request = 0
        self._sent: dict[int, deque[tuple[int, int]]] = defaultdict(deque)
        """The id and the first sequence number of each group's requests, from the oldest that may have no response."""
        self._clients: dict[int, int] = {}
        self._seqs: dict[int, int] = {}
        self._tags: dict[int, str] = {}
        self._owners: list[int] = []
        """The group that owns each slot."""
        self._begun = 0
        self._ready = asyncio.Event()
        self._connection: Connection | None = None

    async def open(self, address: tuple[str, int], key: str) -> None:
        loop = asyncio.get_running_loop()
        _, self._connection = await loop.create_connection(
            lambda: Connection(self._on_message, self._on_closed), *address
        )
        hello = Hello(PROTOCOL_VERSION, Role.CLIENT, key=key, agent="loadtest")
        self._connection.send(Msg.HELLO, 0, 1, encode(hello))
        await asyncio.wait_for(self._ready.wait(), 20)

    def close(self) -> None:
        if self._connection is not None:
            self._connection.close()

    @property
    def is_idle(self) -> bool:
        return not self._requests

    @property
    def groups(self) -> list[int]:
        return list(self._clients)

    def begin(self, due: float) -> None:
        """Start a cycle in the next group, unless that group's Retry-After has not passed yet."""
        group = self.groups[self._begun % len(self._clients)]
        self._begun += 1
        if self.obeys and time.perf_counter() < self._blocked_until.get(group, 0.0):
            return
        self.tally.begun += 1
        first = self._begun * self._size
        names = [f"{self._tags[group]}{first + at}" for at in range(self._size)]
        self._send(_Cycle(group, names, due), Kind.ACQUIRE, [0] * self._size)

    def _send(self, cycle: _Cycle, kind: Kind, tokens: list[int]) -> None:
        group, count = cycle.group, len(tokens)
        first = self._seqs[group]
        self._seqs[group] = first + count
        sent = self._sent[group]
        while sent and sent[0][0] not in self._requests:
            sent.popleft()
        sent.append((self._last_request + 1, first))
        floor, cycle.sent_at = sent[0][1], time.perf_counter()
        zeros = [0] * count
        ttls = [TTL_MS if kind == Kind.ACQUIRE else 0] * count
        seqs = list(range(first, first + count))
        section = OperationBatch(
            self._clients[group],
            floor,
            bytes([kind]) * count,
            seqs,
            cycle.names[:count],
            zeros,
            tokens,
            ttls,
            zeros,
            {},
        )
        self._request(group, cycle, section)

    def _request(self, group: int, cycle: _Cycle, section: OperationBatch) -> None:
        assert self._connection is not None
        self._last_request += 1
        self._requests[self._last_request] = cycle
        body = encode(Request(int(1000 * self._timeout_s), msgspec.Raw(encode(section))))
        self._connection.send(Msg.OPS, group, self._last_request, body)

    def _on_message(self, connection: Connection, kind: int, group: int, request: int, body: bytes | None) -> None:
        assert body is not None
        if kind == Msg.TABLE and not self._clients:
            self._register(decode_table(body).groups)
        elif kind == Msg.ANSWERS:
            self._answered(self._requests.pop(request), body)
        elif kind == Msg.REFUSED:
            refusal = decode_refusal(body)
            if request == 0 or request not in self._requests:
                raise refusal.error()
            self._refused(self._requests.pop(request), refusal.code, refusal.retry_after_ms)

    def _register(self, table: bytes) -> None:
        self._owners = [int.from_bytes(table[at : at + 2], "little") for at in range(0, len(table), 2)]
        for group in sorted(set(self._owners)):
            self._clients[group] = 0
            self._seqs[group] = 1
            section = OperationBatch(0, 0, bytes([Kind.REGISTER]), [0], [""], [0], [0], [0], [0], {})
            self._request(group, _Cycle(group, [], 0.0), section)

    def place(self, tenant: int) -> None:
        """Find a name prefix for each group. The tenant's number is needed, because it affects a name's slot."""
        for group in self.groups:
            at = 0
            while self._owners[slot_of(tenant, f"{self._number}.{at}")] != group:
                at += 1
            self._tags[group] = "{" + f"{self._number}.{at}" + "}" + secrets.token_hex(4)

    def _answered(self, cycle: _Cycle, body: bytes) -> None:
        answers = decode_answers(body)
        if not cycle.names:
            self._clients[cycle.group] = answers.tokens[0]
            if all(self._clients.values()):
                self._ready.set()
            return
        now = time.perf_counter()
        self.tally.count_request(cycle.sent_at)
        if cycle.releases:
            tally = self.tally
            tally.done += 1
            tally.late += now - cycle.due > 2 * self._timeout_s
            tally.finished_at.append(now)
            self._on_end(self)
            return
        self.tally.took_s.append(now - cycle.due)
        if answers.statuses != bytes([Status.OK]) * self._size:
            raise AssertionError(f"an uncontended lock was not granted: {answers.statuses!r}")
        cycle.releases = True
        self._send(cycle, Kind.RELEASE, answers.tokens)

    def _refused(self, cycle: _Cycle, code: int, retry_after_ms: int) -> None:
        self.tally.count_request(cycle.sent_at)
        counts = self.tally.releases_refused if cycle.releases else self.tally.refused
        name = Code(code).name
        counts[name] = counts.get(name, 0) + 1
        if not cycle.releases:
            self.tally.retry_after_ms.append(retry_after_ms)
        if self.obeys:
            wait_s = retry_after_ms / 1000 * (1 + random.random() * JITTER)
            before = self._blocked_until.get(cycle.group, 0.0)
            self._blocked_until[cycle.group] = max(before, time.perf_counter() + wait_s)
        self._on_end(self)

    def _on_closed(self, connection: Connection, error: Exception | None) -> None:
        if error is not None:
            raise error
