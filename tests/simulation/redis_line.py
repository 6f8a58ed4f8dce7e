"""A client's connection to the Redis port of the real router, in RESP2."""

from __future__ import annotations

import asyncio
import random
from typing import TYPE_CHECKING

from tests.simulation.lines import RESP_PORT, NoAnswer, Refused, Stream

if TYPE_CHECKING:
    from tests.simulation.processes import ClientMachine, RouterMachine

ANSWER_S = 5.0
"""The time after which redis-py gives up on a reply."""

Reply = bytes | int | list["Reply"] | None


class ErrorReply(Refused):
    """An error reply. Its code is its first word, and only UNKNOWN leaves the command's outcome open."""

    def __init__(self, text: str) -> None:
        code = text.partition(" ")[0]
        super().__init__(code, definite=code != "UNKNOWN")
        self.text = text


class RedisLine:
    """Sends one command at a time. After a failure, it connects to any router and does not send the command again."""

    def __init__(self, machine: ClientMachine, chance: random.Random) -> None:
        self._machine = machine
        self._chance = chance
        self._stream: Stream | None = None

    async def connect(self, router: RouterMachine | None = None) -> None:
        """Make sure that there is a connection. Raises :class:`NoAnswer` or :class:`ErrorReply`."""
        if self._stream is not None:
            return
        self._stream = Stream()
        router = router or self._chance.choice(self._machine.routers)
        try:
            async with asyncio.timeout(ANSWER_S):
                await self._stream.open(router.host, RESP_PORT, b"")
                await self.call("AUTH", self._machine.key)
        except (TimeoutError, NoAnswer, ErrorReply) as error:
            self.hang_up()
            raise NoAnswer if isinstance(error, TimeoutError) else error from None

    def hang_up(self) -> None:
        if self._stream is not None:
            self._stream.hang_up()
            self._stream = None

    async def call(self, *words: object) -> Reply:
        """Send a command and return its reply. Raises :class:`NoAnswer` or :class:`ErrorReply`."""
        await self.connect()
        stream, texts = self._stream, [str(word) for word in words]
        assert stream is not None
        stream.write("".join([f"*{len(texts)}\r\n", *(f"${len(text)}\r\n{text}\r\n" for text in texts)]).encode())
        try:
            async with asyncio.timeout(ANSWER_S):
                return await _read_reply(stream)
        except (TimeoutError, NoAnswer):
            self.hang_up()
            raise NoAnswer from None


async def _read_reply(stream: Stream) -> Reply:
    while (end := stream.came.find(b"\r\n")) < 0:
        await stream.read()
    line = await _take(stream, end)
    kind, rest = line[:1], line[1:]
    if kind == b"-":
        raise ErrorReply(rest.decode())
    if kind == b"+":
        return rest
    number = int(rest)
    if kind == b":":
        return number
    if number < 0:
        return None
    return await _take(stream, number) if kind == b"$" else [await _read_reply(stream) for _ in range(number)]


async def _take(stream: Stream, size: int) -> bytes:
    """Remove ``size`` bytes and the line end behind them."""
    while len(stream.came) < size + 2:
        await stream.read()
    taken = bytes(stream.came[:size])
    del stream.came[: size + 2]
    return taken
