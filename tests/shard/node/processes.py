"""Helpers that start node processes and talk to them directly, without a router."""

from __future__ import annotations

import asyncio
import json
import signal
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any, ClassVar

import msgspec

from holdfast_common.protocol.frames import Answers, decode_answer_list, encode
from holdfast_common.protocol.levels import SUPPORTED_LEVELS
from holdfast_common.protocol.limits import PROTOCOL_VERSION
from holdfast_common.protocol.messages import GroupRequestBody, Hello, Msg, Refusal, Role, decode_refusal
from holdfast_common.protocol.stream import Connection


def run(*arguments: str, timeout_s: float = 20) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-m", "holdfast_shard", *arguments],
        capture_output=True,
        text=True,
        timeout=timeout_s,
        check=False,
    )


class NodeProcess:
    def __init__(self, directory: Path, *extra: str, command: Sequence[str] = ("-m", "holdfast_shard")) -> None:
        self.directory = directory
        self._log = open(directory.parent / f"{directory.name}.log", "a")  # noqa: SIM115 - closed in stop
        self.process = subprocess.Popen(
            [sys.executable, *command, "node", "--data", str(directory), "--history-size", "0", *extra],
            stdout=subprocess.PIPE,
            stderr=self._log,
            text=True,
        )
        assert self.process.stdout is not None
        self.line: dict[str, Any] = json.loads(self.process.stdout.readline())

    @property
    def address(self) -> str:
        return str(self.line["address"])

    def stop(self, number: int = signal.SIGTERM) -> int:
        if self.process.poll() is None:
            self.process.send_signal(number)
        code = self.process.wait(10)
        assert self.process.stdout is not None
        self.process.stdout.close()
        self._log.close()
        return code


class Refused(Exception):
    def __init__(self, refusal: Refusal) -> None:
        super().__init__(refusal.message)
        self.refusal = refusal


class Caller:
    """A connection to a node that behaves like a router's."""

    opened: ClassVar[list[Caller]] = []

    def __init__(self) -> None:
        self.messages: asyncio.Queue[tuple[int, int, int, bytes]] = asyncio.Queue()
        self.closed = asyncio.Event()
        self._request = 0
        self.connection: Connection

    async def dial(self, address: str) -> None:
        host, _, port = address.rpartition(":")

        def on_message(connection: Connection, kind: int, group: int, request: int, body: bytes | None) -> None:
            if kind == Msg.PING:
                connection.send(Msg.PONG, 0, request, b"")
            else:
                self.messages.put_nowait((kind, group, request, body or b""))

        _, self.connection = await asyncio.get_running_loop().create_connection(
            lambda: Connection(on_message, lambda c, e: self.closed.set()), host, int(port)
        )
        self.opened.append(self)

    @classmethod
    async def close_all(cls) -> None:
        for caller in cls.opened:
            caller.connection.abort()
            await caller.closed.wait()
        cls.opened.clear()
        # Transports close in the next event loop iteration.
        await asyncio.sleep(0)

    async def hello(self, formation: dict[str, Any], **fields: Any) -> tuple[int, bytes]:
        """Send a HELLO and return the kind and body of the first response."""
        known = {"key": formation["secret"], "cluster": formation["cluster"], "levels": SUPPORTED_LEVELS}
        values = {"role": Role.ROUTER, **known, **fields}
        self.connection.send(Msg.HELLO, 0, 0, encode(Hello(values.pop("version", PROTOCOL_VERSION), **values)))
        kind, _, _, body = await self.next()
        return kind, body

    async def refused(self, formation: dict[str, Any], **fields: Any) -> int:
        """Send a HELLO that must be rejected, and return the error code."""
        kind, body = await self.hello(formation, **fields)
        assert kind == Msg.REFUSED
        return decode_refusal(body).code

    async def next(self) -> tuple[int, int, int, bytes]:
        async with asyncio.timeout(10):
            return await self.messages.get()

    async def ask(self, kind: int, group: int, body: bytes) -> Any:
        """Send a request and return its ``list[Answers]`` or status map. Raise :class:`Refused` if it is rejected."""
        self._request += 1
        self.connection.send(kind, group, self._request, body)
        while True:
            answer, _, request, data = await self.next()
            if request != self._request:
                continue
            if answer == Msg.REFUSED:
                raise Refused(decode_refusal(data))
            return msgspec.msgpack.decode(data) if answer == Msg.STATUS else decode_answer_list(data)


async def until_leads(formation: dict[str, Any], addresses: list[str], group: int = 1) -> Caller:
    """Wait until ``group`` has a ready leader, and return a connection to that node."""
    async with asyncio.timeout(20):
        while True:
            for address in addresses:
                caller = Caller()
                try:
                    await caller.dial(address)
                except OSError:
                    continue
                await caller.hello(formation)
                status = await caller.ask(Msg.STATUS, 0, b"")
                if any(row["group"] == group and row["ready"] for row in status["groups"]):
                    return caller
                caller.connection.close()
            await asyncio.sleep(0.02)


async def operate(caller: Caller, body: bytes, group: int = 1) -> Answers:
    answers: list[Answers] = await caller.ask(Msg.OPS, group, encode(GroupRequestBody([], msgspec.Raw(body))))
    return answers[0]
